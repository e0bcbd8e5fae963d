"""Whether another node's copy could lead at once: asked before a leadership is handed over, or given."""

from __future__ import annotations

from typing import Final

import trio

from chronosdb.node.peers.rpc import RpcEndpoint, RpcFailed
from chronosdb.node.replication.messages import BadMessage, TransferRequest, decode, encode

#: Who says nothing for so long could not.
_PATIENCE_S: Final = 0.3


async def could_lead(calls: RpcEndpoint, question: TransferRequest) -> bool:
    """What the heir says."""
    with trio.move_on_after(_PATIENCE_S):
        try:
            return decode(await calls.request(question.to, "ready", encode(question)), bool)
        except (RpcFailed, BadMessage):  # an older version does not know this question
            return True
    return False
