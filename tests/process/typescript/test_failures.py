"""TypeScript producers and workers on three nodes, while leaders and workers are killed."""

from functools import partial

import pytest
import trio

from chronosdb.client import connect
from tests.process.cluster_nodes import FOUNDERS
from tests.process.typescript.fleet import Fleet, HttpCluster, settled
from tests.process.typescript.toolchain import build, needs_node, tool
from tests.support.waiting import until

JOBS = 10_000
#: Three workers have room for more, and so would repeat a job whose lease has ended.
RUNNING_JOBS = 36
LONG_LEASE_MS = 8000


async def is_drained(db, topic):
    return not await db.count_pending(topic) and (await db.groups(topic))[0].lag == 0


async def kill_during_jobs(cluster, victim, fleet, built, jobs):
    """Kill the node that a producer and a worker use, and another worker, while jobs flow."""
    await fleet.add(cluster.urls(victim))
    producer = built / "test/programs/producer.js"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            tool, "node", producer, cluster.urls(victim), str(jobs[0]), str(jobs.stop)
        )
        await until(lambda: sum(job in jobs for job in fleet.logged("end")) >= 100, 400)
        fleet.processes.pop(0).kill()
        await cluster.kill(victim)


@needs_node
@pytest.mark.soak
async def test_all_jobs_finish_and_none_early_while_leaders_and_workers_are_killed(tmp_path):
    built = await build(tmp_path / "built")
    cluster = HttpCluster(tmp_path / "cluster")
    async with (
        cluster.running(),
        connect(cluster.servers, timeout=60) as db,
        trio.open_nursery() as nursery,
    ):
        with trio.fail_after(400):
            await db.create_topic("jobs", partitions=6, ack_timeout_ms=3000, max_attempts=100)
            await db.create_topic("long", ack_timeout_ms=LONG_LEASE_MS)
            await settled(partial(cluster.level, "jobs", lagging=True))
            await settled(partial(cluster.level, "long", lagging=True))
            assert len(set(await cluster.leaders("jobs"))) > 1
            [before] = await db.cluster.topic("long")
            victims = sorted(FOUNDERS, key=before.leader.__eq__)
            fleet = Fleet(nursery, built, "jobs")
            patient = Fleet(nursery, built, "long")
            await fleet.add(cluster.urls(victims[-1]))
            for name in victims[:2]:  # The second would take over the job if its lease ended.
                await patient.add(cluster.urls(name))
                await db.publish(
                    "long", json={"n": 0, "at": 0, "ms": LONG_LEASE_MS + 2000}, message_id="a"
                )
                await until(lambda: patient.logged("start"), 400)

            for n, victim in enumerate(victims):
                jobs = range(n * JOBS // 3, (n + 1) * JOBS // 3)
                await kill_during_jobs(cluster, victim, fleet, built, jobs)
                await cluster.start(victim)
                await settled(partial(cluster.level, "jobs", lagging=True))
                if n == 0:
                    await settled(partial(is_drained, db, "long"))
                    # Leases end with their leader, which a busy machine may also replace.
                    [after] = await db.cluster.topic("long")
                    assert 1 <= len(patient.logged("start")) <= 1 + after.epoch - before.epoch
                    await patient.stop()

            await settled(partial(is_drained, db, "jobs"))
            await fleet.stop()
            assert set(fleet.logged("end")) == set(range(JOBS))
            assert min(late_ms for _, late_ms in fleet.lines("start")) >= 0
            assert sum(one.end for one in (await db.group("jobs", "g")).partitions) == JOBS


@needs_node
@pytest.mark.soak
async def test_a_kill_of_each_node_repeats_no_running_job(tmp_path, nursery):
    fleet = Fleet(nursery, await build(tmp_path / "built"), "jobs")
    cluster = HttpCluster(tmp_path / "cluster")
    async with cluster.running(), connect(cluster.servers, timeout=60) as db:
        with trio.fail_after(400):
            await db.create_topic("jobs", partitions=12)
            await settled(partial(cluster.level, "jobs", lagging=True))
            for name in FOUNDERS:
                await fleet.add(cluster.urls(name))
            for n in range(RUNNING_JOBS):
                await db.publish("jobs", json={"n": n, "at": 0, "ms": 400_000})
            await until(lambda: len(fleet.logged("start")) >= RUNNING_JOBS, 400)
            for victim in FOUNDERS:
                await cluster.kill(victim)
                await trio.sleep(10)  # Longer than a failover and `lease_grace`.
                await cluster.start(victim)
                await settled(partial(cluster.level, "jobs", lagging=True))
            assert sorted(fleet.logged("start")) == list(range(RUNNING_JOBS))
            for process in fleet.processes:
                process.kill()
