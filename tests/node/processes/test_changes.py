"""A change of workers never stops a machine, and can always be undone. The processes are real."""

import re
import shutil
import socket

import pytest

from tests.process.harness import NodeDied, http_get
from tests.process.machine_cluster import assert_whole, fill, machine_cluster
from tests.support.releases import extract

pytestmark = pytest.mark.soak


@pytest.fixture
async def cluster(tmp_path):
    async with machine_cluster(tmp_path) as machines:
        yield machines


def occupy(machine):
    """Listen on the client port of the machine's second worker, as another program would."""
    return socket.create_server(("127.0.0.1", machine.settings["workers_port"] + 2))


def has_problems(*kinds):
    return lambda status: tuple(problem.kind for problem in status.problems) == kinds


def all_hold_replicas(count):
    return lambda status: not status.moving and sum(n.copies > 0 for n in status.nodes) == count


@pytest.mark.parametrize("kind", ["standalone", "cluster"])
async def test_a_worker_whose_port_is_busy_is_a_problem_until_it_is_free(cluster, kind):
    await (cluster.found("a") if kind == "cluster" else cluster.plan("a").restart())
    await fill(cluster)
    machine = cluster["a"]
    with occupy(machine) as other:
        await machine.restart(workers=2)
        status = await cluster.until(has_problems("node_down"))
        assert f"127.0.0.1:{other.getsockname()[1]}" in status.problems[0].message
        assert len(status.nodes) == 1
        assert await http_get(machine.http, "/ready") == (200, "READY")
    await cluster.until(all_hold_replicas(2))
    await cluster.until(has_problems())
    await assert_whole(cluster)


async def test_a_worker_whose_directory_is_unusable_is_not_admitted(cluster):
    await cluster.found("a")
    (cluster["a"].data_dir / "worker-2").touch()
    await cluster["a"].restart(workers=2)
    status = await cluster.until(has_problems("node_down"))
    assert "worker-2" in status.problems[0].message
    await cluster["a"].restart(workers=1)
    await cluster.until(has_problems())


async def test_a_worker_that_0_6_0_admitted_and_could_not_start_is_retired(cluster, tmp_path):
    machine = cluster.plan("a", node_id="a")
    machine.wrapper = extract("b0dd81d9", tmp_path / "released")
    await machine.restart(initial_cluster=f"a={machine.peer_address}")
    await fill(cluster)
    with occupy(machine):
        with pytest.raises(NodeDied):
            await machine.restart(workers=2)
        machine.wrapper = ()
        await machine.restart(workers=1)
        await cluster.settled("a")
        await cluster.until(has_problems())
    await assert_whole(cluster)


async def test_every_message_about_a_lost_worker_names_the_step_that_replaces_it(cluster):
    await cluster.found("a", "b", workers=2)
    await cluster.settled("a", "a.2", "b", "b.2")
    await fill(cluster)
    machine = cluster["b"]
    await machine.kill()
    await machine.gone()
    shutil.rmtree(machine.data_dir / "worker-2")
    await machine.restart()
    status = await cluster.until(lambda status: "node_down" in {p.kind for p in status.problems})
    [message] = [one.message for one in status.problems if one.kind == "node_down"]
    logs = machine.log_text() + cluster["a"].log_text()
    [command] = set(re.findall("`chronos cluster (.*?)`", message + logs))
    assert command in message
    shutil.rmtree(machine.data_dir / "worker-2")
    await cluster.command(*command.split(), "--yes")
    await cluster.until(all_hold_replicas(4))
    await cluster.settled("a", "a.2", "b", "b.2-2")
    await assert_whole(cluster)
