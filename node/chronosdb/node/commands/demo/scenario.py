"""The standalone demo: publish, change, consume, kill -9 midway, restart and republish.

The node runs as a subprocess and is accessed only through the public client.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final

import trio

from chronosdb.client import Client, Delivery, Event, LeaseLost, connect
from chronosdb.node.commands.demo.ledger import Ledger
from chronosdb.node.commands.demo.node_process import NodeProcess
from chronosdb.node.commands.demo.screen import Screen
from chronosdb.node.commands.demo.sources import Entry, Twist
from chronosdb.node.commands.demo.timetable import Timetable

TOPIC: Final = "timers"
GROUP: Final = "watchers"
PARTITIONS: Final = 2

_WORKERS: Final = 2
_CHUNK_EVENTS: Final = 200
#: Time from the start of publishing until the first record is due.
_LEAD_MS: Final = 1500
#: A cancellation or extension comes this long before its event is due.
_NOTICE_MS: Final = 1000
_EXTENSION_MS: Final = 1000
_RETRY_S: Final = 0.5
#: Minimum downtime, so that some events become due during the outage.
_DEAD_S: Final = 1.0
#: Longer than the outage, so that requests survive it.
_REQUEST_TIMEOUT_S: Final = 30.0
_FINISH_S: Final = 15.0
_REFRESH_S: Final = 0.1


class Scenario:
    """One run of the single-node demo, which records every publish, delivery and ack."""

    def __init__(self, node: NodeProcess, screen: Screen, now_ms: Callable[[], int]) -> None:
        self.ledger = Ledger()
        self._node = node
        self._screen = screen
        self._now_ms = now_ms
        self._acked = trio.Event()
        self._twists: dict[str, Twist] = {}
        #: Keeps changes out of the outage, where their outcome would be unknown.
        self._serving = trio.Lock()

    async def play(self, entries: Sequence[Entry], span_ms: int, dashboard: str) -> int:
        """Start the node, run the scenario, stop the node and return its exit code.

        Raises:
            NodeDied: the node did not start.
            ChronosError: a request failed.
        """
        async with self._node:
            await self._node.start()
            self._screen.say(f"node {self._node.pid} is ready on {self._node.address}")
            self._screen.say(f"dashboard: {dashboard} (changing events now fails the final check)")
            async with connect(self._node.address, timeout=_REQUEST_TIMEOUT_S) as db:
                await db.create_topic(TOPIC, partitions=PARTITIONS)
                await self._perform(db, entries, span_ms)
            self._screen.say("stopping the node (SIGTERM)")
            return await self._node.stop()

    async def _perform(self, db: Client, entries: Sequence[Entry], span_ms: int) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(_WORKERS):
                await nursery.start(self._work, db)
            timetable = Timetable(entries, self._now_ms() + _LEAD_MS, span_ms)
            events = list(_events(timetable))
            self._twists = {entry.id: entry.twist for entry in entries if entry.twist}
            self._screen.begin(timetable.start_ms)
            await self._publish(db, events)
            nursery.start_soon(self._refresh_screen)
            nursery.start_soon(self._change_events, db, timetable)
            await self._sleep_until(timetable.start_ms + span_ms // 2)
            async with self._serving:
                await self._kill_and_restart(db, events)
            with trio.move_on_at(self._deadline(timetable)):
                await self._acked.wait()
            nursery.cancel_scope.cancel()

    async def _publish(self, db: Client, events: Sequence[Event]) -> None:
        self.ledger.expected = {event.message_id or "": event for event in events}
        with self._screen.publishing(len(events)) as advance:
            for start in range(0, len(events), _CHUNK_EVENTS):
                chunk = events[start : start + _CHUNK_EVENTS]
                for result in await db.publish_many(TOPIC, chunk):
                    self.ledger.publish(result)
                advance(len(chunk))

    async def _change_events(self, db: Client, timetable: Timetable) -> None:
        """Cancel or extend events shortly before they are due."""
        for entry, due_ms in zip(timetable.entries, timetable.due_ms, strict=True):
            if entry.twist is None or entry.twist.kind == "fail":
                continue
            await self._sleep_until(due_ms - _NOTICE_MS)
            async with self._serving:
                if self._now_ms() < due_ms and await self._change(db, entry.id, due_ms):
                    self._screen.twisted(entry.twist)

    async def _change(self, db: Client, message_id: str, due_ms: int) -> bool:
        """Apply an event's twist, and return whether that happened before the event fired."""
        if self._twists[message_id].kind == "cancel":
            if in_time := (await db.cancel(TOPIC, message_id)).outcome != "already_fired":
                self.ledger.cancelled.add(message_id)
                self._note_progress()
            return in_time
        # Recorded first, because the delivery can overtake the response.
        self.ledger.moved[message_id] = new_ms = due_ms + _EXTENSION_MS
        result = await db.reschedule(TOPIC, message_id, at=new_ms)
        if not (in_time := result.outcome != "already_fired"):
            del self.ledger.moved[message_id]
        return in_time

    async def _work(self, db: Client, task_status: trio.TaskStatus[None]) -> None:
        """Consume events as one member of the group."""
        async with db.consume(TOPIC, group=GROUP) as events, trio.open_nursery() as nursery:
            task_status.started()
            async for batch in events.batches():
                received_ms = self._now_ms()
                for event in batch:
                    if event.message_id not in self.ledger.failed:  # A retry is late on purpose.
                        self._screen.delivered(event, received_ms)
                    self.ledger.deliver(event, received_ms)
                    nursery.start_soon(self._settle, event)

    async def _settle(self, event: Delivery) -> None:
        """Ack an event, unless it is meant to fail its first attempt."""
        message_id = event.message_id
        twist = self._twists.get(event.message_id)
        if twist and twist.kind == "fail" and message_id not in self.ledger.failed:
            self.ledger.failed.add(message_id)
            self._screen.twisted(twist)
            with suppress(LeaseLost):  # The restarted node delivers the event again anyway.
                await event.nack(_RETRY_S, twist.text)
            return
        await event.ack()
        self.ledger.ack([message_id], self._now_ms())
        self._note_progress()

    def _note_progress(self) -> None:
        if self.ledger.complete:
            self._acked.set()

    async def _kill_and_restart(self, db: Client, events: Sequence[Event]) -> None:
        """Kill the node, restart it on the same directory and republish all events."""
        screen = self._screen
        node = self._node
        ledger = self.ledger
        screen.say(f"kill -9 {node.pid}", alarm=True)
        ledger.killed_ms = self._now_ms()
        await node.kill()
        await trio.sleep(_DEAD_S)
        began_ms = self._now_ms()
        await node.start()
        ledger.serving_ms = self._now_ms()
        screen.say(
            f"node {node.pid} is ready again: started in {ledger.serving_ms - began_ms} ms, was"
            f" down for {ledger.serving_ms - ledger.killed_ms} ms"
        )
        for result in await db.publish_many(TOPIC, events):
            ledger.publish(result)
        screen.say(
            f"republished all events: {ledger.recognised} of {ledger.republished} were recognized"
            " as duplicates and kept their offsets"
        )

    async def _refresh_screen(self) -> None:
        while True:
            self._screen.refresh(self.ledger, self._now_ms())
            await trio.sleep(_REFRESH_S)

    async def _sleep_until(self, time_ms: int) -> None:
        await trio.sleep(max(0, time_ms - self._now_ms()) / 1000)

    def _deadline(self, timetable: Timetable) -> float:
        """Return the time on trio's clock by which the demo's events must all be acked."""
        left_ms = timetable.start_ms + timetable.span_ms - self._now_ms()
        return trio.current_time() + max(0, left_ms) / 1000 + _FINISH_S


def _events(timetable: Timetable) -> Iterator[Event]:
    for entry, due_ms in zip(timetable.entries, timetable.due_ms, strict=True):
        yield Event(payload=entry.text.encode(), message_id=entry.id, schedule_ts=due_ms)
