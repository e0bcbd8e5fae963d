"""Construction of an `Event` from the arguments of `publish`."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from chronosdb.client.arguments import due_time, expiry_time
from chronosdb.wire import Event
from chronosdb.wire.event import Duration, Key, MessageId, Meta, Time


def new_event(
    payload: bytes,
    *,
    message_id: MessageId | None,
    key: Key | None,
    meta: Meta | None,
    at: Time | None,
    after: Duration | None,
    expires_at: Time | None,
    expires_after: Duration | None,
    now_ms: Callable[[], int],
) -> Event:
    """Build an `Event` from the arguments of `publish`, converting delays to absolute times.

    Raises:
        TypeError: a time is given in both forms, or a datetime is naive.
        InvalidArgument: a value exceeds its limit.
    """
    schedule_ts, relative = due_time(at, after, now_ms)
    return Event(
        payload=payload,
        schedule_ts=schedule_ts,
        message_id=message_id,
        key=key,
        meta=_copy_meta(meta) if meta else {},
        relative=relative,
        expires_ts=expiry_time(expires_at, expires_after, schedule_ts, now_ms),
    )


def _copy_meta(meta: Meta) -> Meta:
    """Copy `meta`, because the caller may modify it before it is encoded."""
    return dict(meta) if isinstance(meta, Mapping) else meta
