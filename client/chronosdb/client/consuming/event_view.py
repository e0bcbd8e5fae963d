"""Read-only access to one event of a received batch. Fields are decoded when first read."""

from typing import Any, Protocol

import msgspec

from chronosdb.client.consuming.read_batch import ReadBatch
from chronosdb.common.json_payload import decode_json
from chronosdb.wire.event import MetaValue
from chronosdb.wire.meta import decode_meta


class Columns(Protocol):
    """A batch of events received from one partition, stored as one array per field."""

    @property
    def batch(self) -> ReadBatch:
        """The encoded batch that holds the events' ids, payloads, keys and headers."""

    @property
    def partition(self) -> int:
        """The partition that all events of this batch came from."""

    @property
    def offsets(self) -> memoryview:
        """The offset of each event in its partition, as an int64 array."""

    @property
    def published(self) -> memoryview:
        """The publish time of each event in epoch ms, as an int64 array."""


# One is created per event, so use a cheap msgspec struct without GC tracking.
class EventView[C: Columns](msgspec.Struct, eq=False, gc=False):
    """The fields common to delivered and replayed events, decoded on access."""

    _chunk: C
    _index: int

    @property
    def message_id(self) -> str:
        """The id that the event was published with."""
        return self._chunk.batch.message_ids[self._index]

    @property
    def payload(self) -> bytes:
        """The event's body."""
        return self._chunk.batch.payloads[self._index]

    @property
    def meta(self) -> dict[str, MetaValue]:
        """The event's headers. Malformed headers appear as raw bytes under "undecodable"."""
        return decode_meta(self._chunk.batch.meta(self._index))

    @property
    def key(self) -> bytes | None:
        """The routing key, or None."""
        return self._chunk.batch.key(self._index)

    @property
    def schedule_ts(self) -> int:
        """The due time in epoch ms."""
        return self._chunk.batch.due[self._index]

    @property
    def expires_ts(self) -> int | None:
        """The expiry time in epoch ms, or None if the event never expires."""
        return self._chunk.batch.expires(self._index)

    @property
    def published_ts(self) -> int:
        """The time at which the leader stored the event, in epoch ms."""
        published: int = self._chunk.published[self._index]
        return published

    @property
    def partition(self) -> int:
        """The partition that stores the event."""
        return self._chunk.partition

    @property
    def offset(self) -> int:
        """The event's index in its partition's publish order."""
        offset: int = self._chunk.offsets[self._index]
        return offset

    def json(self) -> Any:
        """Decode the payload as JSON; raise ValueError if it is not JSON."""
        return decode_json(self.payload, self.message_id)
