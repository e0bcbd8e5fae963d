"""At every entrance, a publish that fails in an outage says what is wrong and what to run next."""

import http.client
import json
import re
from contextlib import closing, suppress

import pytest
import trio
from celery import Celery
from kombu.exceptions import OperationalError

from chronosdb.client import ChronosError, Overloaded, Timeout, connect
from tests.contrib.celery_support import close_clients
from tests.process.cluster_nodes import Cluster
from tests.process.faults_machine import SyncDelay
from tests.process.harness import chronos, free_port, http_get
from tests.process.small_disk import MIB, small_disk
from tests.support.waiting import until

pytestmark = pytest.mark.long

TOPIC = "celery"
#: The default.
TIMEOUT_S = 10


async def through_python(address):
    async with connect(address, timeout=TIMEOUT_S) as db:
        with pytest.raises(ChronosError) as caught:
            await db.publish(TOPIC, b"during")
    return str(caught.value)


async def through_the_command_line(address):
    done = await chronos("--server", address, "--timeout", f"{TIMEOUT_S}", "publish", TOPIC, "x")
    assert done.code
    return " ".join(done.err.split())


def through_http(address):
    with closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        headers = {"content-type": "application/json"}
        connection.request("POST", f"/api/v1/topics/{TOPIC}/events", '{"json": 1}', headers)
        response = connection.getresponse()
        assert response.status == 503
        return json.dumps(json.load(response))


def through_celery(app):
    with pytest.raises(OperationalError) as caught:
        app.send_task("during")
    return str(caught.value)


class Publishers:
    """A publisher for each entrance of one node."""

    def __init__(self, address, http_address):
        self._address = address
        self._http = http_address
        url = f"chronos://{address}?timeout={TIMEOUT_S}s"
        self._app = Celery(set_as_current=False, broker=url)

    async def warm_up(self):
        """Create the topic by sending a task."""
        await trio.to_thread.run_sync(self._app.send_task, "before")

    async def assert_told(self, cause):
        """Publish through all entrances at once, and check each error."""
        told = {}

        async def note(entrance, publish, *arguments):
            told[entrance] = await publish(*arguments)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(note, "python", through_python, self._address)
            nursery.start_soon(note, "shell", through_the_command_line, self._address)
            nursery.start_soon(note, "http", trio.to_thread.run_sync, through_http, self._http)
            nursery.start_soon(note, "celery", trio.to_thread.run_sync, through_celery, self._app)
        assert not {name: text for name, text in told.items() if not re.search(cause, text)}
        assert not {name: text for name, text in told.items() if "cluster status" not in text}


@pytest.fixture(autouse=True)
def _celery_clients():
    yield
    close_clients()


async def has_no_lease(http_address):
    return (await http_get(http_address, "/ready"))[0] != 200


async def with_http(cluster, name):
    """Restart a node with an HTTP port, and return that and its publishers."""
    http_address = f"127.0.0.1:{free_port()}"
    await cluster.kill(name)
    cluster[name].process.options += ("--http", http_address)
    await cluster.start(name)
    return http_address, Publishers(cluster[name].process.address, http_address)


@pytest.mark.soak
@pytest.mark.parametrize("leader", ["n1", "n2"])
async def test_a_lost_majority(tmp_path, leader):
    cluster = Cluster(tmp_path, ("--http", "off"))
    async with cluster.running():
        http_address, publishers = await with_http(cluster, "n1")
        await publishers.warm_up()
        await until(lambda: cluster.level(TOPIC), 60)
        await cluster.command("transfer", leader, "--topic", TOPIC)
        await cluster.kill("n2", "n3")
        await until(lambda: has_no_lease(http_address), 60)
        await publishers.assert_told("no lease from a majority|lost its majority")


@pytest.mark.soak
async def test_a_partition_without_a_leader(tmp_path):
    cluster = Cluster(tmp_path, ("--http", "off"))
    async with cluster.running():
        async with connect(cluster.servers, timeout=30) as db:
            await db.create_topic(TOPIC, replication=1)
        [leader] = await cluster.leaders(TOPIC)
        other = next(name for name in cluster.nodes if name != leader)
        _, publishers = await with_http(cluster, other)
        await publishers.warm_up()
        await cluster.kill(leader)

        async def has_no_leader():
            return await cluster.leaders(TOPIC) == [""]

        await until(has_no_leader, 60)
        await publishers.assert_told(f"has no leader.*{leader}")


async def test_a_full_disk(start_node, tmp_path):
    http_address = f"127.0.0.1:{free_port()}"
    with small_disk(tmp_path / "disk", 16 * MIB) as disk:
        options = "--http", http_address, "--disk-reserve", "8MiB"
        node = await start_node(*options, data_dir=disk / "data")
        publishers = Publishers(node.address, http_address)
        await publishers.warm_up()
        async with connect(node.address, timeout=1) as db:
            for size in (100_000, 3000, 0):
                with suppress(Overloaded):
                    while True:
                        with suppress(Timeout):
                            await db.publish(TOPIC, bytes(size))
                # So that nothing that the node frees by itself makes room again.
                (disk / f"ballast-{size}").write_bytes(bytes(MIB))
        await publishers.assert_told("no disk space")


async def test_a_hung_disk(start_node, tmp_path):
    if reason := SyncDelay.missing():
        pytest.skip(reason)
    delay = SyncDelay(tmp_path / "delay")
    http_address = f"127.0.0.1:{free_port()}"
    node = await start_node("--http", http_address, wrapper=delay.wrapper("node"))
    publishers = Publishers(node.address, http_address)
    await publishers.warm_up()
    delay.set("node", 3600)
    try:
        await publishers.assert_told("disk (may hang|hangs)")
    finally:
        delay.set("node", 0)
