"""Group administration on a standalone node, and the handling of stale deliveries."""

from functools import partial
from itertools import count

import pytest
import trio
from trio.testing import MockClock

from chronosdb.client import Client, Conflict, GroupInfo, NotFound
from chronosdb.node.partition.delivering.dispatcher import Dispatcher
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.writing.proposals import Outcome
from chronosdb.node.runtime.concurrency.future import await_callback
from chronosdb.wire import messages as m
from chronosdb.wire.errors import LeaseLost
from tests.support.in_process import START_MS, Broker, topic_broker
from tests.support.raw_client import Delivery, RawClient, event

LONG_TIMEOUTS = {"ack_timeout_ms": 3_600_000, "backoff_ms": 60_000, "backoff_max_ms": 60_000}


async def described(node: Broker) -> GroupInfo:
    async with node.library() as db:
        return await db.group("t", "g")


async def reset(node: Broker, to: str | int, *, force: bool = False) -> list[m.GroupMove]:
    async with node.library() as db:
        return await db.reset_group("t", "g", to=to, force=force)


async def settled_history(client: RawClient, *names: str) -> list[Delivery]:
    """Publish events, and have group "g" ack them and unsubscribe."""
    await client.publish(*(event(name) for name in names))
    subscription = await client.subscribe()
    got = await client.events(len(names))
    await client.ack(*got)
    await client.unsubscribe(subscription)
    return got


async def names(client: RawClient, ms: float = 100) -> list[str]:
    return [d.message_id for d in await client.drain(ms)]


# ---- describe ------------------------------------------------------------------------------------


async def test_a_group_is_described_with_its_lag_leases_and_retries(clock: MockClock) -> None:
    """Lag counts fired, unsettled events; its age is that of the oldest one."""
    async with topic_broker(clock, topic=LONG_TIMEOUTS) as (node, client):
        await client.publish(*(event(f"e{i}") for i in range(4)), event("later", START_MS + 10**9))
        number = await client.subscribe(credit=3)
        got = await client.events(3)
        await client.ack(got[1])
        await client.nack(got[2])
        await node.advance(5000)
        found = await described(node)
        [row] = found.partitions
        assert row.partition == 0
        assert row.position == 0
        assert row.end == 4
        assert row.lag == 3
        assert row.leased == 1
        assert row.retrying == 1
        assert found.lag == 3
        assert found.lag_ms == 5000
        assert found.mode == "shared"
        assert found.topic == "t"
        assert found.name == "g"
        [member] = found.members
        assert member.client == "test"
        assert member.partitions == [0]
        assert member.leased == 1
        assert member.credits == 0
        await client.unsubscribe(number)
        empty = await described(node)
        assert empty.members == []
        assert empty.generation == 0
        assert empty.partitions[0].leased == 0


async def test_a_group_is_described_after_a_restart_before_anyone_joins(node, client) -> None:
    """Progress is durable, but leases are not."""
    await settled_history(client, "a", "b")
    await client.publish(event("c"))
    await node.restart()
    await node.advance(2000)
    found = await described(node)
    assert [(p.position, p.lag, p.leased) for p in found.partitions] == [(2, 1, 0)]
    assert found.lag_ms >= 2000
    assert found.partitions[0].since_ms < node.now_ms


async def test_the_generation_grows_on_join_leave_and_reset(clock: MockClock) -> None:
    async with topic_broker(clock, partitions=2) as (node, a):
        b = await node.connect()
        await a.subscribe(mode="ordered")
        generations = [(await described(node)).generation]
        second = await b.subscribe(mode="ordered")
        generations.append((await described(node)).generation)
        await reset(node, "latest", force=True)
        generations.append((await described(node)).generation)
        await b.unsubscribe(second)
        generations.append((await described(node)).generation)
        assert generations == sorted(set(generations))


async def test_groups_are_listed_by_name_with_their_members_and_lag(clock: MockClock) -> None:
    async with topic_broker(clock, partitions=2) as (node, client):
        await client.create_topic("u")
        await client.publish(event("a"), partition=0)
        await client.publish(event("b"), partition=1)
        await client.subscribe("z", mode="ordered", start="latest")
        await client.subscribe("a", credit=0)
        await client.subscribe("other", topic="u")
        async with node.library() as db:
            rows = [(g.name, g.mode, g.members, g.lag) for g in await db.groups("t")]
        assert rows == [("a", "shared", 1, 2), ("z", "ordered", 1, 0)]


async def test_unknown_groups_and_topics_are_not_found(db) -> None:
    for request in (
        db.groups("nope"),
        db.group("nope", "g"),
        db.group("t", "g"),
        db.reset_group("t", "g", to="latest"),
        db.reset_group("t", "g", to="latest", dry_run=True),
        db.delete_group("t", "g"),
    ):
        with pytest.raises(NotFound):
            await request


# ---- reset ---------------------------------------------------------------------------------------


async def test_reset_moves_the_cursor_and_restarts_attempts(node, client) -> None:
    await settled_history(client, "a", "b")
    await node.advance(1000)
    await settled_history(client, "c")
    for to, old, new, expected in (
        ("earliest", 3, 0, ["a", "b", "c"]),
        (START_MS + 1000, 0, 2, ["c"]),
        ("latest", 2, 3, []),
    ):
        assert await reset(node, to) == [m.GroupMove(0, old, new, 3 - new)]
        number = await client.subscribe()
        got = await client.drain(100)
        assert [(d.message_id, d.attempt) for d in got] == [(name, 1) for name in expected]
        await client.unsubscribe(number)


async def test_a_dry_run_changes_nothing(client, db) -> None:
    await settled_history(client, "a", "b")
    await client.subscribe()
    moves = await db.reset_group("t", "g", to="earliest", dry_run=True)
    assert moves == [m.GroupMove(0, 2, 0, 2)]
    assert await names(client) == []
    assert (await db.group("t", "g")).partitions[0].position == 2


async def test_a_reset_survives_a_power_cut(clock: MockClock) -> None:
    """I7: acks after the reset count; acks and attempts before it do not."""
    async with topic_broker(clock, topic=LONG_TIMEOUTS) as (node, client):
        await settled_history(client, "a", "b", "c")
        await reset(node, "earliest")
        number = await client.subscribe(credit=2)
        first, second = await client.events(2)
        await client.ack(first)
        await client.nack(second, delay_ms=0)
        await client.unsubscribe(number)
        await reset(node, "earliest")
        await client.subscribe(credit=1)
        await client.ack(await client.next_event())
        await node.crash()
        await node.start()
        await client.reconnect()
        await client.subscribe()
        got = await client.drain(100)
        assert [(d.message_id, d.attempt) for d in got] == [("b", 1), ("c", 1)]


async def test_a_group_with_members_is_reset_only_by_force(clock: MockClock) -> None:
    async with topic_broker(clock, topic=LONG_TIMEOUTS) as (node, client):
        await client.publish(event("a"), event("b"))
        await client.subscribe()
        old = await client.events(2)
        await client.ack(old[0])
        with pytest.raises(Conflict, match=r"members now \(1\)"):
            await reset(node, "earliest")
        await reset(node, "earliest", force=True)
        again = await client.events(2)
        assert [(d.message_id, d.attempt) for d in again] == [("a", 1), ("b", 1)]
        await client.ack(*again)
        assert (await described(node)).lag == 0


async def test_deliveries_from_before_a_reset_cannot_be_acked_nacked_or_extended(
    clock: MockClock,
) -> None:
    async with topic_broker(clock, topic=LONG_TIMEOUTS) as (node, client):
        await client.publish(event("a"), event("b"))
        await client.subscribe(credit=2)
        old = await client.events(2)
        await reset(node, "earliest", force=True)
        await client.ack(*old)
        with pytest.raises(LeaseLost):
            await client.nack(old[0])
        with pytest.raises(LeaseLost):
            await client.extend(old[0], 1000)
        assert (await described(node)).lag == 2
        await client.post(m.Credit(old[0].subscription, 2))
        assert await names(client) == ["a", "b"]


async def test_acks_and_nacks_queued_behind_a_reset_are_ignored(
    clock: MockClock,
) -> None:
    async with topic_broker(clock, topic=LONG_TIMEOUTS) as (node, client):
        await client.publish(event("a"), event("b"))
        await client.subscribe(credit=2)
        old = await client.events(2)
        operator = await node.connect()
        with node.threads.held("_write"):
            await operator.post(m.ResetGroup(1, "t", "g", "earliest", False, True))
            await operator.drain(1)
            ack = await client.post_ack(old[0])
            await client.post(m.Nack(99, old[1].subscription, 0, 1, 1, None, ""))
            await client.drain(1)
        await operator.reply(1)
        await client.reply(ack)
        await client.reply(99)
        await client.post(m.Credit(old[0].subscription, 2))
        got = await client.drain(1000)
        assert [(d.message_id, d.attempt) for d in got] == [("a", 1), ("b", 1)]
        await node.crash()
        await node.start()
        assert (await described(node)).partitions[0].retrying == 0


async def test_a_dead_letter_from_before_a_reset_settles_nothing_after_it(clock: MockClock) -> None:
    async with topic_broker(clock, topic={**LONG_TIMEOUTS, "max_attempts": 1}) as (node, client):
        await client.publish(event("a"))
        await client.create_topic("t.dlq")
        await client.subscribe(credit=1)
        with node.threads.held("_write"):
            await client.post(m.Nack(99, (await client.next_event()).subscription, 0, 0, 1, 0, ""))
            await client.drain(1)
            operator = await node.connect()
            await operator.post(m.ResetGroup(1, "t", "g", "earliest", False, True))
            await operator.drain(1)
        await operator.reply(1)
        assert (await described(node)).lag == 1
        await client.post(m.Credit(2, 1))
        number = await client.subscribe(credit=1)
        await client.nack(await client.next_event())
        await client.unsubscribe(number)
        async with node.library() as db:
            assert [letter.message_id async for letter in db.dlq.list("t")] == ["a", "a"]


async def test_a_dead_letter_confirmed_after_a_reset_does_not_settle_the_redelivery(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    confirm = Dispatcher.dead_lettered
    delayed: list[partial[None]] = []
    monkeypatch.setattr(
        Dispatcher, "dead_lettered", lambda *args: delayed.append(partial(confirm, *args))
    )
    async with topic_broker(clock, topic={**LONG_TIMEOUTS, "max_attempts": 1}) as (node, client):
        await client.publish(event("a"))
        await client.subscribe(credit=1)
        await client.post(m.Nack(99, (await client.next_event()).subscription, 0, 0, 1, 0, ""))
        await client.drain(1000)
        [confirm_late] = delayed
        await client.reconnect()
        await reset(node, "earliest", force=True)
        await client.subscribe()
        assert await names(client) == ["a"]
        confirm_late()
        await node.wait(1000)
        assert (await described(node)).lag == 1


# ---- delete --------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["at once", "restart", "crash"])
async def test_a_deleted_group_starts_over_when_recreated(clock: MockClock, how: str) -> None:
    """A restart saves the views, whereas a power cut loses them."""
    async with topic_broker(clock, partitions=2) as (node, client), node.library() as db:
        await settled_history(client, "a", "b")
        await node.restart()  # a row of the group is in the views now
        await client.reconnect()
        await db.delete_group("t", "g")
        if how == "restart":
            await node.restart()
        if how == "crash":
            await node.crash()
            await node.start()
        await client.reconnect()
        assert await db.groups("t") == []
        await client.subscribe(mode="ordered")
        assert await names(client) == ["a", "b"]


async def test_a_group_with_members_is_not_deleted(client, db) -> None:
    await client.subscribe()
    with pytest.raises(Conflict, match="stop them first"):
        await db.delete_group("t", "g")
    await client.publish(event("a"))
    await client.ack(await client.next_event())


@pytest.mark.long
async def test_an_interrupted_deletion_can_be_retried(clock: MockClock) -> None:
    """Power is cut at each disk call in turn."""
    async with topic_broker(clock, partitions=2) as (node, client):
        cuts = count(1)
        whole = False
        while not whole:
            await client.subscribe("g")
            await client.close()
            node.disk.cut_power_at(next(cuts))
            await _try_to_delete(node)
            whole = node.disk.armed
            await node.crash()
            await node.start()
            async with node.library() as db:
                if await db.groups("t"):
                    await db.delete_group("t", "g")
                assert await db.groups("t") == []
            await client.reconnect()


async def _try_to_delete(node: Broker) -> None:
    """Request the deletion without awaiting a response, because power may be cut."""
    operator = await node.connect()
    await operator.post(m.DeleteGroup(1, "t", "g"))
    await node.advance(1)


async def test_a_join_during_a_deletion_waits_and_creates_a_new_group(node, client) -> None:
    await settled_history(client, "a")
    operator = await node.connect()
    with node.threads.held("_write"):
        await operator.post(m.DeleteGroup(1, "t", "g"))
        await operator.drain(1)
        await client.post(m.Subscribe(90, 90, "t", "g", "ordered", "earliest", 10))
        await client.drain(1)
    await operator.reply(1)
    await client.reply(90)
    assert await names(client) == ["a"]
    assert (await described(node)).mode == "ordered"


async def test_standalone_changes_queue_up_and_never_time_out(node, client) -> None:
    await settled_history(client, "a")
    operators = [await node.connect() for _ in range(2)]
    with node.threads.held("_write"):
        await client.post(m.ResetGroup(90, "t", "g", "earliest", False, False))
        for operator in operators:
            await trio.sleep(10)
            await operator.post(m.DeleteGroup(1, "t", "g"))
        await trio.sleep(1)
    await client.reply(90)
    await operators[0].reply(1)
    with pytest.raises(NotFound):
        await operators[1].reply(1)


# ---- members -------------------------------------------------------------------------------------


async def test_standalone_members_keep_their_ids(node, client) -> None:
    first = await client.subscribe()
    await client.subscribe()
    await client.unsubscribe(first)
    assert [member.id for member in (await described(node)).members] == [2]


async def moved_partition(
    node: Broker, old: RawClient, new: RawClient
) -> tuple[Delivery, RawClient]:
    """Return a delivery that `old` holds from a partition now assigned to `new`."""
    await old.subscribe(mode="ordered")
    for partition in range(2):
        await old.publish(event(f"e{partition}"), partition=partition)
    held = {d.partition: d for d in await old.events(2)}
    await new.subscribe(mode="ordered")
    info = await described(node)
    [moved] = info.members[1].partitions
    assert [member.leased for member in info.members] == [2, 0]
    return held[moved], new


@pytest.mark.long
async def test_a_member_keeps_its_leases_on_a_reassigned_partition(clock: MockClock) -> None:
    """I8: there is no second lease, and the old owner's ack still counts."""
    async with topic_broker(clock, partitions=2, topic=LONG_TIMEOUTS) as (node, old):
        held, new = await moved_partition(node, old, await node.connect())
        assert await new.drain(60_000) == []
        await old.ack(held)
        assert await new.drain(10**7) == []


async def test_a_moved_delivery_comes_to_the_new_owner_when_it_times_out(clock: MockClock) -> None:
    """The old owner cannot extend the lease."""
    settings = {"ack_timeout_ms": 30_000, "backoff_ms": 0, "backoff_max_ms": 0}
    async with topic_broker(clock, partitions=2, topic=settings) as (node, old):
        held, new = await moved_partition(node, old, await node.connect())
        with pytest.raises(LeaseLost, match="moved to another member"):
            await old.extend(held, 3_600_000)
        again = await new.next_event(within_ms=40_000)
        assert again.partition == held.partition
        assert again.position == 0
        assert again.attempt == 2
        with pytest.raises(LeaseLost):
            await old.nack(held)


async def test_a_moved_delivery_that_is_nacked_comes_to_the_new_owner(clock: MockClock) -> None:
    async with topic_broker(clock, partitions=2, topic=LONG_TIMEOUTS) as (node, old):
        held, new = await moved_partition(node, old, await node.connect())
        await old.nack(held, delay_ms=0)
        assert (await new.next_event(within_ms=100)).position == held.position


async def test_a_member_may_begin_without_credit(client) -> None:
    number = await client.subscribe(credit=0)
    await client.publish(*(event(f"e{i}") for i in range(5)))
    assert await names(client, 10_000) == []
    await client.post(m.Credit(number, 3))
    assert await names(client) == ["e0", "e1", "e2"]


async def test_the_client_library_validates_group_requests_and_survives_a_restart(
    clock: MockClock,
) -> None:

    async def consume(db: Client) -> None:
        async with db.consume("t", group="g") as events:
            async for delivery in events:
                await delivery.ack()
                return

    async with topic_broker(clock) as (node, client), node.library() as db:
        await client.publish(event("a"))
        await consume(db)
        await node.restart()
        assert (await db.group("t", "g")).lag == 0
        assert [g.name for g in await db.groups("t")] == ["g"]
        await db.delete_group("t", "g")
        with pytest.raises(ValueError, match="group"):
            await db.group("t", "no such name")
        with pytest.raises(ValueError, match="to must be"):
            await db.reset_group("t", "g", to="yesterday")


async def test_a_member_joining_while_a_delayed_deletion_commits_is_served(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A deletion that timed out commits in one partition while the group is created in another."""
    partitions: dict[int, Partition] = {}
    late: list[Partition] = []
    create = Partition.create_group

    def created(partition: Partition, name: str, start: str | int, outcome: Outcome) -> None:
        partitions[partition.id.partition] = partition
        create(partition, name, start, outcome)
        if partition in late:
            late.remove(partition)
            partition.end_group(name, lambda _: None)

    monkeypatch.setattr(Partition, "create_group", created)
    async with topic_broker(clock, partitions=2) as (_, client):
        await settled_history(client, "a")
        await await_callback(partial(partitions[1].end_group, "g"))
        late.append(partitions[0])
        await client.subscribe()
        assert late == []
        await client.publish(event("b"), partition=0)
        assert "b" in await names(client)
