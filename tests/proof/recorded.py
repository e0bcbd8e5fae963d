"""A wrapper of the public client that records every operation in a history.

Methods match `chronosdb.client.Client`, except that times must be epoch milliseconds. The recorder
supplies the clocks, so the wrapper works in both virtual and real time.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from itertools import count
from typing import Any, Final, TypeVar

from chronosdb.client import (
    ChronosError,
    Client,
    Event,
    GroupControls,
    GroupInfo,
    GroupMove,
    PublishResult,
    StoredEvent,
    TopicInfo,
)
from chronosdb.client.results import ChangeResult
from chronosdb.wire.event import Meta
from tests.proof.error_text import text_of
from tests.proof.history import Outcome, Recorder, content_of
from tests.proof.recorded_replay import RecordedReplay
from tests.proof.recorded_subscription import RecordedSubscription

T = TypeVar("T")

#: Errors that prove no attempt had an effect. Overloaded and LeaseLost do not, because the response
#: to an earlier attempt may have been lost.
_NOTHING_DONE: Final = frozenset({"conflict", "invalid_argument", "not_found"})


def outcome_of(error: BaseException, events: int = 1) -> Outcome:
    """Classify an error as "fail" or "unknown". A rejected batch may be partly stored."""
    definite = isinstance(error, TypeError) or (
        isinstance(error, ChronosError) and error.code in _NOTHING_DONE and events == 1
    )
    return "fail" if definite else "unknown"


class Recorded:
    """A client that records its requests, responses and deliveries under the name `proc`.

    Concurrent tasks can share one instance.
    """

    def __init__(self, client: Client, recorder: Recorder, proc: str) -> None:
        self.client = client
        self.recorder = recorder
        self.proc = proc
        self._ids = count()

    # ---- topics ------------------------------------------------------------------------------

    async def create_topic(self, topic: str, partitions: int = 1, **settings: Any) -> TopicInfo:
        args = {"topic": topic, "partitions": partitions, "settings": settings}
        work = self.client.create_topic(topic, partitions, **settings)
        return await self.ask("create_topic", args, work, _nothing)

    # ---- publishing --------------------------------------------------------------------------

    async def publish(
        self,
        topic: str,
        payload: bytes,
        *,
        message_id: str | None = None,
        key: bytes | None = None,
        meta: Meta | None = None,
        at: int | None = None,
        after: float | None = None,
        expires_at: int | None = None,
    ) -> PublishResult:
        due_ms = at if after is None else self.recorder.wall_ms() + round(1000 * after)
        event = Event(
            payload=payload,
            schedule_ts=due_ms,
            message_id=message_id,
            key=key,
            meta=meta or {},
            relative=after is not None,
            expires_ts=expires_at,
        )
        [result] = await self.publish_many(topic, (event,))
        return result

    async def publish_many(
        self, topic: str, events: Iterable[Event], *, acks: str | None = None
    ) -> list[PublishResult]:
        """Publish events, first assigning ids to those without one so they can be recorded."""
        named = [event if event.message_id else self._named(event) for event in events]
        args = {"topic": topic, **_published(named)}
        work = self.client.publish_many(topic, named, acks=acks)
        # With acks="leader" an acknowledged event can be lost, so the outcome is "unknown".
        certain = acks != "leader"
        return await self.ask("publish", args, work, _stored, events=len(named), certain=certain)

    # ---- stored events -----------------------------------------------------------------------

    async def get(
        self, topic: str, message_id: str, *, key: bytes | None = None
    ) -> StoredEvent | None:
        args = _one(topic, message_id, key)
        work = self.client.get(topic, message_id, key=key)
        return await self.ask("get", args, work, _found)

    async def cancel(
        self, topic: str, message_id: str, *, key: bytes | None = None
    ) -> ChangeResult:
        args = _one(topic, message_id, key)
        work = self.client.cancel(topic, message_id, key=key)
        return await self.ask("cancel", args, work, _changed)

    async def withdraw(
        self, topic: str, message_id: str, *, key: bytes | None = None
    ) -> ChangeResult:
        """Call `cancel` with `queued=True`."""
        work = self.client.cancel(topic, message_id, key=key, queued=True)
        return await self.ask("withdraw", _one(topic, message_id, key), work, _changed)

    async def withdraw_where(self, topic: str, *, start: int, end: int) -> int:
        """Call `cancel_where` with `queued=True`."""
        work = self.client.cancel_where(topic, start=start, end=end, queued=True)
        return await self.ask("withdraw_where", _range(topic, start, end, None), work, _count)

    async def reschedule(
        self, topic: str, message_id: str, *, at: int | None = None, key: bytes | None = None
    ) -> ChangeResult:
        args = {**_one(topic, message_id, key), "due": at}
        work = self.client.reschedule(topic, message_id, at=at, key=key)
        return await self.ask("reschedule", args, work, _changed)

    async def cancel_where(
        self,
        topic: str,
        *,
        start: int | None = None,
        end: int | None = None,
        key: bytes | None = None,
        dry_run: bool = False,
    ) -> int:
        args = {**_range(topic, start, end, key), "dry_run": dry_run}
        work = self.client.cancel_where(topic, start=start, end=end, key=key, dry_run=dry_run)
        return await self.ask("cancel_where", args, work, _count)

    async def count_pending(
        self,
        topic: str,
        *,
        start: int | None = None,
        end: int | None = None,
        key: bytes | None = None,
    ) -> int:
        args = _range(topic, start, end, key)
        work = self.client.count_pending(topic, start=start, end=end, key=key)
        return await self.ask("count_pending", args, work, _count)

    async def pending(
        self,
        topic: str,
        *,
        start: int | None = None,
        end: int | None = None,
        key: bytes | None = None,
    ) -> list[StoredEvent]:
        """Return all matching pending events as a list."""

        async def listed() -> list[StoredEvent]:
            rows = self.client.pending(topic, start=start, end=end, key=key)
            return [row async for row in rows]

        return await self.ask("pending", _range(topic, start, end, key), listed(), _rows)

    # ---- consuming ---------------------------------------------------------------------------

    @asynccontextmanager
    async def consume(
        self,
        topic: str,
        *,
        group: str,
        credits: int = 256,  # noqa: A002 - matches the client API
        mode: str = "ordered",
        start: str | int = "earliest",
        member: str | None = None,
    ) -> AsyncIterator[RecordedSubscription]:
        """Subscribe, and record deliveries under the name `member` (default: `proc`)."""
        name = member or self.proc
        place = {"topic": topic, "group": group}
        joining = self.recorder.call(
            name, "join", {**place, "credits": credits, "mode": mode, "start": start}
        )
        joined = False
        try:
            async with self.client.consume(
                topic, group=group, credits=credits, mode=mode, start=start, max_runtime="1h"
            ) as inner:
                self.recorder.returned(joining, "ok")
                joined = True
                try:
                    yield RecordedSubscription(self, inner, topic, group, name)
                finally:
                    self.recorder.saw("leaving", place, name)
        except BaseException as error:
            if not joined:
                self.recorder.returned(joining, outcome_of(error), error=text_of(error))
            raise
        finally:
            if joined:
                self.recorder.saw("left", place, name)

    # ---- replay ------------------------------------------------------------------------------

    def replay(
        self,
        topic: str,
        *,
        by: str = "offset",
        start: int | None = None,
        end: int | None = None,
        partition: int | None = None,
        key: bytes | None = None,
        follow: bool = False,
        from_followers: bool = False,
    ) -> RecordedReplay:
        """Start a recorded replay. Use `RecordedReplay.resumed` to continue it later."""
        terms: dict[str, Any] = {
            "by": by,
            "start": start,
            "end": end,
            "partition": partition,
            "key": key,
            "follow": follow,
            "from_followers": from_followers,
        }
        return RecordedReplay(self, topic, terms)

    # ---- schedules ---------------------------------------------------------------------------

    async def put_schedule(self, name: str, topic: str, payload: bytes, *, every: float) -> None:
        """Call `schedules.put`. The resulting events have no publish call in the history."""
        content = content_of(None, {}, payload)
        args = {"name": name, "topic": topic, "content": content, "every_ms": round(1000 * every)}
        work = self.client.schedules.put(name, topic, payload, every=every, paused=False)
        await self.ask("put_schedule", args, work, _nothing)

    async def pause_schedule(self, name: str) -> None:
        work = self.client.schedules.pause(name)
        await self.ask("pause_schedule", {"name": name}, work, _nothing)

    # ---- groups ------------------------------------------------------------------------------

    async def group(self, topic: str, group: str) -> GroupInfo:
        args = {"topic": topic, "group": group}
        return await self.ask("group", args, self.client.group(topic, group), _cursors)

    async def reset_group(
        self, topic: str, group: str, *, to: str | int, dry_run: bool = False, force: bool = False
    ) -> list[GroupMove]:
        args = {"topic": topic, "group": group, "to": to, "dry_run": dry_run, "force": force}
        work = self.client.reset_group(topic, group, to=to, dry_run=dry_run, force=force)
        return await self.ask("reset_group", args, work, _moves)

    async def steer(self, topic: str, group: str, **change: Any) -> None:
        """Pause, resume or limit a group, and record its controls. Without a change, read them."""
        if "paused" in change:
            work = (self.client.pause_group if change["paused"] else self.client.resume_group)(
                topic, group
            )
        else:
            work = self.client.update_group(topic, group, **change)
        await self.ask("steer", {"topic": topic, "group": group, "change": change}, work, _controls)

    async def delete_group(self, topic: str, group: str) -> None:
        args = {"topic": topic, "group": group}
        await self.ask("delete_group", args, self.client.delete_group(topic, group), _nothing)

    # ---- dead letters ------------------------------------------------------------------------

    async def redrive(self, topic: str, *, ids: Sequence[str] | None = None) -> int:
        """Call `dlq.redrive`. The resulting events have no publish call in the history."""
        args = {"topic": topic, "ids": ids}
        return await self.ask("redrive", args, self.client.dlq.redrive(topic, ids=ids), _count)

    async def purge(self, topic: str, *, ids: Sequence[str] | None = None) -> int:
        args = {"topic": topic, "ids": ids}
        return await self.ask("purge", args, self.client.dlq.purge(topic, ids=ids), _count)

    async def ask(
        self,
        f: str,
        args: dict[str, Any],
        work: Awaitable[T],
        answer: Callable[[T], dict[str, Any]],
        *,
        proc: str = "",
        events: int = 1,
        certain: bool = True,
    ) -> T:
        """Await `work` and record the call. If `certain`, record `answer(result)` as well."""
        n = self.recorder.call(proc or self.proc, f, args)
        try:
            result = await work
        except BaseException as error:
            self.recorder.returned(n, outcome_of(error, events), error=text_of(error))
            raise
        if certain:
            self.recorder.returned(n, "ok", answer(result))
        else:
            self.recorder.returned(n, "unknown")
        return result

    def _named(self, event: Event) -> Event:
        return event.named(f"{self.proc}.{next(self._ids)}")


def _published(events: Sequence[Event]) -> dict[str, Any]:
    columns: dict[str, Any] = {
        "id": [event.message_id for event in events],
        "due": [event.schedule_ts for event in events],
        "content": [content_of(event.key, event.meta, event.payload) for event in events],
    }
    if any(event.key for event in events):
        columns["key"] = [_hex(event.key) for event in events]
    if any(event.relative for event in events):
        columns["relative"] = [int(event.relative) for event in events]
    if any(event.expires_ts is not None for event in events):
        columns["expires"] = [event.expires_ts for event in events]
    return columns


def _stored(results: Sequence[PublishResult]) -> dict[str, Any]:
    return {
        "partition": [result.partition for result in results],
        "offset": [result.offset for result in results],
        "duplicate": [int(result.duplicate) for result in results],
    }


def _one(topic: str, message_id: str, key: bytes | None) -> dict[str, Any]:
    return {"topic": topic, "id": message_id, "key": _hex(key)}


def _range(topic: str, start: int | None, end: int | None, key: bytes | None) -> dict[str, Any]:
    return {"topic": topic, "start": start, "end": end, "key": _hex(key)}


def _found(event: StoredEvent | None) -> dict[str, Any]:
    return {"state": None} if event is None else {"state": event.state, **_row(event)}


def _rows(events: Sequence[StoredEvent]) -> dict[str, Any]:
    rows = [_row(event) for event in events]
    names = ("partition", "offset", "id", "due", "content")
    return {name: [row[name] for row in rows] for name in names}


def _row(event: StoredEvent) -> dict[str, Any]:
    return {
        "partition": event.partition,
        "offset": event.offset,
        "id": event.message_id,
        "due": event.schedule_ts,
        "content": content_of(event.key, event.meta, event.payload),
    }


def _changed(result: ChangeResult) -> dict[str, Any]:
    return {"outcome": result.outcome}


def _count(count: int) -> dict[str, Any]:
    return {"count": count}


def _cursors(info: GroupInfo) -> dict[str, Any]:
    return {
        "partition": [part.partition for part in info.partitions],
        "low": [part.position for part in info.partitions],
        "end": [part.end for part in info.partitions],
    }


def _controls(controls: GroupControls) -> dict[str, Any]:
    names = "paused", "paused_ms", "rate", "concurrency", "key_rate", "key_concurrency"
    return {name: getattr(controls, name) for name in names}


def _moves(moves: Sequence[GroupMove]) -> dict[str, Any]:
    return {
        "partition": [move.partition for move in moves],
        "low": [move.new_position for move in moves],
    }


def _nothing(_: object) -> dict[str, Any]:
    return {}


def _hex(key: bytes | None) -> str | None:
    return None if key is None else key.hex()
