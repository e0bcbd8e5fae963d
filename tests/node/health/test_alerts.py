"""Prometheus fires a shipped alert for each fault of the troubleshooting guide."""

import os
import signal
from http.client import HTTPException
from itertools import count

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.api.access import Credentials
from chronosdb.node.configuration.setting_kinds import Address
from chronosdb.node.monitoring.loop_lag import LoopLag
from tests.node.partition.support import NODE, SHORT, days
from tests.process.harness import http_get
from tests.process.machine_cluster import fill, machine_cluster
from tests.support.in_cluster import cluster
from tests.support.in_process import DATA_DIR, broker, topic_broker
from tests.support.prometheus import fired, fired_if_lasting, needs_promtool

pytestmark = needs_promtool
HTTP = {"http": Address("127.0.0.1", 0)}


async def page_of(node):
    if not node.serves:
        return None
    status, _, body = await node.node._health.respond("/metrics", Credentials())
    assert status == 200
    return body.decode()


async def scrape(machines):
    pages = dict.fromkeys(machines.machines)
    for name, machine in machines.machines.items():
        try:
            status, text = await http_get(machine.http, "/metrics")
        except OSError, HTTPException:
            continue
        pages[name] = text if status == 200 else None
    return pages


async def scrape_until(machines, sample):
    with trio.fail_after(30):
        while sample not in ((pages := await scrape(machines))["a"] or ""):  # noqa: ASYNC110
            await trio.sleep(0.2)
    return pages


async def alerts_of(node, minutes):
    return fired_if_lasting({"a": await page_of(node)}, minutes)


@pytest.mark.long
async def test_a_healthy_node_raises_nothing_until_it_does_not_start(clock):
    async with topic_broker(clock, **HTTP) as (node, _):
        assert await alerts_of(node, 70) == set()
        await node.stop()
        assert await alerts_of(node, 2) == {"ScrapeFailed"}


@pytest.mark.long
async def test_a_late_node(clock):
    async with broker(clock, **HTTP) as node, node.library() as db:
        await db.create_topic("t")
        due = [Event(payload=b"", schedule_ts=node.now_ms + 1000 * n) for n in range(1, 60)]
        await db.publish_many("t", due)
        node.threads.delay_s = lambda: 0.2
        await trio.sleep(40)
        assert "NodeLate" in await alerts_of(node, 6)


@pytest.mark.long
@pytest.mark.parametrize(("reports", "alerts"), [("001", set()), ("011", {"NoMajority"})])
def test_most_pods_must_agree_that_there_is_no_majority(reports, alerts):
    pages = (f'chronosdb_problem{{kind="no_majority"}} {one}' for one in reports)
    assert fired_if_lasting(dict(enumerate(pages)), 5) == alerts


@pytest.mark.long
@pytest.mark.parametrize(
    ("days", "alert"), [(0, "DiskFilling"), (30, "DiskFillingDespiteRetention")]
)
async def test_a_filling_disk_raises_one_alert(clock, days, alert):
    settings = {"disk_reserve_bytes": 100_000, "retention_ms": days * 86_400_000}
    async with topic_broker(clock, **HTTP, **settings) as (node, _), node.library() as db:
        await db.publish("t", bytes(2_000_000))
        node.leave_free(400_000)
        assert await alerts_of(node, 16) == {alert}


@pytest.mark.long
async def test_a_full_disk(clock):
    async with topic_broker(clock, **HTTP) as (node, _):
        node.disk.capacity = node.disk.used_bytes
        assert node.disk.free_bytes(DATA_DIR) == 0
        assert "DiskFull" in await alerts_of(node, 2)


@pytest.mark.soak
@pytest.mark.usefixtures("steady")
async def test_a_pinned_log(clock, monkeypatch):
    monkeypatch.setattr(LoopLag, "run", staticmethod(trio.sleep_forever))
    async with topic_broker(clock, topic=SHORT, **NODE, **HTTP) as (node, client):
        await client.subscribe("forgotten")
        await client.reconnect()
        await days(node, client, 5)
        assert "LogPinned" in await alerts_of(node, 16)


@pytest.mark.long
async def test_a_dead_letter(clock):
    async with broker(clock, **HTTP) as node, node.library() as db:
        await db.create_topic("t")
        async with db.consume("t", group="g") as events:
            await db.publish("t", b"")
            event = await events.receive(1)
            before = await page_of(node)
            await event.dead_letter("no")
        await trio.sleep(1)
        assert fired([{"a": before}, *[{"a": await page_of(node)}] * 2], 60) == {"DeadLetters"}


@pytest.mark.long
@pytest.mark.parametrize(("failures", "alerts"), [(1, set()), (3, {"JobsFailing"})])
async def test_failures_among_twenty_jobs(clock, failures, alerts):
    async with topic_broker(clock, **HTTP) as (node, _), node.library() as db:
        await db.publish_many("t", [Event(payload=b"")] * 20)
        before = await page_of(node)
        async with db.consume("t", group="g", mode="shared") as events:
            for n in range(20):
                (await events.receive(1)).report("failed" if n < failures else "succeeded")
        await trio.sleep(1)
        assert fired([{"a": before}, *[{"a": await page_of(node)}] * 2], 60) == alerts


@pytest.mark.long
async def test_a_lost_job(clock):
    async with topic_broker(clock, **HTTP) as (node, _), node.library() as db:
        await db.publish("t", b"", message_id="a")
        before = await page_of(node)
        async with (
            node.library() as other,
            other.consume("t", group="g", mode="shared", reserves=True) as events,
        ):
            await trio.sleep(0.1)
            [event] = await events.poll(1, reserve=True)
            assert await event.start(ack=True, will_report=True)
        await trio.sleep(30)
        assert fired([{"a": before}, *[{"a": await page_of(node)}] * 2], 60) == {"JobsLost"}


@pytest.mark.long
async def test_too_many_nodes_down(clock):
    async with cluster(clock, **HTTP) as nodes:
        await nodes.topic()
        for name in ("n2", "n3"):
            await nodes[name].kill()
        await trio.sleep(5)
        pages = {name: await page_of(node) for name, node in nodes.nodes.items()}
        assert {"NoMajority", "NoLeader"} <= fired_if_lasting(pages, 2)


@pytest.mark.soak
async def test_a_worker_that_cannot_start_and_then_none_that_serves(tmp_path):
    async with machine_cluster(tmp_path) as machines:
        machine = machines.plan("a", workers=2)
        await machine.restart()
        (machine.data_dir / "worker-3").touch()
        await machine.restart(workers=3)
        pages = await scrape_until(machines, 'kind="node_down"} 1.0')
        assert fired_if_lasting(pages, 6) == {"NodeDown"}

        workers = machine.pids().values()
        machine.data_dir.rename(tmp_path / "lost")
        machine.data_dir.touch()
        for pid in workers:
            os.kill(pid, signal.SIGKILL)
        await scrape_until(machines, 'worker_up{worker="worker-2"} 0.0')
        pages = await scrape_until(machines, 'worker_up{worker="worker-1"} 0.0')
        assert fired_if_lasting(pages, 2) == {"NoLeader", "MachineDown"}


@pytest.mark.soak
async def test_a_machine_that_waits_for_its_peers(tmp_path):
    async with machine_cluster(tmp_path) as machines:
        machine = machines.plan("a", node_id="a", workers=2)
        absent = machines.plan("b").peer_address
        machine.settings["initial_cluster"] = f"a={machine.peer_address},b={absent}"
        await machine.launch()
        pages = await scrape_until(machines, 'worker_up{worker="a"} 0.0')
        assert fired_if_lasting({"a": pages["a"]}, 6) == {"NoLeader", "MachineDown", "NodeDown"}


@pytest.mark.soak
async def test_a_rolling_restart_raises_nothing(tmp_path):
    scrapes = []

    async def record():
        while True:
            scrapes.append(await scrape(machines))
            await trio.sleep(1)

    async def publish():
        async with machines.connect(60) as db:
            for number in count():
                await db.publish("t", b"", message_id=str(number))
                await trio.sleep(0.05)

    async with machine_cluster(tmp_path) as machines:
        await machines.found("a", "b", "c", workers=2)
        nodes = ("a", "a.2", "b", "b.2", "c", "c.2")
        await machines.settled(*nodes)
        await fill(machines)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(record)
            nursery.start_soon(publish)
            for machine in machines.machines.values():
                await machine.restart()
                await machines.settled(*nodes)
            nursery.cancel_scope.cancel()
    assert any('"node_down"} 1.0' in (page or "") for pages in scrapes for page in pages.values())
    assert fired(scrapes, 1) == set()
