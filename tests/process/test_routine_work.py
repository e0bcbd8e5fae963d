"""Routine work on a real cluster under load: changing the secret, and replacing a lost disk."""

import shutil
from contextlib import asynccontextmanager
from itertools import count, pairwise

import pytest
import trio

from tests.process.harness import NodeDied, chronos
from tests.process.machine_cluster import machine_cluster

NAMES = ("n1", "n2", "n3")


@asynccontextmanager
async def publishing(cluster):
    """Publish all the time, and yield the time of each ack. In the end, every event must exist."""
    acked_s = []
    stop = trio.Event()

    async def publish(db):
        for number in count():
            await db.publish("t", b"x", message_id=f"e{number}", after="1h")
            acked_s.append(trio.current_time())
            if stop.is_set():
                return
            await trio.sleep(0.02)

    async with cluster.connect() as db:
        await db.create_topic("t", 6, replication=3)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(publish, db)
            await trio.sleep(0.5)
            yield acked_s
            stop.set()
        ids = {event.message_id async for event in db.pending("t")}
        assert ids == {f"e{number}" for number in range(len(acked_s))}


async def found(cluster):
    """Start three machines, of which n2 has two workers, and return the names of the nodes."""
    machines = [cluster.plan(name, node_id=name) for name in NAMES]
    for machine in machines:
        machine.settings["initial_cluster"] = ",".join(
            f"{m.name}={m.peer_address}" for m in machines
        )
    cluster["n2"].settings["workers"] = 2
    await cluster.start(*NAMES)
    nodes = ["n1", "n3", "n2", "n2.2"]
    await cluster.settled(*nodes)
    return nodes


async def replace(cluster, name, *options):
    machine = cluster[name]
    settings = f"--data-dir={machine.data_dir}", *machine.options
    return await chronos("--server", cluster.servers, "cluster", "replace", *settings, *options)


@pytest.mark.soak
async def test_acks_go_on_while_the_secret_changes(tmp_path):
    old = tmp_path / "old"
    old.write_text("the old secret of the cluster")
    new = tmp_path / "new"
    new.write_text("the new secret of the cluster")
    async with machine_cluster(tmp_path, cluster_secret_file=old) as cluster:
        nodes = await found(cluster)
        async with publishing(cluster) as acked_s:
            for previous in (old, ""):
                for name in NAMES:
                    await cluster[name].restart(
                        cluster_secret_file=new, previous_cluster_secret_file=previous
                    )
                    await cluster.settled(*nodes)
        # A transfer of leadership takes some 0.4 s. A node that is cut off stops acks for 8 s.
        pause_s = max(later - earlier for earlier, later in pairwise(acked_s))
        assert pause_s < 6


@pytest.mark.soak
async def test_a_machine_that_lost_its_disk_returns_with_the_same_settings(tmp_path):
    async with machine_cluster(tmp_path) as cluster:
        await found(cluster)
        machine = cluster["n2"]
        async with publishing(cluster):
            await machine.kill()
            await machine.gone()
            shutil.rmtree(machine.data_dir)
            # Its service manager starts it on the empty disk, before the operator can act.
            with pytest.raises(NodeDied):
                await machine.restart()
            assert "chronos cluster replace" in machine.log_text()
            await machine.gone()

            done = await replace(cluster, "n2", "--yes")
            assert done.code == 0, done.err
            await machine.restart()
            successors = ["n2.1", "n2.2-2"]
            await cluster.settled("n1", "n3", *successors)
            await cluster.until(lambda status: is_whole(status, "n2"))

        # The machine restarts as any other, and the cluster can now do without another one.
        await machine.restart()
        await cluster.settled("n1", "n3", *successors)
        await cluster["n1"].kill()
        async with cluster.connect() as db:
            await db.publish("t", b"")


def is_whole(status, machine):
    """Tell whether a machine has a vote, and a replica of each partition."""
    nodes = [node for node in status.nodes if node.machine_name == machine]
    has_replicas = sum(node.copies for node in nodes) == status.partitions
    return has_replicas and not status.behind and any(node.votes for node in nodes)
