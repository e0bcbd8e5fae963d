"""Measures what a process holds, and judges whether that keeps growing."""

import re
import statistics
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Final

#: By how much each gauge may grow in the second half of a run: a share, or else an amount.
#: Descriptors, threads and series vary with the work in progress, and logs shrink in steps.
ALLOWED: Final = {
    "memory MiB": (0.05, 0),
    "descriptors": (0.1, 8),
    "threads": (0.1, 4),
    "disk MiB": (0.25, 0),
    "series": (0.05, 0),
}
#: A level is taken over this share of the run.
_WINDOW: Final = 0.1


def gauges_of(pid: int) -> dict[str, float]:
    """Read a process's gauges. Its own memory excludes mapped files, which the kernel can reclaim."""
    status = dict(re.findall(r"(\w+):\s+(\d+)", Path(f"/proc/{pid}/status").read_text()))
    if "RssAnon" not in status:
        raise ProcessLookupError(pid)  # It has exited, and its parent has not noticed yet.
    return {
        "memory MiB": (int(status["RssAnon"]) + int(status["VmSwap"])) / 1024,
        "descriptors": len(list(Path(f"/proc/{pid}/fd").iterdir())),
        "threads": int(status["Threads"]),
    }


@dataclass(frozen=True, slots=True)
class Trend:
    """A gauge's level at the end of each half of a run."""

    process: str
    gauge: str
    middle: float
    end: float

    @property
    def grows(self) -> bool:
        share, amount = ALLOWED[self.gauge]
        return self.end - self.middle > max(share * self.middle, amount)

    def __str__(self) -> str:
        change = f"{self.middle:7.1f} to {self.end:7.1f} {self.end / self.middle - 1:+7.1%}"
        return f"{self.process:10} {self.gauge:12} {change}{'  GROWS' * self.grows}"


def _level(gauge: str, values: list[float]) -> float:
    """Return the median. Short-lived topics add series for half of the time, so take their lower quartile."""
    return sorted(values)[len(values) // 4] if gauge == "series" else statistics.median(values)


class Samples:
    """The readings of all gauges, at even intervals."""

    def __init__(self) -> None:
        self._values: dict[tuple[str, str], list[float]] = defaultdict(list)

    def add(self, process: str, gauges: dict[str, float]) -> None:
        for gauge, value in gauges.items():
            self._values[process, gauge].append(value)

    def trends(self) -> list[Trend]:
        found = []
        for key, values in sorted(self._values.items()):
            window = max(1, round(len(values) * _WINDOW))
            halves = values[: (len(values) + 1) // 2], values
            found.append(Trend(*key, *(_level(key[1], half[-window:]) for half in halves)))
        return found
