"""Serves an event's story, the lists of running and retrying events, and requests to retry now.

A dead letter that is retried returns as another event of the same partition. A story follows it,
and so do the requests that name the event by its original id.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, NamedTuple

import numpy as np
import trio
from msgspec.structs import replace

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.dead_letters import letter_id
from chronosdb.node.broker.router import INTERNAL, await_callback_in_time
from chronosdb.node.fired.attempts import read_attempts
from chronosdb.node.fired.dead_letters import retry_id
from chronosdb.node.fired.holders import Holders
from chronosdb.node.fired.outcomes import (
    MarkReader,
    OutcomeReader,
    failure_lsns,
    next_retries,
    read_failures,
    settled_state,
)
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.controls import controls_of, in_force
from chronosdb.node.groups.kafka.values import MODE as KAFKA_MODE
from chronosdb.node.partition.partition import Found, Partition
from chronosdb.node.partition.reading.fetcher import READ_BYTES
from chronosdb.node.partition.stored.delivery import FRAME_BYTES
from chronosdb.node.partition.stored.firing import Firing
from chronosdb.node.partition.stored.targeted import as_published
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.partition.views.outcomes import FAILURES_KEPT, Mark
from chronosdb.node.peers.fanout_messages import NO_REQUEST, FindLetter, LetterFound
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.sched import RetryRows, RunSet
from chronosdb.wire import encode_batch, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict
from chronosdb.wire.letters import SUFFIX
from chronosdb.wire.messages import REDRIVE_GROUP

#: How often a story follows a dead letter that was retried and failed again.
_RETRIED_LETTERS_MAX: Final = 32
#: The groups that a story goes through before other tasks get a turn.
_STEP_GROUPS: Final = 256
#: Retries made due by one request, which is one record and one step of heavy work.
_STEP_RETRIES: Final = 512
#: The oldest retries that a search for their ids reads.
_SEARCH_RETRIES: Final = 4096
_LETTER_STATES: Final = {None: "listed", "skipped": "purged", "withdrawn": "purged"}


class _Trail(NamedTuple):
    """The positions of an event and of its retried dead letters, and the last letter's state."""

    positions: list[int]
    letter_state: str | None


class Stories:
    """Answers for the partitions that this node leads."""

    def __init__(self, broker: Broker, consumers: Consumers, clock: Clock) -> None:
        self._broker = broker
        self._consumers = consumers
        self._clock = clock
        broker.router.serve(FindLetter, _find_letter, INTERNAL)

    async def with_outcomes(
        self, leader: Partition, found: Found, event: m.GetReply
    ) -> m.StoryReply:
        """Add its outcome in each group to an event that was looked up."""
        firing = await _firing(leader, found)
        if firing is None:
            return m.StoryReply(NO_REQUEST, event)
        stored, row, _ = await leader.events.one(found.offset)
        groups = [
            in_force(info, self._broker.all_groups) for info in self._broker.groups(leader.id.topic)
        ]
        modes = {info.group: info.mode for info in groups}
        paused = {info.group for info in groups if info.paused_ms}
        for info in groups:  # Only an open group knows the rates that a former leader handed over.
            is_closed = info.group in leader.groups and not leader.deliveries.opened_group(
                info.group
            )
            if is_closed and controls_of(info).key_rate:
                self._consumers.open_group(leader, info.group, info.mode)
        trails = {}
        holders = Holders(self._consumers, leader)
        marks = MarkReader(leader)
        key = stored.batch.key(row)
        for n, name in enumerate(sorted(leader.groups)):
            await _pause(n)
            trails[name] = await self._trail(leader, name, firing.position, key, marks)
            holders.add_all(name, _positions(trails[name].positions[-1:]))
        await holders.inquire()
        reader = OutcomeReader(leader, holders, self._clock.instant())
        told = []
        marked = []
        for n, (name, (positions, letter_state)) in enumerate(trails.items()):
            await _pause(n)
            lsns = []
            for position in positions:
                last = await marks.of(name, position)
                lsns += failure_lsns(last)
                marked.append((position, last))
            if name in leader.groups:
                expires_ms = stored.batch.expires(row) if len(positions) == 1 else None
                outcome = reader.outcome(
                    name, positions[-1], stored.batch.key(row), expires_ms, last
                )
                if modes.get(name) == KAFKA_MODE:  # It has only its committed offset.
                    is_done = leader.groups[name].cursor.is_settled(firing.position)
                    outcome = m.GroupOutcome(name, "acked" if is_done else "waiting")
                outcome = replace(outcome, letter_state=letter_state, paused=name in paused)
                told.append((outcome, lsns[-FAILURES_KEPT:]))
        is_withdrawn = firing.position in leader.outcomes.withdrawn
        outcomes = await _with_attempts(leader, await _explained(leader, told), trails, marked)
        fired_ms = leader.times.to_clock(firing.fired_ms)
        return m.StoryReply(NO_REQUEST, event, firing.position, fired_ms, is_withdrawn, outcomes)

    async def report(self, leader: Partition, request: m.Report) -> m.Done:
        """Record how a worker's attempts have ended. A deleted group needs no report."""
        name = request.group
        if name in leader.groups:
            if leader.deliveries.opened_group(name) is None:
                mode = self._broker.group(request.topic, name).mode
                if mode == KAFKA_MODE:
                    raise Conflict(
                        f"group {name!r} belongs to Kafka consumers, and takes no reports"
                    )
                self._consumers.open_group(leader, name, mode)
            await await_callback_in_time(partial(leader.deliveries.group(name).report, request))
        is_full = not leader.history().log.has_space()
        return m.Done(NO_REQUEST, "the node's disk is full" if is_full else "")

    async def successors(self, leader: Partition, offset: int, position: int) -> dict[str, int]:
        """Return, by group, the position of an event's last retried dead letter, if it has one."""
        stored, row, _ = await leader.events.one(offset)
        key = stored.batch.key(row)
        marks = MarkReader(leader)
        found = {}
        for n, name in enumerate(sorted(leader.groups)):
            await _pause(n)
            last = (await self._trail(leader, name, position, key, marks)).positions[-1]
            if last != position:
                found[name] = last
        return found

    async def _trail(
        self, leader: Partition, group: str, position: int, key: bytes | None, marks: MarkReader
    ) -> _Trail:
        positions = [position]
        while True:
            own = await marks.of(group, position)
            saved = leader.groups.get(group)
            if saved is None or settled_state(leader, group, position, own) != "dead":
                return _Trail(positions, None)
            letter = await self._letter(
                leader, letter_id(leader, group, saved.since_ms, position), key
            )
            if len(positions) > _RETRIED_LETTERS_MAX or not letter.retry_id:
                return _Trail(positions, letter.state)
            retried = await leader.read(leader.find, letter.retry_id)
            if (firing := await _firing(leader, retried)) is None:
                return _Trail(positions, letter.state)
            positions.append(position := firing.position)

    async def _letter(self, leader: Partition, name: bytes, key: bytes | None) -> LetterFound:
        with suppress(ChronosError):  # The story can be told without the dead-letter topic.
            topic = self._broker.topic(leader.id.topic + SUFFIX)
            index = partition_for(key, name, topic.partitions)
            return await self._broker.router.call(FindLetter(topic.name, index, name))
        return LetterFound(None)

    async def list_events(self, leader: Partition, request: m.ListGroupEvents) -> m.GroupEventsPage:
        """Return a page of a group's running or retrying events, or of both."""
        group = request.group
        empty = memoryview(b"")
        info = await self._broker.lookup(partial(self._broker.group, request.topic, group))
        info = in_force(info, self._broker.all_groups)
        positions = _active(leader, request)
        if not positions:
            return m.GroupEventsPage(NO_REQUEST, empty, empty, empty, empty, [], None)
        wanted = _positions(positions[: request.limit])
        holders = Holders(self._consumers, leader)
        due, pages = await leader.events.at_positions(list(wanted), FRAME_BYTES, skip_lost=True)
        holders.add_all(group, wanted)
        await holders.inquire()
        reader = OutcomeReader(leader, holders, self._clock.instant())
        events = [(page, i) for page in pages for i in range(page.batch.count)]
        rows = []
        told = []
        columns = array("q")
        marks = MarkReader(leader)
        for n, (page, i) in enumerate(events):
            own = await marks.of(group, positions[n])
            if group not in leader.groups:
                break
            outcome = reader.outcome(
                group, positions[n], page.batch.key(i), page.batch.expires(i), own
            )
            states = (request.state,) if request.state else ("running", "retrying")
            if outcome.state in states and leader.may_show(due.offsets.item(n)):
                rows.append(as_published(page.batch, i)[1]._replace(due_ms=due.due_ms.item(n)))
                told.append((replace(outcome, paused=bool(info.paused_ms)), failure_lsns(own)[-1:]))
                columns.extend((positions[n], due.offsets.item(n), page.published_at(i)))
        return m.GroupEventsPage(
            NO_REQUEST,
            memoryview(columns[0::3].tobytes()),
            memoryview(columns[1::3].tobytes()),
            leader.times.column_to_clock(columns[2::3].tobytes()),
            memoryview(encode_batch(rows)) if rows else empty,
            await _explained(leader, told),
            positions[len(events)] if len(events) < len(positions) else None,
        )

    async def retry_now(self, leader: Partition, request: m.RetryNow) -> m.RetriedNow:
        """Make a group's waiting retries due: those of the given ids, or a page of all."""
        group = request.group
        following = None
        await self._broker.lookup(partial(self._broker.group, request.topic, group))
        positions = [await self._position(leader, group, one) for one in request.ids or ()]
        positions += await _unindexed_retries(leader, group, request.ids or ())
        if request.ids is None:
            await leader.give_way()
        if group not in leader.groups:
            return m.RetriedNow(NO_REQUEST, 0, None)
        if request.ids is None:
            rows = next_retries(leader, group, request.position, _STEP_RETRIES).copy()
            following = int(rows["position"][-1]) + 1 if len(rows) == _STEP_RETRIES else None
        else:
            rows = _retries_at(leader, group, {at for at in positions if at is not None})
        return m.RetriedNow(NO_REQUEST, await self._make_due(leader, group, rows), following)

    async def retry_at(self, leader: Partition, group: str, offset: int) -> bool:
        """Make a group's waiting retry of one event due, and tell whether there was one."""
        await self._broker.lookup(partial(self._broker.group, leader.id.topic, group))
        position = await self._position_at(leader, group, offset)
        if position is None or group not in leader.groups:
            return False
        return bool(await self._make_due(leader, group, _retries_at(leader, group, {position})))

    async def _make_due(self, leader: Partition, group: str, rows: RetryRows) -> int:
        if len(rows):
            rows["due_ms"] = np.minimum(rows["due_ms"], self._clock.now_ms())
            await await_callback_in_time(partial(leader.retry_now, group, rows))
        return len(rows)

    async def _position(self, leader: Partition, group: str, message_id: bytes) -> int | None:
        """Return the position at which a group now has the event with this id, if that has fired."""
        found = await leader.read(leader.find, message_id)
        if found is None or found.state is not EventState.FIRED:
            return None
        return await self._position_at(leader, group, found.offset)

    async def _position_at(self, leader: Partition, group: str, offset: int) -> int | None:
        """Do as `_position` for the event at an offset."""
        if (firing := await leader.firing(offset)) is None:
            return None
        stored, row, _ = await leader.events.one(offset)
        key = stored.batch.key(row)
        marks = MarkReader(leader)
        return (await self._trail(leader, group, firing.position, key, marks)).positions[-1]


async def _pause(done: int) -> None:
    if done and done % _STEP_GROUPS == 0:
        await trio.lowlevel.checkpoint()


async def _firing(leader: Partition, found: Found | None) -> Firing | None:
    if found is None or found.state is not EventState.FIRED:
        return None
    return await leader.firing(found.offset)


async def _find_letter(leader: Partition, request: FindLetter) -> LetterFound:
    found = await leader.read(leader.find, request.letter_id)
    if found is None or (firing := await _firing(leader, found)) is None:
        return LetterFound(None)
    stored, row, _ = await leader.events.one(found.offset)
    marks = await MarkReader(leader).of(REDRIVE_GROUP, firing.position)
    if (group := leader.groups.get(REDRIVE_GROUP)) is None:
        return LetterFound("listed")
    state = settled_state(leader, REDRIVE_GROUP, firing.position, marks)
    place = (
        leader.id.partition,
        firing.position,
        leader.times.to_clock(stored.published_at(row)),
    )
    name = retry_id(request.letter_id, place, group.since_ms)
    return LetterFound(_LETTER_STATES.get(state, "redriven"), name)


async def _explained(
    leader: Partition, told: Collection[tuple[m.GroupOutcome, list[int]]]
) -> list[m.GroupOutcome]:
    """Add to each outcome the failures at the LSNs that come with it."""
    failures = await read_failures(leader, (lsn for _, lsns in told for lsn in lsns))
    return [
        replace(outcome, failures=[failures[lsn] for lsn in lsns if lsn in failures])
        for outcome, lsns in told
    ]


async def _with_attempts(
    leader: Partition,
    outcomes: list[m.GroupOutcome],
    trails: Mapping[str, _Trail],
    marked: list[tuple[int, list[Mark]]],
) -> list[m.GroupOutcome]:
    """Add to each outcome the last attempts at the positions of its group's trail."""
    if not (found := await read_attempts(leader, marked)):
        return outcomes

    def attempts(group: str) -> list[m.Attempt]:
        parts = (found.get((group, position), ()) for position in trails[group].positions)
        return [one for part in parts for one in part][-FAILURES_KEPT:]

    return [replace(outcome, attempts=attempts(outcome.group)) for outcome in outcomes]


def _active(leader: Partition, request: m.ListGroupEvents) -> list[int]:
    """Return the positions that a page may list, and the first one of the next page."""
    group = request.group
    start = request.position
    limit = request.limit + 1
    if group not in leader.groups:
        return []
    positions = []
    if request.state != "running":
        positions += next_retries(leader, group, start, limit)["position"].tolist()
    if (queue := leader.deliveries.queue(group)) is not None:
        # Any lease may belong on either list, because a retry can wait in a member's buffer.
        for first, stop, _ in queue.next_leases(start, limit):
            positions += range(first, min(stop, first + limit))
    return sorted(positions)[:limit]


async def _unindexed_retries(leader: Partition, group: str, ids: Sequence[bytes]) -> list[int]:
    """Return the positions of waiting retries with these ids, which the index may not lead to.

    A lookup finds only the newest event of an id. The oldest retries are therefore read, and all
    if an event may have been replaced.
    """
    if not ids:
        return []
    reads_all = await leader.may_have_replaced(ids)
    wanted = set(ids)
    found: list[int] = []
    start = 0
    left = inf if reads_all else _SEARCH_RETRIES
    while left > 0 and group in leader.groups:
        positions = next_retries(leader, group, start, _STEP_RETRIES)["position"].tolist()
        if not positions:
            break
        runs = list(_positions(positions))
        _, pages = await leader.events.bulk.at_positions(runs, READ_BYTES, skip_lost=True)
        read = [as_published(page.batch, i)[1] for page in pages for i in range(page.batch.count)]
        found += [at for at, row in zip(positions, read, strict=False) if row.message_id in wanted]
        # Large events end the search too, once they have filled a read.
        left -= len(read) if len(read) == len(positions) else _SEARCH_RETRIES
        start = positions[len(read) - 1] + 1
    return found


def _retries_at(leader: Partition, group: str, positions: Collection[int]) -> RetryRows:
    found = [next_retries(leader, group, position, 1) for position in sorted(positions)]
    rows = np.unique(np.concatenate([next_retries(leader, group, 0, 0), *found]))
    return rows[np.isin(rows["position"], list(positions))]


def _positions(positions: Collection[int]) -> RunSet:
    return RunSet((position, position + 1) for position in positions)
