"""Fetch, ListOffsets and OffsetForLeaderEpoch. A Kafka offset is a position in fire order."""

from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Final
from uuid import UUID

import trio

from chronosdb.node.api.kafka.fired_log import FiredEvents, FiredLog, PositionRange
from chronosdb.node.frontends.kafka.call import Call
from chronosdb.node.frontends.kafka.errors import KafkaError, code_of
from chronosdb.node.frontends.kafka.metadata import topic_uuid
from chronosdb.node.frontends.kafka.record_encoder import RecordEncoder
from chronosdb.node.frontends.kafka.schema import ErrorCode, Request, Response
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.resources.budget import Share
from chronosdb.wire.errors import ChronosError

#: Limits on what a client may ask for: one response, one read of a partition, and a long poll.
_RESPONSE_BYTES: Final = 16 * 1024 * 1024
_READ_BYTES: Final = 4 * 1024 * 1024
_WAIT_MAX_S: Final = 60.0
#: One response, while the node's output budget is tight.
_TIGHT_BYTES: Final = 64 * 1024
_TOPIC_IDS_SINCE: Final = 13
_LATEST = -1
_EARLIEST = -2
_MAX_TIMESTAMP = -3
_EARLIEST_LOCAL = -4
_LATEST_TIERED = -5


@dataclass(slots=True)
class _Cursor:
    """The progress of a fetch in one partition."""

    topic: str | None
    topic_id: UUID | None
    wanted: Request
    position: int
    room: int
    log: FiredLog | None = None
    batches: list[bytes] = field(default_factory=list)
    #: The number of records in `batches`.
    count: int = 0
    #: A batch without records, which moves the consumer past hidden events if no others follow.
    gap: bytes = b""
    error: ErrorCode | None = None

    def has_changed(self) -> bool:
        return self.log is None or self.log.has_changed(self.position)

    def result(self) -> Response:
        index = self.wanted.partition
        if self.log is None or self.error is not None:
            return {"partition_index": index, "error_code": self.error, "high_watermark": -1}
        start, end, _ = self.log.positions
        records = b"".join(self.batches)
        self.log.count_fetched(self.count, len(records))
        return {
            "partition_index": index,
            "high_watermark": end,
            "last_stable_offset": end,
            "log_start_offset": start,
            "records": records or self.gap,
        }


async def fetch(call: Call, request: Request) -> Response:
    """Return fired events, waiting for them if necessary. Fetch sessions are declined."""
    if getattr(request, "session_id", 0):
        raise KafkaError(ErrorCode.fetch_session_id_not_found)
    topics = [
        (
            name,
            uuid,
            [_Cursor(name, uuid, p, p.fetch_offset, p.partition_max_bytes) for p in wanted],
        )
        for name, uuid, wanted in await _resolve(call, request.topics)
    ]
    await _Poll(call, request).run([cursor for _, _, cursors in topics for cursor in cursors])
    responses = [
        {"topic": name, "topic_id": uuid, "partitions": [cursor.result() for cursor in cursors]}
        for name, uuid, cursors in topics
    ]
    return {"responses": responses}


async def _resolve(call: Call, topics: Request) -> list[tuple[str | None, UUID | None, Request]]:
    """Return the name, id and partitions of each requested topic."""
    if call.version < _TOPIC_IDS_SINCE:
        return [(topic.topic, None, topic.partitions) for topic in topics]
    state = call.state
    if any(topic.topic_id not in state.topic_names for topic in topics):
        routes = await call.session.describe_routes(None)
        state.topic_names = {topic_uuid(info): info.name for info in routes.topics}
    return [(state.topic_names.get(t.topic_id), t.topic_id, t.partitions) for t in topics]


class _Poll:
    """Fills the cursors of one Fetch request until it has enough bytes or its time is up."""

    def __init__(self, call: Call, request: Request) -> None:
        self._call = call
        self._until_s = trio.current_time() + min(request.max_wait.total_seconds(), _WAIT_MAX_S)
        self._min_bytes: int = request.min_bytes
        self._max_bytes: int = min(request.max_bytes, _RESPONSE_BYTES)
        self._nbytes = 0
        #: Whether waiting is pointless, because of an error or a size limit.
        self._is_final = False
        self._changed = Signal()
        self._output = call.session.output
        #: The batches that wait for `min_bytes`.
        self._share = Share(self._output, self._finish)

    async def run(self, cursors: list[_Cursor]) -> None:
        self._call.state.end_wait = self._finish
        try:
            await self._poll(cursors)
        finally:
            self._call.state.end_wait = None
            self._share.close()

    def _finish(self) -> None:
        self._is_final = True
        self._changed.set()

    async def _poll(self, cursors: list[_Cursor]) -> None:
        if await self._fill(cursors):
            return
        with ExitStack() as listeners:
            for cursor in cursors:
                assert cursor.log is not None
                listeners.callback(cursor.log.follow(partial(self._check, cursor)))
            while True:
                for cursor in cursors:
                    self._check(cursor)
                with trio.move_on_at(self._until_s):
                    await self._changed.wait()
                if await self._fill(cursors):
                    return

    def _check(self, cursor: _Cursor) -> None:
        if cursor.has_changed():
            self._changed.set()

    async def _fill(self, cursors: list[_Cursor]) -> bool:
        """Read once from each partition that has news; return whether to respond now."""
        for number, cursor in enumerate(filter(_Cursor.has_changed, cursors), 1):
            try:
                await self._read(cursor, await self._open(cursor))
            except ChronosError as error:
                cursor.error = code_of(error)
                self._is_final = True
            if number % 16 == 0:
                await trio.lowlevel.checkpoint()
        is_late = trio.current_time() >= self._until_s
        return self._is_final or is_late or self._nbytes >= self._min_bytes

    async def _open(self, cursor: _Cursor) -> FiredLog:
        """Check the permission, the leader and the offset. All can change during a long poll."""
        if cursor.topic is None:
            raise KafkaError(ErrorCode.unknown_topic_id)
        log = await self._call.session.open_fired(cursor.topic, cursor.wanted.partition)
        if cursor.topic_id is not None and cursor.topic_id != topic_uuid(log.topic):
            raise KafkaError(ErrorCode.unknown_topic_id)
        _, end, epoch = log.positions
        _check_epoch(cursor.wanted, epoch)
        if not log.lowest <= cursor.position <= end:
            raise KafkaError(ErrorCode.offset_out_of_range)
        cursor.log = log
        return log

    async def _read(self, cursor: _Cursor, log: FiredLog) -> None:
        if not cursor.has_changed():
            return
        if self._nbytes and self._room(cursor) <= 0:
            self._is_final = True
            return
        with await self._output.turn(urgent=True):
            await self._read_batches(cursor, log)
            self._share.resize(self._nbytes)

    def _room(self, cursor: _Cursor) -> int:
        most = min(self._max_bytes, _TIGHT_BYTES) if self._output.is_tight else self._max_bytes
        return min(cursor.room, most - self._nbytes, _READ_BYTES)

    async def _read_batches(self, cursor: _Cursor, log: FiredLog) -> None:
        room = self._room(cursor)
        events = await log.read(cursor.position, max(1, room), self._call.env.clock.now_ms())
        for number, part in enumerate(events.by_fire_time(), 1):
            if not await self._add_batch(cursor, part, room):
                return
            room = self._room(cursor)
            if number % 32 == 0:
                await trio.lowlevel.checkpoint()

    async def _add_batch(self, cursor: _Cursor, events: FiredEvents, room: int) -> bool:
        """Encode events as one batch; return whether all of them fit."""
        encoder = RecordEncoder(events, room)
        for _ in encoder.steps():
            await trio.lowlevel.checkpoint()
        batch = encoder.batch()
        if not encoder.count:
            cursor.gap = batch
        elif len(batch) <= room or not self._nbytes:  # The first record may exceed any limit.
            cursor.batches.append(batch)
            cursor.count += encoder.count
            cursor.room -= len(batch)
            self._nbytes += len(batch)
        else:
            self._is_final = True
            return False
        cursor.position += encoder.positions
        return encoder.positions == events.size


async def list_offsets(call: Call, request: Request) -> Response:
    """Return each partition's first offset, its end, or an offset found by timestamp."""

    async def find(topic: str, wanted: Request, positions: PositionRange) -> Response:
        start, end, epoch = positions
        if wanted.timestamp in {_LATEST, _EARLIEST, _EARLIEST_LOCAL}:
            return {"offset": end if wanted.timestamp == _LATEST else start, "leader_epoch": epoch}
        if wanted.timestamp == _LATEST_TIERED:  # Every record is local.
            return {}
        if wanted.timestamp < _MAX_TIMESTAMP:
            raise KafkaError(ErrorCode.unsupported_version)
        time_ms = None if wanted.timestamp == _MAX_TIMESTAMP else wanted.timestamp
        now_ms = call.env.clock.now_ms()
        found = await call.session.position_at(topic, wanted.partition_index, time_ms, now_ms)
        return {} if found is None else {"offset": found[0], "timestamp": found[1]}

    return await _each_partition(call, request, "name", "partition_index", find)


async def offset_for_leader_epoch(call: Call, request: Request) -> Response:
    """Confirm that the log was not truncated: only committed events ever have offsets."""

    async def find(_topic: str, wanted: Request, positions: PositionRange) -> Response:
        return {
            "leader_epoch": min(wanted.leader_epoch, positions.epoch),
            "end_offset": positions.end,
        }

    return await _each_partition(call, request, "topic", "partition", find)


async def _each_partition(
    call: Call,
    request: Request,
    name_field: str,
    index_field: str,
    find: Callable[[str, Request, PositionRange], Awaitable[Response]],
) -> Response:
    """Build a response with the result of `find`, or an error, for each requested partition."""
    topics = []
    for topic in request.topics:
        name = getattr(topic, name_field)
        results = []
        for wanted in topic.partitions:
            index = getattr(wanted, index_field)
            try:
                positions = await call.session.position_range(name, index)
                _check_epoch(wanted, positions.epoch)
                result = await find(name, wanted, positions)
            except ChronosError as error:
                result = {"error_code": code_of(error)}
            results.append(result | {index_field: index})
            await trio.lowlevel.checkpoint()
        topics.append({name_field: name, "partitions": results})
    return {"topics": topics}


def _check_epoch(wanted: Request, epoch: int) -> None:
    known = getattr(wanted, "current_leader_epoch", -1)
    if known > epoch:
        raise KafkaError(ErrorCode.unknown_leader_epoch)
    if 0 <= known < epoch:
        raise KafkaError(ErrorCode.fenced_leader_epoch)
