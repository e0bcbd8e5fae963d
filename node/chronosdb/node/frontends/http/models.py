"""The JSON types that several endpoints share, and their conversion to and from stored values."""

from codecs import getincrementaldecoder
from collections.abc import Collection
from functools import cache
from typing import Annotated, Any, Final, TypeAlias

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType, field

from chronosdb.common.arguments import span_ms
from chronosdb.wire import EventBatch, limits
from chronosdb.wire import messages as m
from chronosdb.wire.epoch import check_delay
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import check_key, check_payload
from chronosdb.wire.meta import decode_meta, encode_meta
from chronosdb.wire.tasks import arguments_of, task_of
from chronosdb.wire.text import text_id
from chronosdb.wire.times import is_now, parse_time_ms

MAX_PAGE_EVENTS: Final = 1000

Name: TypeAlias = Annotated[
    str, Meta(pattern=r"^[A-Za-z0-9._-]+$", max_length=limits.MAX_NAME_CHARS)
]
MessageId: TypeAlias = Annotated[str, Meta(min_length=1, max_length=limits.MAX_MESSAGE_ID_BYTES)]
_Short: TypeAlias = Annotated[str, Meta(max_length=128)]
Time: TypeAlias = Annotated[
    m.Millis | _Short,
    Meta(description='Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now".'),
]
Duration: TypeAlias = Annotated[
    Annotated[float, Meta(ge=0)] | _Short, Meta(description='Seconds, or text such as "1h30m".')
]
Limit: TypeAlias = Annotated[int, Meta(ge=1, le=MAX_PAGE_EVENTS)]
Cursor: TypeAlias = Annotated[str, Meta(description="The `next` of the previous page.")]
MaxPayload: TypeAlias = Annotated[
    int, Meta(ge=0, le=limits.MAX_PAYLOAD_BYTES, description="Cut payloads to this many bytes.")
]
Contains: TypeAlias = Annotated[
    str,
    Meta(
        max_length=256,
        description="Text that the id, key, headers or payload must contain, in any case.",
    ),
]
Task: TypeAlias = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=limits.MAX_TASK_CHARS,
        description="The job's name: the exact value of its header `task`.",
    ),
]


class Input(Struct, forbid_unknown_fields=True):
    """Base of request bodies and queries. A misspelled field is an error."""


class Output(Struct):
    """Base of responses that contain no wire structs, and so need no conversion."""


class Binary(Input):
    """A binary header value."""

    base64: bytes


Headers: TypeAlias = dict[str, str | int | float | bool | Binary | None]


class Keyed(Input, kw_only=True):
    """An optional routing key, as text or in base64."""

    key: str | int | None = None
    key_base64: bytes | None = None

    def raw_key(self) -> bytes | None:
        """Return the validated key."""
        key = one_of(key=as_text(self.key), key_base64=self.key_base64)
        return None if key is None else check_key(key)


class NewContent(Keyed, kw_only=True):
    """The key, headers and payload of an event or schedule to store."""

    payload: str | None = None
    payload_base64: bytes | None = None
    json: msgspec.Raw = field(default_factory=msgspec.Raw)
    meta: Headers = field(default_factory=dict)

    def raw_payload(self) -> bytes:
        """Return the validated payload. JSON is compacted, but its numbers keep all digits."""
        json = compact_json("json", self.json) if self.json else None
        payload = one_of(payload=self.payload, payload_base64=self.payload_base64, json=json)
        if payload is None:
            raise InvalidArgument("give payload (text), payload_base64 or json (any JSON value)")
        return check_payload(payload)

    def raw_meta(self) -> bytes:
        """Return the encoded headers."""
        return encode_meta(
            {name: v.base64 if isinstance(v, Binary) else v for name, v in self.meta.items()}
        )


class TimeRange(Keyed, kw_only=True):
    """A filter for the pending events due in [start, end), optionally with one key."""

    start: Time | None = None
    end: Time | None = None

    def bounds(self, now_ms: int) -> tuple[int, int]:
        """Return the range in epoch ms."""
        start = time_ms("start", self.start, now_ms, bound=True)
        end = time_ms("end", self.end, now_ms, bound=True)
        return (
            limits.MIN_TIME_MS if start is None else start,
            limits.MAX_TIME_MS + 1 if end is None else end,
        )


class EventFilter(TimeRange, kw_only=True):
    """A filter for the events due in [start, end), optionally of one key and one job's name."""

    task: Task | None = None


class Content(Output, kw_only=True):
    """A stored key, headers and payload. A value that is not UTF-8 is given in base64."""

    key: str | UnsetType = UNSET
    key_base64: bytes | UnsetType = UNSET
    payload: str | UnsetType = UNSET
    payload_base64: bytes | UnsetType = UNSET
    payload_bytes: int
    meta: Headers


class BareEvent(Content):
    """The part of an `Event` that a delivery has too, which does not describe its job."""

    message_id: str
    state: str
    partition: int
    offset: int
    schedule_ts: int
    published_ts: int
    expires_ts: int | None


class Event(BareEvent, kw_only=True):
    """A stored event. `state` is "pending", "fired" or "cancelled". Times are epoch ms."""

    task: str | UnsetType = UNSET
    arguments: str | UnsetType = UNSET


class EventPage(Output):
    """A page of events. The listing is complete only when `next` is null."""

    events: list[Event]
    next: str | None


class Affected(Output):
    """The result of a bulk change. If `more` is true, repeat it with `next` as `cursor`."""

    count: int = 0
    skipped: int = 0
    more: bool = False
    next: str | None = None

    def stop_at(self, cursor: str | None) -> None:
        """Record where the change has to continue, if it is unfinished."""
        self.more = cursor is not None
        self.next = cursor


def one_of(**fields: Any) -> Any:
    """Return the only argument that is not None, if any; raise InvalidArgument for several."""
    found = None
    for value in fields.values():
        if value is not None:
            if found is not None:
                given = [name for name, one in fields.items() if one is not None]
                raise InvalidArgument(f"give only one of {' and '.join(given)}")
            found = value
    return found


def compact_json(name: str, raw: msgspec.Raw | bytes) -> str:
    """Return the JSON value of field `name` without its spaces."""
    try:
        return msgspec.json.format(bytes(raw).decode(), indent=-1)
    except UnicodeError, RecursionError:
        raise InvalidArgument(f"{name} must be UTF-8, and not too deeply nested") from None


def statuses_of(text: str | None, allowed: Collection[str]) -> list[str]:
    """Split the query parameter `status` at its commas, or raise InvalidArgument."""
    statuses = [] if text is None else list(dict.fromkeys(text.split(",")))
    if not set(statuses) <= set(allowed):
        raise InvalidArgument(f"status must be {', '.join(allowed)}, or several with commas")
    return statuses


def as_text(value: str | int | None) -> str | None:
    """Return an id or key as text. An integer stands for its digits, as in an event file."""
    return None if value is None else str(value)


def time_ms(name: str, time: Time | None, now_ms: int, *, bound: bool = False) -> int | None:
    """Convert the optional time in field `name` to epoch ms."""
    try:
        return None if time is None else parse_time_ms(time, now_ms=now_ms, bound=bound)
    except InvalidArgument as error:
        raise InvalidArgument(f"invalid {name}: {error}") from None


def due_ms(at: Time | None, after: Duration | None, now_ms: int) -> int | None:
    """Return the due time that `at` or `after` gives, or None for "immediately"."""
    one_of(at=at, after=after)
    if after is not None:
        return now_ms + check_delay(span_ms("after", after, limits.MAX_TIME_MS), "after", "use at")
    return None if is_now(at) else time_ms("at", at, now_ms)


def content_fields(
    key: bytes | None, meta: bytes, payload: bytes, max_payload: int = limits.MAX_PAYLOAD_BYTES
) -> dict[str, Any]:
    """Return the fields of a `Content`."""
    return {
        **(_text_or_binary("key", key, len(key)) if key else {}),
        **_text_or_binary("payload", payload, max_payload),
        "payload_bytes": len(payload),
        "meta": {name: header_value(value) for name, value in decode_meta(meta).items()},
    }


def event_fields(
    batch: EventBatch,
    i: int,
    max_payload: int = limits.MAX_PAYLOAD_BYTES,
    meta: bytes | None = None,
) -> dict[str, Any]:
    """Return the fields of a `BareEvent` that a batch holds. `meta` replaces the stored headers."""
    meta = batch.meta(i) if meta is None else meta
    return content_fields(batch.key(i), meta, batch.payload(i), max_payload) | {
        "message_id": text_id(batch.message_id(i)),
        "schedule_ts": batch.due[i],
        "expires_ts": batch.expires(i),
    }


def listed_fields(
    batch: EventBatch, i: int, max_payload: int, meta: bytes | None = None
) -> dict[str, Any]:
    """Do as `event_fields`, for an `Event`."""
    meta = batch.meta(i) if meta is None else meta
    return event_fields(batch, i, max_payload, meta) | job_fields(meta, batch.payload(i))


def job_fields(meta: bytes, payload: bytes) -> dict[str, Any]:
    """Return the fields `task` and `arguments`, as far as there are any."""
    if (task := task_of(meta)) is None:
        return {}
    arguments = arguments_of(payload)
    return {"task": task, "arguments": UNSET if arguments is None else arguments}


def column_fields(page: m.PendingPage | m.GroupEventsPage | m.Deliver, i: int) -> dict[str, Any]:
    """Return the fields of a `BareEvent` that a message holds beside its batch."""
    return {"offset": page.offsets.cast("q")[i], "published_ts": page.published.cast("q")[i]}


@cache
def public_fields(kind: type[Struct]) -> tuple[str, ...]:
    """Return a struct's field names, without private ones and a wire response's request number."""
    names = kind.__struct_fields__[issubclass(kind, m.Answer) :]
    return tuple(name for name in names if not name.startswith("_"))


def with_objects(value: Any) -> Any:
    """Replace wire structs, which would be encoded as arrays, with dicts."""
    if isinstance(value, Struct) and not isinstance(value, Output):
        return {name: with_objects(getattr(value, name)) for name in public_fields(type(value))}
    if isinstance(value, dict):
        return {name: with_objects(item) for name, item in value.items()}
    return list(map(with_objects, value)) if isinstance(value, list) else value


def _text_or_binary(name: str, raw: bytes, limit: int) -> dict[str, str | bytes]:
    try:
        if len(raw) <= limit:
            return {name: raw.decode()}
        # The incremental decoder drops a character that the limit splits.
        return {name: getincrementaldecoder("utf-8")().decode(raw[:limit])}
    except UnicodeDecodeError:
        return {f"{name}_base64": raw[:limit]}


def header_value(value: object) -> object:
    """Return the value of an event's header as JSON can hold it."""
    if value is None or isinstance(value, (str, int, float)):
        return value
    # Other clients may store any msgpack value.
    return Binary(value if isinstance(value, bytes) else msgspec.msgpack.encode(value))
