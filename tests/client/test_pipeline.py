"""A buffered publisher keeps the order of its sends across retries (I6)."""

import anyio
import pytest

from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, Overloaded, ids_taken
from tests.client.fake_node import cuts, fails_with, on_fake_node, stays_silent
from tests.support.in_cluster import cluster


async def trickle(publisher, count, pause_s=0.007):
    handles = []
    for _ in range(count):
        handles.append(await publisher.send(b"", key="k"))
        await anyio.sleep(pause_s)
    return handles


async def offsets(handles):
    return [(await handle).offset for handle in handles]


@pytest.mark.parametrize("fault", [cuts, fails_with(Overloaded("starting"))])
@on_fake_node
async def test_new_batches_wait_for_one_that_is_retried(node, db, fault):
    node.script(m.Publish, fault, fault)
    async with db.publisher("orders", max_batch=1) as publisher:
        assert await offsets(await trickle(publisher, 9)) == list(range(9))


@on_fake_node
async def test_batches_in_flight_are_retried_in_order(node, db):
    node.script(m.PublishInOrder, *[stays_silent] * 3, cuts)
    node.script(m.Publish, fails_with(Overloaded("starting")))
    async with db.publisher("orders", max_batch=1) as publisher:
        assert await offsets(await trickle(publisher, 9)) == list(range(9))


@on_fake_node
async def test_a_backlog_is_pipelined_again_after_a_retry(node, db):
    node.script(m.PublishInOrder, fails_with(Overloaded("starting")), *[stays_silent] * 4)
    async with db.publisher("orders", max_batch=1) as publisher:
        await trickle(publisher, 9)
        await anyio.sleep(1)
        assert len(node.got(m.Publish)) == 2 + 4
        node.cut_all()


@on_fake_node
async def test_the_timeouts_of_waiting_batches_do_not_add_up(node, db):
    async with db.publisher("orders", max_batch=1) as publisher:
        node.down = True
        node.cut_all()
        await trickle(publisher, 4)
        with anyio.fail_after(11), pytest.raises(ChronosError, match="4 of the buffered"):
            await publisher.flush()


@on_fake_node
async def test_a_batch_outlasts_the_timeout_of_an_earlier_one(node, db):
    node.script(m.Publish, fails_with(Overloaded("starting")), stays_silent)
    async with db.publisher("orders") as publisher:
        early, late = await trickle(publisher, 2, pause_s=5)
        with pytest.raises(ChronosError, match="outcome is unknown"):
            await early
        assert (await late).offset == 0


@on_fake_node
async def test_an_event_of_a_refused_batch_learns_that_only_its_time_differs(node, db):
    node.script(m.Publish, fails_with(ids_taken(["b"], is_batch=True, only_time=True)))
    async with db.publisher("orders") as publisher:
        _, refused = [await publisher.send(b"", message_id=name) for name in "ab"]
        with pytest.raises(Conflict, match="another due time or expiry, so this event"):
            await refused


@on_fake_node
async def test_a_conflict_does_not_say_that_the_other_events_failed(node, db):
    node.script(m.Publish, fails_with(ids_taken(["b"], is_batch=True)))
    async with db.publisher("orders") as publisher:
        stored, refused = [await publisher.send(b"", message_id=name) for name in "ab"]
        with pytest.raises(Conflict, match="so this event was not stored"):
            await refused
        assert (await stored).offset == 0


@pytest.mark.long
@pytest.mark.parametrize("names", [("n1",), ("n1", "n2", "n3")])
@pytest.mark.parametrize("end", ["kill", "stop"])
async def test_the_order_survives_a_restart_of_the_leader(clock, names, end):
    async def restart(node):
        await anyio.sleep(0.2)
        await getattr(node, end)()
        await anyio.sleep(1)
        await node.start()

    async with cluster(clock, *names) as nodes, nodes.library() as db:
        await db.create_topic("t", 1)
        await db.publish("t", b"")
        async with anyio.create_task_group() as tasks, db.publisher("t", max_batch=3) as publisher:
            tasks.start_soon(restart, nodes[nodes.any.view.topics["t"].leaders[0]])
            assert await offsets(await trickle(publisher, 60, 0.05)) == list(range(1, 61))


@pytest.mark.long
async def test_batches_do_not_each_wait_for_a_silent_leader(clock):
    async with cluster(clock) as nodes, nodes.library() as db:
        await db.create_topic("t", 1)
        await db.publish("t", b"")
        async with db.publisher("t", max_batch=1) as publisher:
            nodes.hosts.isolate(nodes.any.view.topics["t"].leaders[0], [*nodes.nodes, "library"])
            handles = await trickle(publisher, 9)
            await handles[0]
            with anyio.fail_after(0.5):
                assert await offsets(handles) == list(range(1, 10))
        nodes.hosts.heal()


@pytest.mark.long
async def test_the_order_of_a_key_survives_a_split(clock):
    async with cluster(clock, "n1") as nodes, nodes.library() as db:
        await db.create_topic("t", 1)
        async with anyio.create_task_group() as tasks, db.publisher("t", max_batch=2) as publisher:
            tasks.start_soon(db.split_topic, "t", 2)
            found = await offsets(await trickle(publisher, 60, 0.01))
            assert (await db.topic("t")).partitions == 2
    assert found == sorted(found)
