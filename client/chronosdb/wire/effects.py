"""Effects: publishes, replacements, cancels and reschedules, in one columnar encoding."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from chronosdb.wire.batch import BatchBuilder, EventBatch, Row, encode_batch
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import (
    MAX_TRANSACTION_BYTES,
    MAX_TRANSACTION_EFFECTS,
    MAX_TRANSACTION_TOPICS,
)


class Verb(IntEnum):
    """The action of an effect. The numbers are stored on disk and must never change."""

    PUBLISH = 0
    #: Cancel the pending event with this id, if any, and publish regardless of deduplication.
    REPLACE = 1
    CANCEL = 2
    RESCHEDULE = 3
    #: Publish regardless of deduplication, unless the id is pending. Needs feature level 4.
    KEEP = 4
    #: REPLACE, with `max_wait` in the first bytes of the payload. Needs feature level 4.
    DEBOUNCE = 5

    @property
    def label(self) -> str:
        """The `group` header of a failed effect's dead letter. No consumer group has such a name."""
        return f"({self.name.lower()})"


#: The verbs that store no event, and those that store one in the place of another.
CHANGES: Final = frozenset({Verb.CANCEL, Verb.RESCHEDULE})
REPLACEMENTS: Final = frozenset({Verb.REPLACE, Verb.DEBOUNCE})
_WAIT_BYTES: Final = 8


def with_wait(row: Row, max_wait_ms: int) -> Row:
    """Return the row of a DEBOUNCE."""
    return row._replace(payload=max_wait_ms.to_bytes(_WAIT_BYTES, "little") + row.payload)


class Effects(NamedTuple):
    """Effects on one topic, in order: one `Verb` byte and one batch row each.

    The row of a cancel has only an id and a key. That of a reschedule also has the new due time.
    """

    verbs: bytes
    batch: EventBatch

    def select(self, indices: Sequence[int]) -> Effects:
        """Return the effects at `indices`, which must be ascending."""
        if len(indices) == len(self.verbs):
            return self
        return Effects(bytes(map(self.verbs.__getitem__, indices)), self.batch.select(indices))

    def unpacked(self) -> tuple[Effects, dict[int, int]]:
        """Return the effects with each DEBOUNCE as a REPLACE, and their `max_wait` by index.

        Raises:
            InvalidArgument: a DEBOUNCE is too short to hold one.
        """
        if Verb.DEBOUNCE not in self.verbs:
            return self, {}
        batch = self.batch
        waits_ms: dict[int, int] = {}
        rows = []
        for i, verb in enumerate(self.verbs):
            payload = batch.payload(i)
            if verb == Verb.DEBOUNCE:
                if len(payload) < _WAIT_BYTES:
                    raise InvalidArgument(f"a debounce begins with {_WAIT_BYTES} bytes of max_wait")
                waits_ms[i] = int.from_bytes(payload[:_WAIT_BYTES], "little")
                payload = payload[_WAIT_BYTES:]
            body = batch.key(i) or b"", batch.meta(i), payload
            rows.append(
                Row(batch.message_id(i), batch.due[i], *body, batch.flags[i], batch.expires(i))
            )
        verbs = self.verbs.replace(bytes([Verb.DEBOUNCE]), bytes([Verb.REPLACE]))
        return Effects(verbs, EventBatch(encode_batch(rows))), waits_ms

    @classmethod
    def joined(cls, parts: Sequence[Effects]) -> Effects:
        """Concatenate one or more lists of effects."""
        if len(parts) == 1:
            return parts[0]
        builder = BatchBuilder()
        for part in parts:
            builder.add(part.batch, 0, part.batch.count)
        return cls(b"".join(part.verbs for part in parts), EventBatch(builder.build()))


def check_transaction_size(topics: int, effects: int, nbytes: int) -> None:
    """Raise InvalidArgument if a transaction exceeds one of its limits."""
    for amount, limit, unit in (
        (topics, MAX_TRANSACTION_TOPICS, "topics"),
        (effects, MAX_TRANSACTION_EFFECTS, "effects"),
        (nbytes, MAX_TRANSACTION_BYTES, "bytes"),
    ):
        if amount > limit:
            raise InvalidArgument(
                f"the transaction would have {amount:,} {unit}, but at most {limit:,} are allowed:"
                " split the work into several transactions"
            )
