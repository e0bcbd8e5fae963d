"""A consumer that wakes from a suspend or a freeze starts nothing whose lease has ended (I30).

A reset of the group ends the leases. The consumer has not yet read the notice of that when it wakes.
"""

import pytest
import trio

from chronosdb.client import connect
from chronosdb.client.runtime.seams import Seams
from chronosdb.node.groups.subscription import Subscription
from chronosdb.testing.network import AnyioStream


class Machine:
    uncounted_s = 0.0
    delay_s = 0.0

    async def lose_leases(self, db):
        self.delay_s = 0.1
        await db.reset_group("t", "g", to="latest", force=True)


class DelayedStream(AnyioStream):
    def __init__(self, stream, machine):
        super().__init__(stream)
        self._machine = machine

    async def receive(self, max_bytes=65536):
        data = await super().receive(max_bytes)
        await trio.sleep(self._machine.delay_s)
        return data


@pytest.fixture
def machine():
    return Machine()


@pytest.fixture
async def events(node, machine):
    async def dial(_host, _port):
        return DelayedStream(await node.network.connect(), machine)

    seams = Seams(lambda: node.now_ms, uncounted_s=lambda: machine.uncounted_s)
    async with (
        connect("n1:9000", stream_factory=dial, seams=seams) as db,
        db.consume("t", group="g", mode="shared", slots=1) as events,
    ):
        await db.publish("t", b"")
        await trio.sleep(0.1)
        yield events


async def test_a_buffered_event_does_not_start(db, machine, events):
    await machine.lose_leases(db)
    machine.uncounted_s += 60
    assert await events.receive(1) is None


async def test_a_prefetched_event_does_not_start(db, machine, events):
    [prefetched] = await events.poll(reserve=True)
    await machine.lose_leases(db)
    machine.uncounted_s += 60
    assert not await prefetched.start()


async def test_an_event_that_is_read_after_the_suspend_does_not_start(db, machine, events):
    await (await anext(events)).ack()
    machine.uncounted_s += 60
    await db.publish("t", b"")
    await trio.sleep(0.1)
    await machine.lose_leases(db)
    assert await events.receive(1) is None


async def test_an_event_whose_lease_holds_starts(machine, events):
    machine.uncounted_s += 60
    assert (await events.receive(1)).attempt == 1


async def test_later_events_need_no_claim(db, machine, events):
    machine.uncounted_s += 60
    await db.publish("t", b"")
    for _ in range(2):
        await (await anext(events)).ack()
    await db.publish("t", b"")
    assert not (await anext(events))._chunk.needs


async def test_an_event_that_was_taken_back_in_a_freeze_starts_once(db, events, monkeypatch):
    deliver = Subscription.deliver

    def deliver_to_a_silent_member(member, *arguments):
        monkeypatch.undo()
        deliver(member, *arguments)
        trio.lowlevel.current_trio_token().run_sync_soon(fall_silent, member)

    def fall_silent(member):
        member.silent_since_s = trio.current_time()
        member.requeue_unannounced()
        member.silent_since_s = None

    await (await anext(events)).ack()
    monkeypatch.setattr(Subscription, "deliver", deliver_to_a_silent_member)
    await db.publish("t", b"")
    await trio.sleep(0.1)
    await (await anext(events)).ack()
    assert await events.receive(1) is None
