"""Serves an event's story, the lists of running and retrying events, and requests to retry now.

A dead letter that is retried as a copy returns as another event of the same partition. A story follows it,
and so do the requests that name the event by its original id.
"""

from array import array
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from math import inf
from typing import Final, NamedTuple

import numpy as np
import trio
from msgspec.structs import replace

from chronosdb.common.gathering import Gatherer
from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import INTERNAL, await_callback_in_time
from chronosdb.node.fired.attempts import read_attempts
from chronosdb.node.fired.holders import Holders
from chronosdb.node.fired.locating import Located, ids_of, in_memory, locate, readable
from chronosdb.node.fired.outcomes import (
    MarkReader,
    OutcomeReader,
    deciding_mark,
    failures_among,
    letter_of,
    next_retries,
    read_failures,
    read_results,
    settled_state,
    with_status,
)
from chronosdb.node.fired.running import RunningJobs
from chronosdb.node.fired.stand_ins import retry_id
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.controls import controls_of, in_force
from chronosdb.node.groups.kafka.values import MODE as KAFKA_MODE
from chronosdb.node.partition.partition import Found, Partition
from chronosdb.node.partition.reading.fetcher import READ_BYTES
from chronosdb.node.partition.stored.delivery import FRAME_BYTES
from chronosdb.node.partition.stored.firing import Firing
from chronosdb.node.partition.stored.reader import Slice
from chronosdb.node.partition.stored.records import FailureNote
from chronosdb.node.partition.stored.targeted import as_published
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.partition.views.outcomes import FAILURES_KEPT, Mark
from chronosdb.node.peers.fanout_messages import NO_REQUEST, FindLetter, LetterFound
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.raft import GroupInfo
from chronosdb.sched import RetryRows, Run, RunSet
from chronosdb.sched.retry import ATTEMPTS_MAX
from chronosdb.wire import encode_batch, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.letters import SUFFIX, split_failure_info
from chronosdb.wire.limits import MAX_RESULT_BYTES
from chronosdb.wire.messages import REDRIVE_GROUP
from chronosdb.wire.statuses import FAILURES

NO_EVENT: Final = m.GetReply(NO_REQUEST, "")
#: The most stories that share a read.
GATHERED: Final = 128
#: How often a story follows a dead letter that was retried and failed again.
_RETRIED_LETTERS_MAX: Final = 32
#: The groups that a story goes through before other tasks get a turn.
_STEP_GROUPS: Final = 256
#: The same for the events of a listing.
_STEP_ROWS: Final = 64
#: Retries made due by one request, which is one record and one step of heavy work.
_STEP_RETRIES: Final = 512
#: The oldest retries that a search for their ids reads.
_SEARCH_RETRIES: Final = 4096
#: What an event and its results may take. With its failures, a story must fit into a peer's frame.
_STORY_BYTES: Final = 5 * 1024 * 1024
_LETTER_STATES: Final = {None: "listed", "skipped": "purged", "withdrawn": "purged"}


class _Trail(NamedTuple):
    """The positions of an event and of its retried dead letters, and the last letter's state."""

    positions: list[int]
    letter_state: str | None


class Stories:
    """Answers for the partitions that this node leads."""

    def __init__(
        self, broker: Broker, consumers: Consumers, running: RunningJobs, clock: Clock
    ) -> None:
        self._running = running
        self._broker = broker
        self._consumers = consumers
        self._clock = clock
        self._located = Gatherer(locate, GATHERED, trio.Event, trio.lowlevel.checkpoint)
        self._results = Gatherer(read_results, GATHERED, trio.Event, trio.lowlevel.checkpoint)
        broker.router.serve(FindLetter, _find_letter, INTERNAL)

    async def find(
        self, leader: Partition, request: m.GetStory, firing: Firing | None = None
    ) -> tuple[Found, Located] | None:
        """Look up the event that a request names. A caller may know its `firing`."""
        found = None
        if (offset := request.offset) is None:
            if (found := await leader.read(leader.find, request.message_id)) is None:
                return None
            offset = found.offset
        if not await readable(leader, [offset]):
            return None
        located = in_memory(leader, offset, firing) or await self._located.get(leader, offset)
        if not (leader.may_show(offset) and request.message_id in ids_of(located.event)):
            return None
        if (firing := located.firing or firing) is not None:
            is_old = found is not None and found.is_old
            return Found(EventState.FIRED, offset, firing.due_ms, is_old), located._replace(
                firing=firing
            )
        found = found or await leader.read(leader.find_at, offset)
        return found, Located(located.event, await _firing(leader, found))

    async def story(
        self,
        leader: Partition,
        request: m.GetStory,
        firing: Firing | None = None,
        notes: Sequence[FailureNote] = (),
    ) -> m.StoryReply:
        """Return an event with its outcomes. A caller may know its `firing`, and some results."""
        if (known := await self.find(leader, request, firing)) is None:
            return m.StoryReply(NO_REQUEST, NO_EVENT)
        found, (own, firing, saved) = known
        event = encode_event(leader, found, own)
        outcomes: list[m.GroupOutcome] = []
        if firing is not None:
            names = sorted(leader.groups) if request.group is None else [request.group]
            marks = MarkReader(leader, 1, {firing.position: saved})
            outcomes, results = await self._outcomes(leader, names, firing.position, own, marks)
            room = max(MAX_RESULT_BYTES, _STORY_BYTES - len(event.batch))
            for at, mark in results.items():
                note = next(filter(mark.is_of, notes), None)
                text = note.result if note else await self._results.get(leader, mark)
                outcomes[at] = _with_result(outcomes[at], text, room)
                room -= outcomes[at].result_bytes if outcomes[at].result_json else 0
        if not leader.may_show(found.offset):  # It may have been blanked meanwhile.
            return m.StoryReply(NO_REQUEST, NO_EVENT)
        if firing is None:
            return m.StoryReply(NO_REQUEST, event)
        is_withdrawn = firing.position in leader.outcomes.withdrawn
        fired_ms = leader.times.to_clock(firing.fired_ms)
        return m.StoryReply(NO_REQUEST, event, firing.position, fired_ms, is_withdrawn, outcomes)

    async def reader(self, leader: Partition, groups: Iterable[str], span: Run) -> OutcomeReader:
        """Return a reader for a range of positions, once their holders have said which run."""
        holders = Holders(self._consumers, leader)
        for name in groups:
            holders.add_all(name, RunSet([span]))
        await holders.inquire()
        return OutcomeReader(leader, holders, self._running, self._clock.instant())

    async def _outcomes(
        self, leader: Partition, names: list[str], position: int, event: Slice, marks: MarkReader
    ) -> tuple[list[m.GroupOutcome], dict[int, Mark]]:
        """Return a fired event's outcomes in some groups, and by index the marks of their results."""
        batch = event.stored.batch
        key = batch.key(event.start)
        infos = self._open_groups(leader)
        trails = {}
        holders = Holders(self._consumers, leader)
        for n, name in enumerate(names):
            await _pause(n)
            trails[name] = await self._trail(leader, name, position, key, marks)
            holders.add_all(name, _positions(trails[name].positions[-1:]))
        await holders.inquire()
        reader = OutcomeReader(leader, holders, self._running, self._clock.instant())
        told: list[tuple[m.GroupOutcome, list[Mark]]] = []
        marked = []
        results = {}
        for n, (name, (positions, letter_state)) in enumerate(trails.items()):
            await _pause(n)
            failures = []
            for at in positions:
                last = await marks.of(name, at)
                failures += failures_among(last)
                marked.append((at, last))
            if name not in leader.groups:
                continue
            expires_ms = batch.expires(event.start) if len(positions) == 1 else None
            outcome = reader.outcome(name, positions[-1], key, expires_ms, last)
            if (
                name in infos and infos[name].mode == KAFKA_MODE
            ):  # It has only its committed offset.
                is_done = leader.groups[name].cursor.is_settled(position)
                outcome = m.GroupOutcome(name, "acked" if is_done else "waiting")
                outcome = with_status(outcome, "unknown" if is_done else "waiting")
            if (
                outcome.status == "succeeded"
                and (noted := deciding_mark(last))
                and noted.has_result
            ):
                results[len(told)] = noted
            is_paused = name in infos and bool(infos[name].paused_ms)
            outcome = replace(outcome, letter_state=letter_state, paused=is_paused)
            told.append((outcome, failures[-FAILURES_KEPT:]))
        return await _with_attempts(leader, await _explained(leader, told), trails, marked), results

    def _open_groups(self, leader: Partition) -> dict[str, GroupInfo]:
        """Return the topic's groups. Only an open one knows the rates of a former leader's keys."""
        broker = self._broker
        groups = [in_force(info, broker.all_groups) for info in broker.groups(leader.id.topic)]
        for info in groups:
            is_closed = info.group in leader.groups and not leader.deliveries.opened_group(
                info.group
            )
            if is_closed and controls_of(info).key_rate:
                self._consumers.open_group(leader, info.group, info.mode)
        return {info.group: info for info in groups}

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

    async def is_copied(self, leader: Partition, group: str, position: int) -> bool:
        """Tell whether a job is a dead letter that goes on as a copy, as all did before 0.13.0."""
        if position >= leader.outcomes.copied_end:
            return False
        _, [page] = await leader.events.at_positions([(position, position + 1)], 0, skip_lost=True)
        trail = await self._trail(leader, group, position, page.batch.key(0), MarkReader(leader, 1))
        return len(trail.positions) > 1

    async def _trail(
        self, leader: Partition, group: str, position: int, key: bytes | None, marks: MarkReader
    ) -> _Trail:
        positions = [position]
        while True:
            own = await marks.of(group, position)
            if group not in leader.groups or settled_state(leader, group, position, own) != "dead":
                return _Trail(positions, None)
            letter = await self.letter(
                leader.id.topic, letter_of(leader, group, position, own), key
            )
            if len(positions) > _RETRIED_LETTERS_MAX or not letter.retry_id:
                return _Trail(positions, letter.state)
            retried = await leader.read(leader.find, letter.retry_id)
            if (firing := await _firing(leader, retried)) is None:
                return _Trail(positions, letter.state)
            positions.append(position := firing.position)

    async def letter(self, source: str, name: bytes, key: bytes | None) -> LetterFound:
        """Look up a dead letter of the topic `source`."""
        with suppress(ChronosError):  # The story can be told without the dead-letter topic.
            topic = self._broker.topic(source + SUFFIX)
            index = partition_for(key, name, topic.partitions)
            return await self._broker.router.call(FindLetter(topic.name, index, name))
        return LetterFound(None)

    async def list_events(
        self, leader: Partition, request: m.ListGroupEvents | m.ListJobs
    ) -> m.GroupEventsPage:
        """Return a page of a group's events that have the requested states or statuses."""
        group = request.group
        empty = memoryview(b"")
        info = await self._broker.lookup(partial(self._broker.group, request.topic, group))
        info = in_force(info, self._broker.all_groups)
        positions = _candidates(leader, request)
        if not positions:
            return m.GroupEventsPage(NO_REQUEST, empty, empty, empty, empty, [], None)
        wanted = _positions(positions[: request.limit])
        holders = Holders(self._consumers, leader)
        due, pages = await leader.events.at_positions(list(wanted), FRAME_BYTES, skip_lost=True)
        holders.add_all(group, wanted)
        await holders.inquire()
        reader = OutcomeReader(leader, holders, self._running, self._clock.instant())
        events = [(page, i) for page in pages for i in range(page.batch.count)]
        rows = []
        told = []
        columns = array("q")
        marks = MarkReader(leader)
        for n, (page, i) in enumerate(events):
            await _pause(n, _STEP_ROWS)
            if "failed" in _wanted(request) and await self.is_copied(leader, group, positions[n]):
                continue
            own = await marks.of(group, positions[n])
            if group not in leader.groups:
                break
            outcome = reader.outcome(
                group, positions[n], page.batch.key(i), page.batch.expires(i), own
            )
            word = outcome.status if isinstance(request, m.ListJobs) else outcome.state
            if word in _wanted(request) and leader.may_show(due.offsets.item(n)):
                rows.append(as_published(page.batch, i)[1]._replace(due_ms=due.due_ms.item(n)))
                told.append(
                    (replace(outcome, paused=bool(info.paused_ms)), failures_among(own)[-1:])
                )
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


async def _pause(done: int, step: int = _STEP_GROUPS) -> None:
    if done and done % step == 0:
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
    failure, _ = split_failure_info(stored.batch.meta(row))
    attempts = min(max(failure.attempts, 0), ATTEMPTS_MAX) if failure else 0
    marks = await MarkReader(leader).of(REDRIVE_GROUP, firing.position)
    if (group := leader.groups.get(REDRIVE_GROUP)) is None:
        return LetterFound(
            "listed", place=(leader.id.partition, firing.position), attempts=attempts
        )
    state = settled_state(leader, REDRIVE_GROUP, firing.position, marks)
    place = (
        leader.id.partition,
        firing.position,
        leader.times.to_clock(stored.published_at(row)),
    )
    name = retry_id(request.letter_id, place, group.since_ms)
    return LetterFound(_LETTER_STATES.get(state, "redriven"), name, place[:2], attempts)


def encode_event(partition: Partition, found: Found, event: Slice) -> m.GetReply:
    """Build the response to an event lookup: the event, its state and its current due time."""
    batch = event.stored.batch.select([event.start])
    if found.moved_ms is not None and found.moved_ms != batch.due[0]:
        batch = batch.with_due(found.moved_ms.to_bytes(8, "little", signed=True))
    published_ms = partition.times.to_clock(event.stored.published_at(event.start))
    return m.GetReply(
        NO_REQUEST, found.state.value, found.offset, published_ms, batch.blob, found.is_old
    )


async def ids_at(leader: Partition, offset: int) -> tuple[bytes, ...]:
    """Return the id of the event at an offset, and the original one if it retries a dead letter."""
    return ids_of(await leader.events.one(offset)) if await readable(leader, [offset]) else ()


async def _explained(
    leader: Partition, told: Collection[tuple[m.GroupOutcome, list[Mark]]]
) -> list[m.GroupOutcome]:
    """Add to each outcome the failures whose marks come with it."""
    failures = await read_failures(leader, (mark for _, marks in told for mark in marks))
    return [
        replace(outcome, failures=[failures[mark] for mark in marks if mark in failures])
        for outcome, marks in told
    ]


def _with_result(outcome: m.GroupOutcome, text: str | None, room: int) -> m.GroupOutcome:
    """Add a result, or only its size if that exceeds `room`. No success is shown without it (I45)."""
    if text is None:
        return with_status(outcome, "unknown")
    nbytes = len(text.encode())
    return replace(outcome, result_json=text if nbytes <= room else None, result_bytes=nbytes)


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


def _wanted(request: m.ListGroupEvents | m.ListJobs) -> Sequence[str]:
    if isinstance(request, m.ListJobs):
        return request.statuses
    return (request.state,) if request.state else ("running", "retrying")


def _candidates(leader: Partition, request: m.ListGroupEvents | m.ListJobs) -> list[int]:
    """Return the positions that a page may list, followed by the first one of the next page."""
    group = request.group
    start = max(request.position, leader.first_position)
    limit = request.limit + 1
    wanted = _wanted(request)
    end = leader.end_position
    if group not in leader.groups:
        return []
    visible = leader.events.visible
    failed = (at for at in leader.outcomes.failed.following(group, wanted, start) if at in visible)
    runs = list(_positions(list(islice(failed, limit))))
    if "retrying" in wanted:
        runs += _positions(next_retries(leader, group, start, limit)["position"].tolist())
    queue = leader.deliveries.queue(group)
    if queue is not None and not set(wanted) <= set(FAILURES):
        # Any lease may belong on either list, because a retry can wait in a member's buffer.
        runs += (piece[:2] for piece in queue.next_leases(start, limit))
    if "running" in wanted and isinstance(request, m.ListJobs):
        for own in leader.outcomes.early.get(group, {}).values():
            runs += own.overlaps(start, end)[:limit]
    positions = (at for run in RunSet(runs).overlaps(0, end) for at in range(*run))
    return list(islice((at for at in positions if at in visible), limit))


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
