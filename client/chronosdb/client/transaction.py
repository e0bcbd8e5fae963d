"""Transactions: effects that are collected in a block and committed together at its end."""

import logging
from array import array
from collections.abc import Awaitable, Callable, Iterable
from types import TracebackType
from typing import Final, NamedTuple, TypeAlias

from chronosdb.client.publishing.columns import check_events
from chronosdb.client.publishing.hooks import deferred
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.publishing.new_event import new_event
from chronosdb.client.runtime.seams import Seams
from chronosdb.common.arguments import check_count, check_name, due_time
from chronosdb.common.json_payload import NO_JSON, payload_of, result_json
from chronosdb.common.reuse import JobSend, Reuse, check_reuse
from chronosdb.wire import Row, encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW, RELATIVE
from chronosdb.wire.choices import IfPending, Until
from chronosdb.wire.effects import Terms, Verb, check_transaction_size, packed
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import (
    Data,
    Duration,
    Event,
    Key,
    MessageId,
    Meta,
    Time,
    check_key,
    check_message_id,
)
from chronosdb.wire.limits import MAX_TIME_MS
from chronosdb.wire.meta import encode_meta
from chronosdb.wire.text import text_id

#: It has no NullHandler, so that its warnings reach stderr even if logging is not configured.
_log: Final = logging.getLogger("chronosdb.transaction")

#: An upper bound on the bytes that an effect takes in a batch besides its id, key, headers and
#: payload.
_ROW_BYTES: Final = 32


class _Effect(NamedTuple):
    verb: Verb
    row: Row
    #: When a replace or a keep was called, or else 0.
    called_ms: int = 0
    #: The token of a typed task's send, or empty.
    send: bytes = b""


class EffectList:
    """The collected effects of one transaction, by topic."""

    def __init__(self, *, takes_result: bool = False) -> None:
        self._takes_result = takes_result
        self.result_json = ""
        self.by_topic: dict[str, list[_Effect]] = {}
        #: The topics to which the transaction publishes under an id that the application chose.
        self.with_ids: set[str] = set()
        #: Those of them in which a publish that would store nothing fails the transaction.
        self.strict: set[str] = set()
        self.count = self.nbytes = 0
        self.ended = False
        #: Whether these were dropped for certain, because another call has committed their id.
        self.is_repeat = False

    def add(self, topic: str, verb: Verb, row: Row, called_ms: int = 0, send: bytes = b"") -> None:
        """Add an effect, or raise InvalidArgument if the transaction would exceed a limit."""
        if self.ended:
            raise RuntimeError("the transaction has ended: add effects inside its `with` block")
        topics = len(self.by_topic) + (check_name("topic", topic) not in self.by_topic)
        nbytes = _ROW_BYTES + len(row.message_id) + len(row.key) + len(row.meta) + len(row.payload)
        check_transaction_size(topics, self.count + 1, self.nbytes + nbytes)
        self.count += 1
        self.nbytes += nbytes
        self.by_topic.setdefault(topic, []).append(_Effect(verb, row, called_ms, send))

    def set_result(self, text: str) -> None:
        """Replace the job's result, or raise InvalidArgument if the transaction cannot have one."""
        if self.ended:
            raise RuntimeError("the transaction has ended: set its result inside its `with` block")
        if not self._takes_result:
            raise InvalidArgument(
                "only the transaction of one event has a result: use event.transaction()"
            )
        nbytes = self.nbytes + len(text.encode()) - len(self.result_json.encode())
        check_transaction_size(len(self.by_topic), self.count, nbytes)
        self.nbytes = nbytes
        self.result_json = text

    @staticmethod
    def encode(lists: Iterable[EffectList]) -> list[m.TopicEffects]:
        """Encode the effects of one or more transactions for a single request."""
        by_topic: dict[str, list[_Effect]] = {}
        with_ids: set[str] = set()
        strict: set[str] = set()
        for one in lists:
            with_ids |= one.with_ids
            strict |= one.strict
            for topic, effects in one.by_topic.items():
                by_topic.setdefault(topic, []).extend(effects)
        encoded = []
        for topic, effects in by_topic.items():
            verbs, rows, times_ms, tokens = zip(*effects, strict=True)
            batch = memoryview(encode_batch(rows))
            called = array("q", times_ms).tobytes() if any(times_ms) else b""
            sends = [(i, token) for i, token in enumerate(tokens) if token]
            options = topic in with_ids, called, topic in strict, sends
            encoded.append(m.TopicEffects(topic, bytes(verbs), batch, *options))
        return encoded


#: Commits effects. Returns None if there was nothing to commit.
Commit: TypeAlias = Callable[[EffectList], Awaitable[m.Committed | None]]


class Transaction:
    """The effects of a transaction. Its methods only collect them: none blocks or is awaited.

    Each raises InvalidArgument for an invalid argument, or if the transaction grows too large.

    Attributes:
        committed_ts: After the block, the time of the commit in epoch ms.
        duplicate: After the block, whether an earlier request had already made the commit.
    """

    def __init__(self, seams: Seams, effects: EffectList) -> None:
        self.committed_ts: int | None = None
        self.duplicate = False
        self._now_ms = seams.now_ms
        # Not the client's generator, because the blocking client calls this in other threads.
        self._ids = IdGenerator(seams)
        self._add = effects.add
        self._set_result = effects.set_result
        self._with_ids = effects.with_ids
        self._strict = effects.strict
        self._is_repeat: Callable[[], bool] = lambda: effects.is_repeat

    def publish(
        self,
        topic: str,
        payload: Data | None = None,
        *,
        json: object = NO_JSON,
        message_id: MessageId | None = None,
        key: Key | None = None,
        meta: Meta | None = None,
        at: Time | None = None,
        after: Duration | None = None,
        expires_at: Time | None = None,
        expires_after: Duration | None = None,
        replace: bool = False,
        max_wait: Duration | None = None,
        if_pending: IfPending | None = None,
        until: Until | None = None,
    ) -> str:
        """Add a publish, and return the event's message id. See `Client.publish`.

        If it would store nothing, because an event with its id has fired or was cancelled, the
        commit raises Conflict.
        """
        event = new_event(
            payload_of(payload, json),
            message_id=message_id,
            key=key,
            meta=meta,
            at=at,
            after=after,
            expires_at=expires_at,
            expires_after=expires_after,
            now_ms=self._now_ms,
        )
        return self._publish(topic, event, check_reuse(replace, max_wait, if_pending, until))

    def publish_many(
        self,
        topic: str,
        events: Iterable[Event],
        *,
        replace: bool = False,
        max_wait: Duration | None = None,
        if_pending: IfPending | None = None,
        until: Until | JobSend | None = None,
        called_ts: int | None = None,
    ) -> list[str]:
        """Add a publish for each event, and return their message ids.

        A program that relays earlier calls, such as an outbox, passes their time as `called_ts`, in
        epoch ms. `replace` and `if_pending` then apply to the events that were pending at that
        time, and a publish that stores nothing is only logged, because its caller cannot be told.
        """
        check_events(batch := list(events))
        reuse = check_reuse(replace, max_wait, if_pending, until)
        if called_ts is not None:
            check_count("called_ts", called_ts, 0, MAX_TIME_MS)
        return [self._publish(topic, event, reuse, called_ts) for event in batch]

    def _publish(
        self, topic: str, event: Event, reuse: Reuse | None, called_ms: int | None = None
    ) -> str:
        """Add one event as a publish, replace or keep, and return its message id."""
        send = reuse.send if reuse else b""
        if reuse and reuse.verb == Verb.PUBLISH:
            reuse = None
        if reuse and event.message_id is None:
            raise reuse.missing_id()
        is_named = event.message_id is not None and not reuse
        event = deferred(topic, event)
        name = event.message_id or self._ids.take(1)[0]
        due_ms = NOW if event.schedule_ts is None else event.schedule_ts
        flags = RELATIVE if event.relative or due_ms == NOW else 0
        body = event.key or b"", encode_meta(event.meta), event.payload
        row = Row(name.encode(), due_ms, *body, flags, event.expires_ts)
        if reuse is None:
            self._add(topic, Verb.PUBLISH, row, 0, send)
        else:
            # The node adds the token, once every node can read it.
            verb, row = packed(reuse.verb, row, Terms(reuse.max_wait_ms, reuse.called_ms))
            self._add(topic, verb, row, called_ms or self._now_ms(), send)
        if is_named:
            self._with_ids.add(topic)
            if called_ms is None:
                self._strict.add(topic)
        return name

    def set_result(self, value: object) -> None:
        """Commit `value` as the result of the event's job; see `Delivery.report`."""
        self._set_result(result_json(value))

    def cancel(self, topic: str, message_id: MessageId, *, key: Key | None = None) -> None:
        """Add a cancel, which does nothing unless it finds the event pending. See `Client.cancel`."""
        self._add(topic, Verb.CANCEL, _change(message_id, key, None))

    def reschedule(
        self,
        topic: str,
        message_id: MessageId,
        *,
        at: Time | None = None,
        after: Duration | None = None,
        key: Key | None = None,
    ) -> None:
        """Add a reschedule, which does nothing unless it finds the event pending.

        See `Client.reschedule`.
        """
        due_ms, _ = due_time(at, after, self._now_ms)
        self._add(topic, Verb.RESCHEDULE, _change(message_id, key, due_ms))


class TransactionBlock:
    """An async context manager that yields a `Transaction`, and commits it unless the block raises."""

    def __init__(
        self,
        seams: Seams,
        commit: Commit,
        abort: Callable[[BaseException], Awaitable[None]] | None = None,
        *,
        takes_result: bool = False,
    ) -> None:
        self._effects = EffectList(takes_result=takes_result)
        self._transaction = Transaction(seams, self._effects)
        self._commit = commit
        self._abort = abort
        self._begun = False

    def begin(self) -> Transaction:
        """Enter the block. May be called from any thread."""
        if self._begun:
            raise RuntimeError("a transaction can be entered only once: call transaction() again")
        self._begun = True
        return self._transaction

    def close(self) -> None:
        """Refuse any further effect. May be called from any thread."""
        self._effects.ended = True

    async def __aenter__(self) -> Transaction:
        return self.begin()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        transaction = self._transaction
        self.close()
        if error is not None:
            if self._abort is not None:
                await self._abort(error)
        elif (result := await self._commit(self._effects)) is not None:
            transaction.committed_ts = result.committed_ms
            transaction.duplicate = result.duplicate


def warn_of_dropped(result: m.Committed) -> m.Committed:
    """Log a warning for each publish that a commit has dropped, and return the result."""
    for topic, name in result.dropped:
        _log.warning(
            "a transaction published %r to %r, which stores nothing, because an event with that id"
            " has fired or was cancelled within the dedup window; to arm it again, pass replace=True",
            text_id(name),
            topic,
        )
    return result


def _change(message_id: MessageId, key: Key | None, due_ms: int | None) -> Row:
    """Build the row of a cancel or a reschedule, which has no headers or payload."""
    raw_key = b"" if key is None else check_key(key)
    return Row(check_message_id(message_id), NOW if due_ms is None else due_ms, raw_key, b"", b"")
