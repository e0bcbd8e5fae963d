"""Effects: publishes, replacements, cancels and reschedules, in one columnar encoding.

An *effect* is one change that a transaction makes. It is a `Verb` and a row of a batch. A replace or
a keep has options, such as `max_wait`. The class `Terms` holds them, and they are packed into the
first bytes of the row's payload.
"""

import struct
from collections.abc import Mapping, Sequence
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
    #: Publish regardless of deduplication, unless the id is pending.
    KEEP = 4
    #: REPLACE, with `max_wait` in the first bytes of the payload.
    DEBOUNCE = 5
    #: REPLACE and KEEP, with their `Terms` in the first bytes of the payload. They can also apply to
    #: an event that has fired, unless a handler has started it.
    REPLACE_UNSTARTED = 6
    KEEP_UNSTARTED = 7
    #: The verbs of typed tasks, with their `Terms` in the first bytes of the payload. Only a node
    #: writes them, from feature level 10 on.
    PUBLISH_JOB = 8
    REPLACE_JOB = 9
    KEEP_JOB = 10

    @property
    def label(self) -> str:
        """The `group` header of a failed effect's dead letter. No consumer group has such a name."""
        return f"({self.name.lower()})"


#: The verbs that store no event, and the verbs that store one in place of another.
CHANGES: Final = frozenset({Verb.CANCEL, Verb.RESCHEDULE})
REPLACEMENTS: Final = frozenset(
    {Verb.REPLACE, Verb.DEBOUNCE, Verb.REPLACE_UNSTARTED, Verb.REPLACE_JOB}
)
#: The value of `Terms.called_ms` for `until="started"`. It precedes every due time.
UNTIL_STARTED: Final = -(2**63)

#: The size of the token that names one send of a job.
SEND_BYTES: Final = 16

_TERMS: Final = struct.Struct("<Qq")
_JOB_VERBS: Final = {
    Verb.PUBLISH: Verb.PUBLISH_JOB,
    Verb.REPLACE: Verb.REPLACE_JOB,
    Verb.KEEP: Verb.KEEP_JOB,
}
#: For each verb whose payload begins with terms: its plain form, and the size of those terms.
_PACKED: Final[dict[int, tuple[Verb, int]]] = {
    Verb.DEBOUNCE: (Verb.REPLACE, 8),
    Verb.REPLACE_UNSTARTED: (Verb.REPLACE, _TERMS.size),
    Verb.KEEP_UNSTARTED: (Verb.KEEP, _TERMS.size),
    **{own: (plain, _TERMS.size + SEND_BYTES) for plain, own in _JOB_VERBS.items()},
}
_PLAIN_VERBS: Final = bytes(_PACKED.get(verb, (verb,))[0] for verb in range(256))


class Terms(NamedTuple):
    """The options of a REPLACE or a KEEP, or of a typed task's PUBLISH."""

    #: 0 for no limit.
    max_wait_ms: int = 0
    #: When the call was made, or 0 if that is unknown. An earlier event that was not yet due then
    #: counts as pending until a handler starts it.
    called_ms: int = 0
    #: Whether a typed task sends it. Its PUBLISH is stored if the id's job has ended without success,
    #: and its KEEP also keeps a job that waits for a retry.
    is_job: bool = False
    #: The token under which the job's offset is stored, if it is an effect of a transaction.
    send: bytes = b""

    @property
    def until_started(self) -> bool:
        """Whether the call has `until="started"`."""
        return self.called_ms == UNTIL_STARTED


def check_verbs(verbs: bytes) -> None:
    """Raise InvalidArgument if one of the bytes is not a `Verb` that a client may send."""
    if max(verbs, default=0) > (last := Verb.KEEP_UNSTARTED):
        raise InvalidArgument(f"an effect has an unknown verb; 0 to {last} are allowed")


def may_reach_fired(verbs: bytes) -> bool:
    """Tell whether some effects may apply to events that have fired."""
    return max(verbs, default=0) >= Verb.REPLACE_UNSTARTED


def packed(verb: Verb, row: Row, terms: Terms) -> tuple[Verb, Row]:
    """Return the verb and row that encode an effect together with its `terms`."""
    if terms.send:
        verb = _JOB_VERBS[verb]
    elif terms.called_ms:
        verb = Verb.KEEP_UNSTARTED if verb == Verb.KEEP else Verb.REPLACE_UNSTARTED
    elif terms.max_wait_ms:
        verb = Verb.DEBOUNCE
    else:
        return verb, row
    _, size = _PACKED[verb]
    head = _TERMS.pack(terms.max_wait_ms, terms.called_ms) + terms.send
    return verb, row._replace(payload=head[:size] + row.payload)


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

    @property
    def plain_verbs(self) -> bytes:
        """The verbs, with the plain form of each that has terms."""
        return self.verbs.translate(_PLAIN_VERBS)

    def terms(self) -> dict[int, Terms]:
        """Return the terms of the effects that have some, by index.

        Raises:
            InvalidArgument: a payload is too short to hold them.
        """
        if self.plain_verbs == self.verbs:
            return {}
        found = {}
        for i, verb in enumerate(self.verbs):
            if verb in _PACKED:
                _, size = _PACKED[verb]
                head = self.batch.payload(i)[:size]
                if len(head) < size:
                    name = Verb(verb).name.lower()
                    raise InvalidArgument(f"a {name} begins with {size} bytes of options")
                max_wait_ms, called_ms = _TERMS.unpack_from(head.ljust(_TERMS.size, b"\0"))
                send = head[_TERMS.size :]
                found[i] = Terms(max_wait_ms, called_ms, bool(send), send)
        return found

    def unpacked(self) -> tuple[Effects, dict[int, Terms]]:
        """Return the effects with plain verbs and payloads, and their `terms`."""
        terms = self.terms()
        if not terms:
            return self, terms
        rows = [self._plain_row(i) for i in range(self.batch.count)]
        return Effects(self.plain_verbs, EventBatch(encode_batch(rows))), terms

    def with_terms(self, times_ms: Sequence[int], sends: Mapping[int, bytes]) -> Effects:
        """Return a copy with the call times of replaces and keeps, and the tokens of jobs by index.

        `times_ms` is empty, or has a time per effect; 0 means unknown. An effect that already has a
        call time keeps it.
        """
        all_terms = self.terms()
        verbs = bytearray(self.plain_verbs)
        rows = []
        for i, verb in enumerate(self.plain_verbs):
            terms = all_terms.get(i, Terms())
            if times_ms and verb in {Verb.REPLACE, Verb.KEEP}:
                terms = terms._replace(called_ms=terms.called_ms or times_ms[i])
            if i in sends and verb in _JOB_VERBS:
                terms = terms._replace(is_job=True, send=sends[i])
            verbs[i], row = packed(Verb(verb), self._plain_row(i), terms)
            rows.append(row)
        return Effects(bytes(verbs), EventBatch(encode_batch(rows)))

    def _plain_row(self, i: int) -> Row:
        batch = self.batch
        _, size = _PACKED.get(self.verbs[i], (None, 0))
        body = batch.key(i) or b"", batch.meta(i), batch.payload(i)[size:]
        return Row(batch.message_id(i), batch.due[i], *body, batch.flags[i], batch.expires(i))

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
