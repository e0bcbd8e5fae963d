"""Produce."""

import logging
from collections.abc import Iterator
from functools import partial
from typing import Final, TypeAlias

import trio

from chronosdb.common.advice import reworded
from chronosdb.node.api.base_session import Work
from chronosdb.node.api.kafka.producing import (
    FollowUp,
    OutOfSequence,
    Produced,
    Sequenced,
    StaleProducer,
)
from chronosdb.node.frontends.kafka.call import Call, Steps
from chronosdb.node.frontends.kafka.errors import KafkaError, code_of, refusal_code
from chronosdb.node.frontends.kafka.record_decoder import InvalidRecord, RecordDecoder, open_batch
from chronosdb.node.frontends.kafka.record_format import BatchHeader
from chronosdb.node.frontends.kafka.responses import Slot
from chronosdb.node.frontends.kafka.schema import ErrorCode, Request, Response
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.node.runtime.resources.gc_tuning import drop_frames
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument, NotFound
from chronosdb.wire.limits import MAX_FRAME_BYTES
from chronosdb.wire.text import printable, quoted

logger = logging.getLogger(__name__)

#: The decompressed size after which a request's remaining batches are refused.
_REQUEST_BYTES: Final = 2 * MAX_FRAME_BYTES
#: The bounds of the time that a request waits for its commits.
_TIMEOUT_MIN_S: Final = 1.0
_TIMEOUT_MAX_S: Final = 120.0
#: The pairs of producer and partition whose failed batches a connection remembers.
_UNSTORED_MAX: Final = 4096
_CONCURRENT_HOLDS: Final = 16
#: Other work gets a turn after this many decompressed bytes. A batch counts as `_BATCH_BYTES` more.
_TURN_BYTES: Final = 128 * 1024
_BATCH_BYTES: Final = 8 * 1024
_CODES: Final[dict[type[ChronosError], ErrorCode]] = {
    OutOfSequence: ErrorCode.out_of_order_sequence_number,
    StaleProducer: ErrorCode.invalid_producer_epoch,
    Conflict: ErrorCode.invalid_record,
    InvalidArgument: ErrorCode.invalid_record,
}

#: A batch's topic, its header, and its part of the response.
_Batch: TypeAlias = tuple[str, BatchHeader, Response]


def produce(call: Call, request: Request) -> Steps:
    """Queue each partition's batch. Later requests proceed while this one awaits its commits."""
    return _Production(call, request).submit(request.topic_data)


class _Production:
    """The progress of one Produce request."""

    def __init__(self, call: Call, request: Request) -> None:
        self._call = call
        self._acks: int = request.acks
        self._transactional_id: str | None = request.transactional_id
        self._timeout_s = min(max(request.timeout.total_seconds(), _TIMEOUT_MIN_S), _TIMEOUT_MAX_S)
        self._room = _REQUEST_BYTES
        self._topics: list[Response] = []
        self._error: ChronosError | None = None
        #: The number of batches whose outcome is unknown.
        self._open_batches = 0
        #: Set once all batches are submitted.
        self._slot: Slot | None = None
        #: The follow-ups of the commits that came before that.
        self._early: list[tuple[FollowUp, _Batch]] = []
        self._holds: list[tuple[FollowUp, _Batch]] = []
        self._is_answered = False

    def submit(self, topics: Request) -> Steps:
        turn_bytes = 0
        for topic in topics:
            results: list[Response] = []
            self._topics.append({"name": topic.name, "partition_responses": results})
            for one in topic.partition_data:
                result = {
                    "index": one.index,
                    "error_code": ErrorCode.request_timed_out,
                    "base_offset": -1,
                }
                results.append(result)
                room = self._room
                self._open_batches += 1
                try:
                    yield from self._submit(topic.name, one.records or b"", result)
                except ChronosError as error:
                    self._open_batches -= 1
                    self._fail(topic.name, result, error)
                turn_bytes += room - self._room + _BATCH_BYTES
                if turn_bytes > _TURN_BYTES:
                    turn_bytes = 0
                    yield trio.lowlevel.checkpoint
        if self._holds:
            yield self._send_to_coordinator
        return self._finish

    async def _send_to_coordinator(self) -> None:
        """Send the transactional batches to their coordinator. The next request must not overtake."""

        async def send(hold: tuple[FollowUp, _Batch]) -> None:
            self._record(hold[1], await _outcome_of(hold[0]))

        with trio.move_on_after(self._timeout_s):
            await run_each(self._holds, send, _CONCURRENT_HOLDS)
        self._open_batches -= len(self._holds)
        self._holds.clear()

    def _finish(self, slot: Slot) -> None:
        self._slot = slot
        if not self._open_batches:
            self._respond()
            return
        slot.expire_at(self._call.env.clock.now_s() + self._timeout_s, self._respond)
        for follow_up, batch in self._early:
            self._stored(batch, follow_up)

    def _respond(self) -> None:
        assert self._slot is not None
        self._is_answered = True
        if self._acks:
            self._slot.send({"responses": self._topics})
        elif self._error is None:
            self._slot.send(None)
        else:  # As in Kafka, a disconnect makes the client refresh its metadata.
            self._slot.abort(self._error)

    def _submit(self, topic: str, data: bytes, result: Response) -> Iterator[Work]:
        header, records = self._open(data)
        env = self._call.env
        index = result["index"]
        if env.clock.awaits_votes():
            yield env.clock.wait_for_votes
        now_ms = env.clock.cluster_ms()
        # Ids that ascend with time spare the dedup index its disk lookups.
        decoder = RecordDecoder(
            header, now_ms, b"%012x%016x" % (now_ms, env.random.getrandbits(64))
        )
        for _ in decoder.steps(records):
            yield trio.lowlevel.checkpoint
        events = decoder.events()
        self._room -= max(0, len(events) - len(records))
        session = self._call.session
        verbs = bytes(decoder.verbs)
        sequenced = self._sequenced(topic, index, header, decoder)
        has_ids = decoder.has_ids
        created_ms = header.base_timestamp
        batch = topic, header, result
        if not header.is_transactional:
            work = session.submit_produce(
                topic,
                index,
                events,
                verbs,
                sequenced,
                has_ids=has_ids,
                created_ms=created_ms,
                done=partial(self._stored, batch),
            )
            if work is not None:
                yield work
        elif self._transactional_id and sequenced is not None:
            arguments = topic, index, events, verbs, sequenced
            held = partial(
                session.produce_in_transaction,
                *arguments,
                transactional_id=self._transactional_id,
                has_ids=has_ids,
                created_ms=created_ms,
            )
            self._holds.append((held, batch))
        else:
            message = "a transactional batch needs a transactional id and a producer id"
            raise KafkaError(ErrorCode.invalid_txn_state, message)

    def _open(self, data: bytes) -> tuple[BatchHeader, bytes]:
        if self._acks not in {-1, 0, 1}:
            raise KafkaError(ErrorCode.invalid_required_acks, "acks must be 0, 1 or all")
        if self._room <= 0:
            message = f"the request exceeds {_REQUEST_BYTES} bytes when decompressed"
            raise KafkaError(ErrorCode.message_too_large, message)
        self._room -= MAX_FRAME_BYTES  # A batch that fails to open may have cost this much work.
        header, records = open_batch(data, MAX_FRAME_BYTES)
        self._room += MAX_FRAME_BYTES - len(records)
        return header, records

    def _sequenced(
        self, topic: str, index: int, header: BatchHeader, decoder: RecordDecoder
    ) -> Sequenced | None:
        """Describe a batch of an idempotent producer.

        A partition accepts any sequence number from a producer that it does not know. That must not
        let a batch overtake a first one that failed, so the connection remembers the first.
        """
        if header.producer_id < 0:
            return None
        unstored = self._call.state.first_unstored
        sequence = header.base_sequence
        if len(unstored) >= _UNSTORED_MAX:
            del unstored[next(iter(unstored))]
        first = unstored.setdefault(_stream_of(topic, index, header), sequence)
        return Sequenced(
            header.producer_id, header.producer_epoch, sequence, sequence <= first, decoder.digest()
        )

    def _stored(self, batch: _Batch, outcome: Produced) -> None:
        """Take the outcome of a batch, usually in the callback of its commit."""
        if self._is_answered:
            return
        if not callable(outcome):
            self._record(batch, outcome)
            self._open_batches -= 1
            if not self._open_batches and self._slot is not None:
                self._respond()
        elif self._slot is None:
            self._early.append((outcome, batch))
        else:
            self._slot.spawn(partial(self._follow_up, batch, outcome, self._slot.deadline_s))

    async def _follow_up(self, batch: _Batch, follow_up: FollowUp, deadline_s: float) -> None:
        with trio.move_on_at(deadline_s):
            self._stored(batch, await _outcome_of(follow_up))

    def _record(self, batch: _Batch, position: int | ChronosError | None) -> None:
        topic, header, result = batch
        if isinstance(position, ChronosError):
            self._fail(topic, result, position)
            return
        if header.producer_id >= 0:
            self._call.state.first_unstored.pop(_stream_of(topic, result["index"], header), None)
        result["error_code"] = ErrorCode.none
        # Clients add each record's index to the base, so -1 would yield plausible, wrong offsets.
        result["base_offset"] = -header.records if position is None else position

    def _fail(self, topic: str, result: Response, error: ChronosError) -> None:
        drop_frames(error)
        self._error = error
        result["error_code"] = refusal_code(error) or _CODES.get(type(error)) or code_of(error)
        result["error_message"] = message = reworded(error.message, "kafka")[:1024]
        if isinstance(error, InvalidRecord):
            result["record_errors"] = [
                {"batch_index": error.index, "batch_index_error_message": message}
            ]
        # Several clients show only the error code, so the reason also goes to the log.
        if not isinstance(error, NotFound) and self._call.state.take_log_turn():
            logger.info("refused Kafka records for topic %s: %s", quoted(topic), printable(message))


async def _outcome_of(follow_up: FollowUp) -> int | ChronosError | None:
    try:
        return await follow_up()
    except ChronosError as error:
        return error


def _stream_of(topic: str, index: int, header: BatchHeader) -> tuple[str, int, int, int]:
    return topic[:256], index, header.producer_id, header.producer_epoch
