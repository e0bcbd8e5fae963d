"""Dead letters: the failure details in their headers, and how they are decoded and selected.

A user header that collides with a failure header, or starts with `original.`, is stored as
`original.<name>`, so the original headers can always be restored exactly.
"""

from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import msgspec

from chronosdb.wire.batch import EventBatch
from chronosdb.wire.causes import cause_of
from chronosdb.wire.checked_column import checked_column
from chronosdb.wire.limits import MAX_META_BYTES
from chronosdb.wire.messages import DeadLettersPage
from chronosdb.wire.tasks import task_of
from chronosdb.wire.text import text_id
from chronosdb.wire.unreadable import UNREADABLE

#: The dead letters of topic `orders` are in topic `orders.dlq`.
SUFFIX: Final = ".dlq"
#: The start of a redriven event's id, and the header that holds the id it was first published with.
REDRIVE_PREFIX: Final = "redrive-"
ORIGINAL_ID: Final = "chronos.original_id"
_ORIGINAL: Final = "original."
#: The header that holds the raw original headers if they are not a valid msgpack map.
_UNDECODABLE: Final = "undecodable"


class FailureInfo(msgspec.Struct, frozen=True):
    """The failure reason and origin of a dead letter. Each field is stored as a header.

    The exception's fields are stored only if they are known, under names that start with `chronos.`.
    """

    reason: str
    group: str
    attempts: int
    topic: str
    partition: int
    offset: int
    message_id: str
    schedule_ts: int
    error_type: str = ""
    error_place: str = ""
    traceback: str = ""


class Letter(NamedTuple):
    """A stored dead letter, which is event `row` of `batch`."""

    batch: EventBatch
    row: int
    #: Its id and place in the dead-letter topic, and when it was stored there.
    id: str
    position: int
    offset: int
    failed_ms: int
    #: None for an event that was published directly to the dead-letter topic.
    failure: FailureInfo | None
    #: The original event's encoded headers.
    meta: bytes
    #: As in its page: when the redrive group was created or last reset, or None if there is none.
    since_ms: int | None

    @property
    def group(self) -> str:
        """The group that failed, or ""."""
        return self.failure.group if self.failure else ""

    @property
    def original_id(self) -> str:
        """The id of the event that failed."""
        return self.failure.message_id if self.failure else self.id

    @property
    def cause(self) -> str:
        """The exception type and place of the failure, or ""."""
        if (failure := self.failure) is None:
            return ""
        return cause_of(failure.reason, failure.traceback, failure.error_type, failure.error_place)


@dataclass(frozen=True, slots=True)
class Selection:
    """Criteria that select dead letters. A field that is None matches everything."""

    #: The ids of letters, or of their original events.
    ids: frozenset[str] | None = None
    group: str | None = None
    reason: str | None = None
    before_ms: int | None = None
    cause: str | None = None
    task: str | None = None
    since_ms: int | None = None

    def of(self, page: DeadLettersPage) -> list[Letter]:
        """Decode the matching letters of a page. Raises ChronosError if the page is malformed."""
        if not page.batch:
            return []
        batch = EventBatch(page.batch)
        columns = (
            checked_column("positions", page.positions, batch.count),
            checked_column("offsets", page.offsets, batch.count),
            checked_column("published", page.published, batch.count),
        )
        letters = []
        for i, place in enumerate(zip(*columns, strict=True)):
            name = text_id(batch.message_id(i))
            failure, meta = split_failure_info(batch.meta(i))
            letters.append(Letter(batch, i, name, *place, failure, meta, page.since_ms))
        return list(filter(self._matches, letters))

    def _matches(self, letter: Letter) -> bool:
        return (
            (self.ids is None or letter.id in self.ids or letter.original_id in self.ids)
            and self.group in {None, letter.group}
            and self.reason in {None, letter.failure.reason if letter.failure else ""}
            and (self.before_ms is None or letter.failed_ms < self.before_ms)
            and (self.cause is None or self.cause == letter.cause)
            and (self.task is None or self.task == task_of(letter.meta))
            and (self.since_ms is None or letter.failed_ms >= self.since_ms)
        )


#: The header of each field of `FailureInfo`.
_HEADERS: Final = {
    field.name: field.name if field.required else f"chronos.{field.name}"
    for field in msgspec.structs.fields(FailureInfo)
}
_RESERVED: Final = frozenset({*_HEADERS.values(), _UNDECODABLE})
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[str, Any]).decode
_decode_failure_info = msgspec.msgpack.Decoder(FailureInfo).decode


def dead_letter_topic(topic: str) -> str:
    """Return the name of a topic's dead-letter topic. A `.dlq` name is returned unchanged."""
    return topic.removesuffix(SUFFIX) + SUFFIX


def with_failure_info(meta: bytes, failure: FailureInfo) -> bytes:
    """Add the failure details in `failure` to the encoded headers `meta`."""
    details = {
        _HEADERS[name]: value
        for name, value in msgspec.structs.asdict(failure).items()
        if value or _HEADERS[name] == name
    }
    try:
        own = {_escaped(name): value for name, value in _headers(meta).items()}
        return _encode(own | details)
    except UNREADABLE:
        return _encode({_UNDECODABLE: meta} | details)


def split_failure_info(meta: bytes) -> tuple[FailureInfo | None, bytes]:
    """Split a dead letter's headers into failure details, if any, and the original headers."""
    try:
        headers = _headers(meta)
        details = {name: headers[header] for name, header in _HEADERS.items() if header in headers}
        failure = _decode_failure_info(_encode(details))
    except UNREADABLE:
        return None, meta
    raw = headers.get(_UNDECODABLE)
    if isinstance(raw, bytes):
        return failure, raw
    own = {
        name.removeprefix(_ORIGINAL): value
        for name, value in headers.items()
        if name not in _RESERVED
    }
    return failure, _encode(own) if own else b""


def with_original_id(meta: bytes, message_id: str) -> bytes:
    """Add an event's id to its encoded headers, unless they are malformed or have no room.

    An event that was redriven before keeps its first id.
    """
    try:
        headers = _headers(meta)
        if message_id.startswith(REDRIVE_PREFIX) and ORIGINAL_ID in headers:
            return meta
        extended = _encode(headers | {ORIGINAL_ID: message_id})
    except UNREADABLE:
        return meta
    return extended if len(extended) <= MAX_META_BYTES else meta


def _headers(meta: bytes) -> dict[str, Any]:
    return _decode(meta) if meta else {}


def _escaped(name: str) -> str:
    return _ORIGINAL + name if name in _RESERVED or name.startswith(_ORIGINAL) else name
