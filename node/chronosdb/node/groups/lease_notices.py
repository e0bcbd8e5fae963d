"""Tells a node's group members when it may have been replaced (guarantee I27).

A node that has lost its peers still answers pings, and cannot learn of its successor. That one
waits only briefly for the members' leases, so they must look for it.
"""

from typing import Final

import trio

from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.replication.assignment import LeaseView
from chronosdb.node.runtime.concurrency.signal import Signal

#: Each notice leads to one lookup.
_INTERVAL_S: Final = 0.5
#: The pace of the notices. The node may have lost its lease because it is overloaded.
_BATCH: Final = 50
_BATCH_S: Final = 0.05


async def notify_while_without_lease(consumers: Consumers, lease: LeaseView) -> None:
    """Have the members look up their leaders whenever the node has no lease, until cancelled."""
    changed = Signal()
    lease.watch(lambda _held: changed.set())
    while True:
        if lease.held:
            await changed.wait()
        await trio.sleep(_INTERVAL_S)
        for number, member in enumerate(consumers.all_members(), 1):
            if lease.held:
                break
            member.doubt_leaders()
            if number % _BATCH == 0:
                await trio.sleep(_BATCH_S)
