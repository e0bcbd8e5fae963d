"""Whether another node's copy could lead at once: asked before a leadership is handed over, or given."""

from __future__ import annotations

from typing import Final

import trio

from chronosdb.node.peers.rpc import CallFailed, Calls
from chronosdb.node.replication.messages import BadMessage, Handover, decode, encode

#: Who says nothing for so long could not.
_PATIENCE_S: Final = 0.3


async def could_lead(calls: Calls, question: Handover) -> bool:
    """What the heir says."""
    with trio.move_on_after(_PATIENCE_S):
        try:
            return decode(await calls.ask(question.to, "ready", encode(question)), bool)
        except (CallFailed, BadMessage):  # an older version does not know this question
            return True
    return False
