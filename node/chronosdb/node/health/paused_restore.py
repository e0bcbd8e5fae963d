"""Reminds operators of a restore that is still paused."""

import trio

from chronosdb.node.metadata.metadata import Metadata
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import NOTICE

_MESSAGE = (
    "this cluster was restored with --paused, so retention deletes nothing and the restored groups"
    " get no events; `chronos backup resume` ends that"
)


async def paused_restore_notices(metadata: Metadata) -> list[Problem]:
    """Return a notice while a restore is paused. Only the Raft leader gives it, so it shows once."""
    await trio.lowlevel.checkpoint()
    if metadata.view.is_restore_paused and metadata.is_leader:
        return [Problem("restore_paused", NOTICE, "", "", _MESSAGE)]
    return []
