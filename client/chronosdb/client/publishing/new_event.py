"""Construction of an `Event` from the arguments of `publish`."""

from collections.abc import Callable, Mapping
from typing import Final

from chronosdb.client.publishing.hooks import deferred
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.runtime.seams import Seams
from chronosdb.common.arguments import check_name, due_time, expiry_time
from chronosdb.common.json_payload import NO_JSON, payload_of
from chronosdb.wire import Event
from chronosdb.wire.event import Data, Duration, Key, MessageId, Meta, Time
from chronosdb.wire.meta import encode_meta

_SEAMS: Final = Seams()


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


def prepare_event(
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
) -> Event:
    """Check the arguments of `Client.publish` without a node, and return the event for later.

    It has an id, absolute times and the headers of publish hooks. Pass it to `publish_many`.

    Raises:
        TypeError, InvalidArgument: as `Client.publish`.
    """
    check_name("topic", topic)
    if at is None and after is None and (expires_at, expires_after) != (None, None):
        after = 0  # Otherwise the expiry could pass before the event has a due time.
    event = new_event(
        payload_of(payload, json),
        message_id=IdGenerator(_SEAMS).take(1)[0] if message_id is None else message_id,
        key=key,
        meta=meta,
        at=at,
        after=after,
        expires_at=expires_at,
        expires_after=expires_after,
        now_ms=_SEAMS.now_ms,
    )
    # Encode the headers only to validate them.
    encode_meta(event.meta)
    return deferred(topic, event)


def _copy_meta(meta: Meta) -> Meta:
    """Copy `meta`, because the caller may modify it before it is encoded."""
    return dict(meta) if isinstance(meta, Mapping) else meta
