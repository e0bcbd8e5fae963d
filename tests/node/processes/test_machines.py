"""Real machines with workers: clusters of them, and conversions between the kinds of node."""

import shutil
from random import Random

import httpx
import pytest
import trio

from bench.host import free_ports
from chronosdb.common.tls import client_context
from tests.process import conversions
from tests.process.harness import chronos, http_get
from tests.process.machine_cluster import EVENTS, assert_whole, fill, machine_cluster
from tests.support.pki import Pki
from tests.support.releases import PREVIOUS, extract
from tests.support.waiting import until


@pytest.fixture
async def cluster(tmp_path):
    async with machine_cluster(tmp_path) as machines:
        yield machines


async def until_all_hold_replicas(cluster, count):
    def is_spread(status):
        return not status.moving and sum(node.copies > 0 for node in status.nodes) == count

    return await cluster.until(is_spread)


@pytest.mark.soak
async def test_a_standalone_node_gains_workers_and_loses_them_again(cluster):
    node = cluster.plan("solo")
    await node.restart()
    await fill(cluster)
    async with cluster.connect(timeout=60) as db:
        await db.topic("t")
        await node.restart(workers=2)
        await until_all_hold_replicas(cluster, 2)
        # A client of the standalone node goes on, and reaches the partitions of both workers.
        await db.create_topic("t", 6)
        assert len([event async for event in db.pending("t")]) == EVENTS
    await node.restart(workers=1)
    await until_all_hold_replicas(cluster, 1)
    await until(lambda: len(node.pids()) <= 1, 30)
    await assert_whole(cluster)
    assert await http_get(node.http, "/ready") == (200, "READY")


@pytest.mark.soak
async def test_standalone_workers_become_the_first_machine_of_a_cluster(cluster):
    first = cluster.plan("a", workers=2)
    await first.restart()
    await fill(cluster)
    moved = first.peer_address.replace("127.0.0.1", "127.0.0.2")
    await first.restart(node_id="a", peer_listen=moved, initial_cluster=f"a={moved}")
    await cluster.join("b", workers=2)
    status = await cluster.settled("worker-1", "worker-2", "b", "b.2")
    assert [node.machine for node in status.nodes] == ["b", "b", "a", "a"]

    await cluster.command("remove", "a", "--yes")
    assert await first.ended(30) == 1
    await cluster.settled("b", "b.2")
    await assert_whole(cluster)


@pytest.mark.soak
async def test_a_released_node_takes_every_form_although_killed_in_each_step(tmp_path):
    released = extract(PREVIOUS, tmp_path / "released")
    await conversions.convert(tmp_path, released, "standalone", 1, Random(0))


@pytest.mark.soak
async def test_a_worker_that_lost_its_directory_is_replaced_once_it_is_removed(cluster):
    await cluster.found("a", workers=2)
    await cluster["a"].kill()
    await cluster["a"].gone()
    shutil.rmtree(cluster["a"].data_dir / "worker-2")
    await cluster["a"].restart()
    assert "chronos cluster remove a.2 --force" in cluster["a"].log_text()
    await cluster.command("remove", "a.2", "--force", "--yes")
    await cluster.settled("a", "a.2-2")


@pytest.mark.soak
async def test_a_surviving_machine_is_recovered_backed_up_and_restored(cluster, tmp_path):
    await cluster.found("a", "b", workers=2)
    await cluster.settled("a", "a.2", "b", "b.2")
    await fill(cluster, acks="all")
    for name in "ab":
        await cluster[name].kill()
        await cluster[name].gone()
    del cluster.machines["a"]
    await cluster.command("recover", "--data-dir", str(cluster["b"].data_dir), "--yes")
    await cluster["b"].restart()
    await until_all_hold_replicas(cluster, 2)
    await assert_whole(cluster)

    backups = str(tmp_path / "backups")
    assert (await chronos("backup", "create", backups, node=cluster["b"])).code == 0
    await cluster.machines.pop("b").kill()
    new = cluster.plan("c", node_id="c", workers=2)
    new.settings["initial_cluster"] = f"c={new.peer_address}"
    restored = await chronos("backup", "restore", backups, f"--data-dir={new.data_dir}", *new.flags)
    assert restored.code == 0, restored.err
    await new.restart()
    await until_all_hold_replicas(cluster, 2)
    await assert_whole(cluster)


@pytest.mark.soak
async def test_machines_serve_every_protocol_with_tls_and_authentication(cluster, tmp_path):
    pki = Pki(tmp_path / "pki")
    secret = tmp_path / "secret"
    secret.write_text("known to all machines of this test")
    cluster.pki = pki
    secured = {**pki.settings, "admin_token_file": pki.token_file, "cluster_secret_file": secret}
    kafka = {name: f"127.0.0.1:{free_ports(2)[0]}" for name in "ab"}
    await cluster.found("a", workers=2, kafka_listen=kafka["a"], **secured)
    await cluster.join("b", workers=2, kafka_listen=kafka["b"], **secured)
    await cluster.settled("a", "a.2", "b", "b.2")
    await fill(cluster)
    async with httpx.AsyncClient(verify=client_context(pki.ca), trust_env=False) as http:
        url = f"https://{cluster['b'].http}/metrics"
        assert (await http.get(url)).status_code == 401
        page = await http.get(url, headers={"authorization": f"Bearer {pki.token}"})
    assert 'chronosdb_worker_up{worker="b.2"} 1.0' in page.text

    producer = pytest.importorskip("confluent_kafka").Producer(
        {
            "bootstrap.servers": kafka["b"],
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": pki.ca,
            "sasl.mechanism": "PLAIN",
            "sasl.username": "admin",
            "sasl.password": pki.token,
        }
    )
    errors = []
    for partition in range(6):
        producer.produce("t", b"x", partition=partition, on_delivery=lambda e, _: errors.append(e))
    await trio.to_thread.run_sync(producer.flush, 30)
    assert errors == [None] * 6
