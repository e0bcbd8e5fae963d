"""Checks whether a remote replica could serve at once if it became the leader."""

from typing import Final

import trio

from chronosdb.node.peers.rpc import RpcEndpoint, RpcFailed
from chronosdb.node.replication.messages import BadMessage, TransferRequest, decode, encode

#: A node that does not respond in time counts as not ready.
_TIMEOUT_S: Final = 0.3


async def could_lead(calls: RpcEndpoint, request: TransferRequest) -> bool:
    """Ask the proposed new leader of a partition whether it could serve immediately."""
    with trio.move_on_after(_TIMEOUT_S):
        try:
            return decode(await calls.request(request.to, "ready", encode(request)), bool)
        except RpcFailed, BadMessage:  # A leader that has no link to it must still give way.
            return True
    return False
