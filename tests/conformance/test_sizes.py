"""What every client promises at an ordinary size, in requests, connections and outcomes."""

import os
import signal
from contextlib import contextmanager

import pytest
import trio

from tests.conformance.conftest import CLIENTS
from tests.conformance.scene import until

pytestmark = [
    pytest.mark.soak,
    pytest.mark.parametrize("client", [*CLIENTS, "django"], indirect=True, scope="session"),
]

PARTITIONS = 48
JOBS = sorted(str(number) for number in range(1000))
CALLS = 10_000
#: The default, which `Scene.create` would replace.
ACK_TIMEOUT_MS = 30_000


@contextmanager
def frozen(node):
    os.kill(node.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(node.pid, signal.SIGCONT)


async def start_jobs(scene):
    """Let one worker run all `JOBS` at once, until the gate opens."""
    await scene.create(PARTITIONS, ack_timeout_ms=ACK_TIMEOUT_MS)
    await scene.publish(dict.fromkeys(JOBS, scene.gated | {"every": 5}))
    await scene.start(concurrency=len(JOBS))
    await until(lambda: len(scene.ids()) >= len(JOBS), every_s=0.5)
    scene.proxy.most_connections = scene.proxy.connections  # A slow `connect` dials several times.


async def requests_within(scene, seconds):
    before = scene.proxy.requests
    await trio.sleep(seconds)
    return scene.proxy.requests - before


async def test_running_jobs_take_few_requests_and_connections(scene):
    await start_jobs(scene)
    requests = await requests_within(scene, ACK_TIMEOUT_MS / 1000 + 2)
    scene.open_gate()
    await scene.drained()
    assert sorted(scene.ids()) == JOBS
    assert requests <= 100
    assert scene.proxy.most_connections <= 5


async def test_requests_do_not_pile_up_at_a_node_that_stands_still(scene, node):
    await start_jobs(scene)
    held = scene.proxy.connections
    with frozen(node):
        requests = await requests_within(scene, 10)
    await trio.sleep(2)  # Time for a repeat, if the standstill has ended a lease.
    scene.open_gate()
    await scene.drained()
    assert sorted(scene.ids()) == JOBS
    assert requests <= 20
    assert scene.proxy.most_connections <= held + 5  # A renewal, and its four extra tries.


async def test_many_calls_at_once_all_succeed_despite_a_standstill(scene, node):
    scene.needs("publishes with ids")
    await scene.create(PARTITIONS)
    await scene.publish(
        {str(number): {} for number in range(CALLS)}, schedule_ts="2200-01-01T00:00:00Z"
    )
    caller = await scene.start(bulk=True, cancel=CALLS, publish=[{"id": "beside", "key": "k"}])
    await until(lambda: scene.ids("cancelled"))
    with frozen(node):
        await trio.sleep(10)
    assert await caller.wait() == 0
    assert len(set(scene.ids("cancelled"))) == CALLS
    assert scene.ids("published") == ["beside"]
    assert await scene.db.count_pending(scene.topic) == 0
    assert scene.proxy.requests <= 1.1 * CALLS
    assert scene.proxy.most_connections <= 40


@pytest.mark.parametrize("cause", ["taken id", "long delay"])
async def test_a_batch_of_which_half_is_refused_takes_few_requests(scene, cause):
    scene.needs("publishes with ids")
    await scene.create(4, max_delay_ms=3_600_000)
    bad = JOBS[::2]
    events = [{"id": name, "key": name} for name in JOBS]
    if cause == "taken id":
        await scene.publish({name: {"other": 1} for name in bad})
    else:
        for event in events[::2]:
            event["after"] = "1d"
    assert await (await scene.start(bulk=True, publish=events)).wait() == 0
    assert sorted(scene.ids("refused")) == bad
    assert sorted(scene.ids("published")) == JOBS[1::2]
    assert scene.proxy.requests <= 50
