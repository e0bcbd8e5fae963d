"""A three-stage pipeline of recorded transactions, for simulations and real processes.

Each transaction publishes to the next stage and to a ledger. It uses ids of its own and
`replace=True`, so that deduplication can hide neither a second commit nor a repeated effect.
"""

import zlib
from collections.abc import Sequence
from typing import Any, Final

from chronosdb.client import Client, Delivery, LeaseLost, Transaction
from chronosdb.client.transaction import TransactionBlock
from tests.proof.history import Recorder, content_of

STAGES: Final = ("stage-1", "stage-2", "stage-3")
#: Must have no retention, because the checker reads from it which transactions were committed.
LEDGER: Final = "ledger"
GROUP: Final = "pipeline"

_FAR_MS: Final = 4_000_000_000_000


async def start(db: Client, recorder: Recorder, name: str) -> None:
    """Feed one item into the pipeline. Safe to repeat with the same `name`."""
    await _run(db.transaction(id=name), recorder, name, "", ())


async def advance(
    block: TransactionBlock, recorder: Recorder, name: str, stage: str, events: Sequence[Delivery]
) -> None:
    """Pass events of one partition on to the next stage. `name` must be unique to this call."""
    await _run(block, recorder, name, stage, events)


async def finished(db: Client) -> list[str]:
    """Return the items that have left the last stage."""
    return [one.payload.decode() async for one in db.replay(LEDGER) if one.payload]


async def _run(
    block: TransactionBlock, recorder: Recorder, name: str, stage: str, events: Sequence[Delivery]
) -> None:
    following = (*STAGES, LEDGER)[STAGES.index(stage) + 1 if stage else 0]
    items = [event.payload for event in events] or [name.encode()]
    inputs = {
        "topic": stage,
        "group": GROUP,
        "id": [event.message_id for event in events],
        "partition": [event.partition for event in events],
        "position": [event.position for event in events],
    }
    try:
        async with block as tx:
            effects = [_publish(tx, following, f"{name}+{n}", one) for n, one in enumerate(items)]
            effects += _timer(tx, name)
            recorder.saw("transaction", {"name": name, "inputs": inputs, "effects": effects})
    except LeaseLost:
        recorder.saw("refused", {"name": name})
        raise
    recorder.saw("committed", {"name": name})


def _publish(
    tx: Transaction, topic: str, message_id: str, payload: bytes, due_ms: int | None = None
) -> dict[str, Any]:
    # For an event that is due now, these all mean the same.
    ways = {"replace": True}, {"replace": True, "max_wait": "1ms"}, {"if_pending": "keep"}
    way = ways[0 if due_ms else zlib.adler32(message_id.encode()) % len(ways)]
    tx.publish(topic, payload, message_id=message_id, at=due_ms, **way)
    content = content_of(None, {}, payload)
    return {"f": "publish", "topic": topic, "id": message_id, "due": due_ms, "content": content}


def _timer(tx: Transaction, name: str) -> list[dict[str, Any]]:
    """Set a timer in the ledger, and then cancel or reschedule it."""
    published = _publish(tx, LEDGER, name, b"", _FAR_MS)
    tx.publish(LEDGER, b"never stored", message_id=name, if_pending="keep")
    if zlib.adler32(name.encode()) % 2:
        tx.cancel(LEDGER, name)
        return [published, {"f": "cancel", "topic": LEDGER, "id": name}]
    tx.reschedule(LEDGER, name, at=_FAR_MS + 1)
    return [published, {"f": "reschedule", "topic": LEDGER, "id": name, "due": _FAR_MS + 1}]
