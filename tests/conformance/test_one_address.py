"""What every client promises if it reaches a cluster at only one address (I39)."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import trio

from bench.host import free_ports
from bench.node_process import NodeProcess
from tests.conformance.conftest import CLIENTS
from tests.conformance.scene import until
from tests.support.soak import soak

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("client", [*CLIENTS, soak("django")], indirect=True, scope="session"),
]

NAMES = [f"job{number:02}" for number in range(12)]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """Yield the first of three nodes. Nothing listens at their advertised addresses."""
    http, *addresses = (f"127.0.0.1:{port}" for port in free_ports(7))
    members = ",".join(f"n{number}={addresses[number]}" for number in range(3))
    homes = [tmp_path_factory.mktemp("node") for _ in range(3)]
    with ExitStack() as stack, ThreadPoolExecutor() as starters:

        def start(number):
            options = (
                f"--node-id n{number} --peer-listen {addresses[number]} --initial-cluster {members}"
                f" --advertise {addresses[3 + number]} --http {'off' if number else http}"
            )
            return stack.enter_context(NodeProcess(homes[number], options.split()))

        first, *others = starters.map(start, range(3))
        first.http = http
        first.others = others
        yield first


async def test_publishes_reach_every_partition(scene):
    scene.needs("publishes with ids")
    await scene.create(3)
    assert await (await scene.start(publish=[{"id": one, "key": one} for one in NAMES])).wait() == 0
    stored = [event async for event in scene.db.replay(scene.topic)]
    assert sorted(event.message_id for event in stored) == NAMES
    assert {event.partition for event in stored} == {0, 1, 2}


async def test_a_worker_serves_every_partition(scene):
    await scene.create(3)
    await scene.publish({name: {} for name in NAMES})
    await scene.start()
    await scene.drained()
    assert sorted(scene.ids()) == NAMES


@pytest.mark.soak
async def test_running_jobs_outlive_a_failover_and_a_split(scene, node):
    # HTTP clients report no leases, so after a crash a split waits for one ack timeout.
    await scene.create(3, ack_timeout_ms=30_000)
    await scene.publish(dict.fromkeys(NAMES, scene.gated))
    await scene.start(concurrency=24)
    await until(lambda: len(scene.ids()) == len(NAMES))
    node.others[0].kill()
    await trio.sleep(3)
    await trio.to_thread.run_sync(node.others[0].start)
    with trio.fail_after(120):
        while (await scene.db.cluster.status()).behind:  # noqa: ASYNC110 - polls the node
            await trio.sleep(0.2)
        await scene.db.split_topic(scene.topic, 6)
    scene.open_gate()
    await scene.drained()
    assert sorted(scene.ids()) == NAMES
