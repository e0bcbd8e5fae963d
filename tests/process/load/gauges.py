"""The memory and disk usage of the nodes under load."""

import os
import statistics
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import trio

from bench.host import resident_bytes
from tests.process.cluster_nodes import Cluster


@dataclass(slots=True)
class Gauges:
    """Samples of each node's resident memory, as (minutes, MiB)."""

    samples: dict[str, list[tuple[float, float]]] = field(default_factory=dict)

    async def run(self, cluster: Cluster) -> None:
        """Sample once per second until cancelled."""
        while True:
            for name, node in cluster.nodes.items():
                if node.process.running and (size := resident_bytes(node.process.pid)):
                    sample = trio.current_time() / 60, size / 2**20
                    self.samples.setdefault(name, []).append(sample)
            await trio.sleep(1)

    def memory_mib(self) -> dict[str, tuple[int, float]]:
        """Return each node's peak, and its growth per minute after the first quarter."""
        figures = {}
        for name, samples in self.samples.items():
            minutes, sizes = zip(*samples[len(samples) // 4 :], strict=True)
            growth = statistics.linear_regression(minutes, sizes).slope if len(sizes) > 1 else 0
            figures[name] = round(max(size for _, size in samples)), round(growth, 1)
        return figures


def folder_bytes(folder: Path) -> int:
    """Return the total size of a directory's files, ignoring any deleted during the scan."""
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(OSError):
                total += Path(parent, name).stat().st_size
    return total
