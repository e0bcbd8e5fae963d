"""Moves partition leadership away from a node whose disk is full, so that publishing continues.

The node keeps its replicas as a follower. A replica that lags leaves the in-sync replica set, and
rejoins the set once it has caught up.
"""

import logging
from collections.abc import Callable
from typing import Final

from chronosdb.node.runtime.clocks.ticks import next_tick_s, wait_until
from chronosdb.wal import Disk

logger = logging.getLogger(__name__)

_POLL_S: Final = 1.0


def full_threshold(reserve_bytes: int) -> int:
    """Return the number of free bytes at or below which a disk counts as full."""
    return reserve_bytes * 17 // 16


class DiskSpaceMonitor:
    """Watches the free disk space of one node."""

    def __init__(
        self, disk: Disk, directory: str, reserve_bytes: int, abstain: Callable[[bool], None]
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._reserve_bytes = reserve_bytes
        self._abstain = abstain
        self._is_full = False

    async def run(self) -> None:
        """Check the free space periodically, until cancelled."""
        while True:
            self._run_round()
            await wait_until(next_tick_s(_POLL_S))

    def _run_round(self) -> None:
        free = self._disk.free_bytes(self._directory)
        # Yield before the reserve is reached, since large batches fail earlier. Resume at a higher
        # threshold, so that leadership does not flap.
        enough = (
            self._reserve_bytes * 20 // 16 if self._is_full else full_threshold(self._reserve_bytes)
        )
        is_full = self._reserve_bytes > 0 and free <= enough
        if is_full == self._is_full:
            return
        self._is_full = is_full
        self._abstain(is_full)
        if is_full:
            logger.warning(
                "the disk is full (%d bytes free); moving leadership to other nodes", free
            )
        else:
            logger.info("there is disk space again: this node may lead partitions")
