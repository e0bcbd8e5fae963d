"""Large data directories that are filled once and shared by many runs.

The events of a dataset are due in *windows* that begin an hour apart. Event n belongs to window n %
windows, so the events of each window are spread over the whole log. A run starts a node with its
wall clock just before or after a window, and never waits for hours or fills the directory again.
Between runs the dataset's clock stands still; it never goes back.
"""

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import msgspec

from bench import page_cache
from bench.filling import fill
from bench.lab import Lab
from bench.load import HOUR_MS, Load, now_ms
from bench.memory import Memory, watching_peaks
from bench.node_process import NodeProcess
from bench.receiving import until_fired

TOPIC: Final = "bench"

#: 20,000 events a second for 20 s.
WINDOW_EVENTS: Final = 400_000
WINDOW_MS: Final = 20_000
#: Ten million events are still pending after `drain` has fired three windows and `lateness` three more.
SPARE_WINDOWS: Final = 6
LARGE: Final = 10_000_000 + SPARE_WINDOWS * WINDOW_EVENTS

#: Time for the clients to connect between the node's start and the first due time.
_CONNECT_MS: Final = 2000
#: Longer than an indexer waits after the last publish.
_INDEX_POLL_S: Final = 0.7


@dataclass(frozen=True, slots=True)
class Shape:
    """The contents of a dataset. Cases with equal shapes share one directory."""

    count: int
    window_events: int = WINDOW_EVENTS
    window_ms: int = WINDOW_MS
    batch: int = 1000
    callers: int = 8

    @property
    def windows(self) -> int:
        """The number of windows."""
        return self.windows_for(self.count)

    def windows_for(self, events: int) -> int:
        """Return the number of windows that `events` fill."""
        return -(-events // self.window_events)

    def __str__(self) -> str:
        """Return the name of the dataset's directory."""
        window = f"{self.window_events}x{self.window_ms}ms"
        return f"{self.count}-events_{window}_batch-{self.batch}x{self.callers}"


@dataclass(frozen=True, slots=True)
class Window:
    """The events with these numbers are due in [start_ms, end_ms) on the dataset's clock."""

    numbers: range
    start_ms: int
    end_ms: int


@dataclass(slots=True)
class Manifest:
    """The state of a dataset between runs."""

    load: Load
    clock_ms: int
    #: The peaks of the node that stored the events.
    fill_memory: Memory
    #: Duration of a start with the files evicted.
    cold_start_s: float
    #: Windows below this index have fired or were cancelled.
    used: int = 0


@dataclass(frozen=True, slots=True)
class Dataset:
    """A filled data directory, held by one run."""

    lab: Lab
    home: Path
    manifest: Manifest

    def window(self, index: int) -> Window:
        """Return the window with this index."""
        load = self.manifest.load
        assert load.due_ms is not None, "the events of a dataset have due times"
        start_ms = load.due_ms + index * HOUR_MS
        return Window(range(index, load.count, load.windows), start_ms, start_ms + load.span_ms)

    def take_window(self) -> Window:
        """Reserve the next window whose events are all pending."""
        self.manifest.used += 1
        return self.window(self.manifest.used - 1)

    def unused_number(self) -> int:
        """Return the first of a range of event numbers that no earlier run has published."""
        return self.manifest.clock_ms << 16

    def fire(self, windows: int) -> int:
        """Make sure that the first `windows` windows have fired; return their number of events."""
        end_ms = self.window(windows - 1).end_ms
        self.manifest.used = max(self.manifest.used, windows)
        if windows and self.manifest.clock_ms < end_ms:
            self.manifest.clock_ms = end_ms
            with self.node() as node:
                self.lab.run(until_fired, node.address, TOPIC, end_ms)
        return sum(len(self.window(index).numbers) for index in range(windows))

    def skip_to(self, due_ms: int) -> None:
        """Set the clock so that the next node and its clients are ready shortly before `due_ms`."""
        self.manifest.clock_ms = due_ms - int(1500 * self.manifest.cold_start_s) - _CONNECT_MS

    @contextmanager
    def node(self, *, cold: bool = False, crash: bool = False) -> Iterator[NodeProcess]:
        """Run a node on the dataset's clock; `cold` evicts its files, `crash` kills it on exit."""
        (page_cache.evict if cold else page_cache.preload)(self.home)
        with NodeProcess(self.home, shift_ms=self.manifest.clock_ms - now_ms()) as node:
            try:
                if cold:
                    page_cache.evict(self.home)  # recovery has read the end of the log
                yield node
                if not crash:
                    node.stop()
            finally:
                self.manifest.clock_ms = now_ms() + node.shift_ms


@contextmanager
def open_dataset(lab: Lab, shape: Shape, pending_windows: int = 0) -> Iterator[Dataset]:
    """Hold the dataset of `shape`; fill it if it is missing or has too few windows pending."""
    home = lab.datasets / str(shape)
    path = home / "manifest.json"
    manifest = msgspec.json.decode(path.read_bytes(), type=Manifest) if path.exists() else None
    # A dataset has no manifest while in use, so one left by a killed benchmark is refilled.
    path.unlink(missing_ok=True)
    if manifest is None or manifest.used + pending_windows > shape.windows:
        manifest = _fill(lab, home, shape)
    try:
        yield Dataset(lab, home, manifest)
    finally:
        path.write_bytes(msgspec.json.encode(manifest))


def _fill(lab: Lab, home: Path, shape: Shape) -> Manifest:
    shutil.rmtree(home, ignore_errors=True)
    home.mkdir(parents=True)
    load = Load(TOPIC, shape.count, now_ms() + 24 * HOUR_MS, shape.window_ms)
    load = replace(load, windows=shape.windows, batch=shape.batch, callers=shape.callers)
    with NodeProcess(home) as node:
        with watching_peaks(node.pid) as peaks:
            fill(lab, node.address, load)
            _wait_for_index(home)
        node.stop()
    page_cache.evict(home)
    with NodeProcess(home) as node:
        node.stop()
    return Manifest(load, now_ms(), peaks, node.ready_s)


def _wait_for_index(home: Path) -> None:
    """Let the node index its events, as it would in the hours that the clock skips."""
    seen = None
    while (files := set(home.rglob("*.events*"))) != seen or any(home.rglob("*.events.tmp")):
        seen = files
        time.sleep(_INDEX_POLL_S)
