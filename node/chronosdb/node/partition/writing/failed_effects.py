"""Dead letters for committed effects that can no longer be applied."""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Final

from chronosdb.node.partition.stored.erased import flagged
from chronosdb.node.partition.stored.relay_records import Entry, entries_of
from chronosdb.wire import EventBatch, Row, encode_batch
from chronosdb.wire.batch import NOW, RELATIVE
from chronosdb.wire.effects import Effects, Verb
from chronosdb.wire.letters import FailureInfo, dead_letter_topic, with_failure_info
from chronosdb.wire.messages import LogName

_REASON_CHARS: Final = 400


def dead_letters(
    target: LogName,
    effects: Effects,
    reasons: Mapping[int, object],
    *,
    origin: object,
    now_ms: int,
    record_bytes: int,
) -> list[Entry]:
    """Return outbox entries that publish failed effects to their target's dead-letter topic.

    `reasons` maps the index of each failed effect to its error. The letters' ids derive from
    `origin`, which must identify `effects`. An erased effect gets no letter.
    """
    if reasons and effects.batch.has_targeted:
        erased = set(flagged(effects.batch))
        reasons = {i: reason for i, reason in reasons.items() if i not in erased}
    if not reasons:
        return []
    effects, _ = effects.unpacked()
    batch = effects.batch
    rows = []
    for i, reason in reasons.items():
        verb = Verb(effects.verbs[i])
        failure = FailureInfo(
            reason=f"a transaction's {verb.name.lower()} failed: {reason}"[:_REASON_CHARS],
            group=verb.label,
            attempts=0,
            topic=target.topic,
            partition=target.partition,
            offset=-1,
            message_id=batch.message_id(i).decode(errors="replace"),
            schedule_ts=now_ms if batch.due[i] == NOW else batch.due[i],
        )
        digest = blake2b(repr((origin, target, now_ms, i)).encode(), digest_size=16).hexdigest()
        key = batch.key(i) or b""
        meta = with_failure_info(batch.meta(i), failure)
        rows.append(Row(f"dlq-{digest}".encode(), NOW, key, meta, batch.payload(i), RELATIVE))
    letters = Effects(bytes([Verb.PUBLISH]) * len(rows), EventBatch(encode_batch(rows)))
    return list(entries_of(LogName(dead_letter_topic(target.topic), 0, 0), letters, record_bytes))
