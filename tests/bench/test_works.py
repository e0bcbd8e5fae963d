"""The comparison workloads, run against a fake system."""

from array import array
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from bench.case import Figures, Piece
from bench.lab import Lab
from bench.load import Load
from bench.peers import works
from bench.peers.contestant import Serving
from bench.publishing import Pace, Singles
from bench.receiving import Receipts
from bench.stopwatch import Spent


@dataclass
class FakeSystem:
    """A fake system: operations take 1 s, `lost` events vanish, and the rest are 2 ms late."""

    name: str = "Pretender"
    slow: bool = False
    lost: int = 0
    calls: list[str] = field(default_factory=list)
    stored: int = 0
    due_ms: int = 0

    def missing(self) -> str | None:
        return None

    @contextmanager
    def serving(self, lab: Lab, *, durable: bool) -> Iterator[Serving]:
        del lab
        self.calls.append(f"start durable={durable}")
        yield self
        self.calls.append("end")

    def publish(self, load: Load) -> Spent:
        self.calls.append(f"publish {load.count}")
        self.stored += load.count
        self.due_ms = load.due_ms or 0
        # A slow sample puts due times far ahead, so tests do not depend on machine speed.
        return Spent(wall_s=1000.0 if load.topic == "sample" else 1.0, cpu_s=0.5)

    def singles(self, callers: int, pace: Pace) -> Singles:
        del callers
        start = pace.start_ms * 1_000_000
        return Singles(array("q", [start]), array("q", [start]), array("q", [start + 3_000_000]))

    def receive(self, count: int, until_ms: int) -> Future[Receipts]:
        del until_ms
        self.calls.append("receive")
        receipts = Receipts()
        future = Future[Receipts]()
        for number in range(count - self.lost):
            receipts.due_ms.append(self.due_ms)
            receipts.received_ns.append((self.due_ms + 2) * 1_000_000)
            receipts.offsets.append(number)
        future.set_result(receipts)
        return future

    def drain(self, load: Load) -> Spent:
        self.calls.append(f"drain {load.count}")
        return Spent(wall_s=1.0, cpu_s=0.5)

    def rss_bytes(self) -> int:
        return 1_000_000 + 100 * self.stored

    def make_durable(self) -> None:
        self.calls.append("durable")

    def crash(self, load: Load) -> float:
        self.calls.append(f"crash {load.count}")
        return 0.25


@pytest.fixture
def lab(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Lab]:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(works, "SETTLE_S", 0)
    with Lab() as lab:
        yield lab


def measured(pieces: list[Piece], lab: Lab) -> Figures:
    """Run the only case of the first piece."""
    (case,) = pieces[0].cases
    return case.measure(lab)


def test_pending_reports_memory_per_event_and_restart_time(lab: Lab) -> None:
    figures = measured(works.pending_events([FakeSystem()], 0.001), lab)
    assert figures["bytes/event"] == 100
    assert figures["start after kill -9 s"] == 0.25
    assert figures["events"] == 1000


def test_lateness_reports_percentiles_and_missing_events(lab: Lab) -> None:
    figures = measured(works.lateness([FakeSystem(lost=3)], 0.01), lab)
    assert figures["p99 ms"] == 2
    assert figures["missing"] == 3
    assert figures["twice"] == 0
    assert figures["early"] == 0


def test_a_burst_ends_with_its_last_receipt(lab: Lab) -> None:
    figures = measured(works.burst([FakeSystem()], 0.001), lab)
    assert figures["last ms"] == 2
    assert figures["events/s"] == 50_000


def test_single_events_are_timed_from_send_to_ack(lab: Lab) -> None:
    assert measured(works.latency([FakeSystem()], 0.01), lab)["p50 ms"] == 3


def test_a_slow_system_is_filled_without_fsync_but_delivers_with_it(lab: Lab) -> None:
    slow = FakeSystem(slow=True)
    measured(works.burst([slow], 0.1), lab)
    assert slow.calls == [
        "start durable=False",
        "publish 5000",
        "publish 1000",
        "durable",
        "receive",
        "end",
    ]


def test_publishing_is_always_measured_with_fsync(lab: Lab) -> None:
    slow = FakeSystem(slow=True)
    pieces = works.publish([slow], 1.0)
    assert [piece.name for piece in pieces] == [f"publish {batch}" for batch in works.BATCHES]
    figures = measured(pieces, lab)
    assert slow.calls[0] == "start durable=True"
    assert slow.calls[1] == f"publish {figures['events/s']:.0f}"


def test_slow_systems_are_skipped_at_high_rates() -> None:
    low, high = works.lateness([FakeSystem(), FakeSystem("Slow", slow=True)], 1.0)
    assert [case.name for case in low.cases] == ["Pretender", "Slow"]
    assert [case.name for case in high.cases] == ["Pretender"]


def test_a_scattered_drain_counts_only_the_events_that_arrived(lab):
    figures = measured(works.scattered([FakeSystem(lost=200)], 0.001), lab)
    assert figures["events/s"] == 500_000
    assert figures["missing"] == 200
