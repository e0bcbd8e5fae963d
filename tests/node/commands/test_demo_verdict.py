"""The demo's audit and report must detect every kind of guarantee violation."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import cast

import numpy as np
import pytest

from chronosdb.client import Delivery, Event, PublishResult
from chronosdb.node.commands.demo.audit import Evidence, gather, read_histories
from chronosdb.node.commands.demo.ledger import Ledger, percentile
from chronosdb.node.commands.demo.report import make_report
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.due import Due
from chronosdb.wal import Draft, Log, LogOptions, OsDisk
from chronosdb.wire import EventBatch, Row, encode_batch

DUE_MS = 1000
GROUP = "g"


def published(*ids: bytes) -> Draft:
    """Build a PUBLISH record with these ids, all due at DUE_MS."""
    rows = [Row(i, DUE_MS, b"", b"", b"payload " + i) for i in ids]
    return records.publish(EventBatch(encode_batch(rows)), ts_ms=900, epoch=1)


def due(offsets: Sequence[int], due_ms: int) -> Due:
    return Due(np.full(len(offsets), due_ms, np.int64), np.array(offsets, np.int64))


def fired(*offsets: int, due_ms: int = DUE_MS, at_ms: int = DUE_MS) -> Draft:
    return records.fire(due(offsets, due_ms), at_ms, 1)


def cancelled(*offsets: int) -> Draft:
    return records.cancel(np.array(offsets, np.int64), 950, 1)


def settled(*run: int) -> list[Draft]:
    """Build records that create a group and ack positions run[0] to run[1]."""
    group = records.group(GROUP, 0, DUE_MS, 1)
    reason = records.SettleReason.ACKED
    return [group, records.settle(GROUP, reason, [(run[0], run[1])], DUE_MS, 1)]


def evidence_of(directory: Path, *drafts: Draft) -> Evidence:
    """Write the records to a log and audit it."""
    disk = OsDisk()
    log = Log.open(disk, str(directory / "log"), LogOptions(), log_id=b"i" * 16)
    log.append(drafts)
    log.sync()
    log.close()
    return gather(read_histories(disk, str(directory)), GROUP)


def test_a_good_log_has_no_violations(tmp_path: Path) -> None:
    found = evidence_of(tmp_path, published(b"a", b"b"), fired(0, 1), *settled(0, 2))
    assert found.logs == 1
    assert found.events == 2
    assert found.fired == 2
    assert found.unsettled == 0
    assert found.violations == []
    assert found.stored["b"].payload == b"payload b"


@pytest.mark.parametrize(
    ("drafts", "violation"),
    [
        ([published(b"a"), published(b"a")], "id 'a' is stored at offsets 0 and 1 (I5)"),
        ([published(b"a"), fired(0), fired(0)], "offset 0 is fired, and was not pending (I13)"),
        ([published(b"a"), fired(1)], "offset 1 is fired, and was not pending (I13)"),
        (
            [published(b"a"), cancelled(0), fired(0)],
            "offset 0 is fired, and was not pending (I13)",
        ),
        ([published(b"a"), fired(0, at_ms=999)], "offset 0 is fired 1 ms early (I3)"),
        ([published(b"a"), fired(0, due_ms=999)], "offset 0 is due at 1000, not 999 (I13)"),
    ],
)
def test_each_violation_in_a_log_is_found(
    tmp_path: Path, drafts: list[Draft], violation: str
) -> None:
    assert evidence_of(tmp_path, *drafts).violations == [violation]


def test_rescheduled_and_cancelled_events_are_not_violations(tmp_path: Path) -> None:
    moved = records.move(due([0], DUE_MS + 5), 950, 1)
    late = fired(0, due_ms=DUE_MS + 5, at_ms=DUE_MS + 5)
    found = evidence_of(tmp_path, published(b"a", b"b"), moved, cancelled(1), late)
    assert found.violations == []
    assert found.events == 2
    assert found.fired == 1


def test_log_corruption_is_a_violation(tmp_path: Path) -> None:
    drafts = (published(b"a"), published(b"b"), fired(0, 1))
    evidence_of(tmp_path / "whole", *drafts)
    [segment] = (tmp_path / "whole").glob("log/*.log")
    content = bytearray(segment.read_bytes())
    content[content.index(b"payload a")] ^= 1
    segment.write_bytes(content)
    found = gather(read_histories(OsDisk(), str(tmp_path)), GROUP)
    assert any("no valid record" in violation for violation in found.violations)


@dataclass(frozen=True)
class FakeDelivery:
    """The fields of a delivery that the ledger reads."""

    message_id: str = "a"
    payload: bytes = b"payload a"
    schedule_ts: int = DUE_MS
    lateness_ms: int = 2


def deliver(ledger: Ledger, event: FakeDelivery, received_ms: int = DUE_MS + 5) -> None:
    ledger.deliver(cast("Delivery", event), received_ms)


def good_run() -> Ledger:
    """Build the ledger of one event that was published, delivered and acked correctly."""
    ledger = Ledger({"a": Event(payload=b"payload a", message_id="a", schedule_ts=DUE_MS)})
    ledger.publish(PublishResult("a", 0, 0, duplicate=False))
    ledger.publish(PublishResult("a", 0, 0, duplicate=True))
    deliver(ledger, FakeDelivery())
    ledger.ack(["a"], DUE_MS + 6)
    return ledger


def mutants() -> Iterator[tuple[str, Callable[[Ledger], None]]]:
    """Yield each guarantee's name with a ledger change that violates it."""
    late = FakeDelivery(lateness_ms=7)
    yield "never early", lambda ledger: deliver(_without(ledger), FakeDelivery(lateness_ms=-1))
    yield "never early", lambda ledger: deliver(_without(ledger), FakeDelivery(), DUE_MS - 1)
    yield "no other bytes", lambda ledger: deliver(ledger, FakeDelivery(payload=b"other"))
    yield "no other bytes", lambda ledger: deliver(ledger, FakeDelivery(message_id="stranger"))
    yield "no other bytes", lambda ledger: deliver(ledger, FakeDelivery(schedule_ts=DUE_MS + 1))
    yield "not again after its ack", lambda ledger: deliver(ledger, late)
    yield "cancelled events never fire", lambda ledger: ledger.cancelled.add("a")
    yield "moved events fire at the new time", lambda ledger: ledger.moved.update(a=DUE_MS + 1)
    yield "failed events are retried", lambda ledger: ledger.failed.add("a")
    yield "every event delivered", lambda ledger: ledger.first.clear()
    yield (
        "a second publish stores nothing",
        lambda ledger: ledger.publish(PublishResult("a", 0, 1, duplicate=True)),
    )
    yield (
        "a second publish stores nothing",
        lambda ledger: ledger.publish(PublishResult("a", 0, 0, duplicate=False)),
    )


def _without(ledger: Ledger) -> Ledger:
    """Clear the ledger's deliveries and acks."""
    ledger.first.clear()
    ledger.acked.clear()
    return ledger


def broken(ledger: Ledger, evidence: Evidence, exit_code: int = 0) -> set[str]:
    """Return the names of the guarantees reported as violated."""
    report = make_report(ledger, evidence, exit_code)
    return {promise.name for promise in report.promises if not promise.kept}


@pytest.fixture
def whole(tmp_path: Path) -> Evidence:
    """Audit the log of a correct run."""
    return evidence_of(tmp_path, published(b"a"), fired(0), *settled(0, 1))


def test_a_correct_run_meets_every_guarantee(whole: Evidence) -> None:
    report = make_report(good_run(), whole, 0)
    assert report.kept
    assert report.details == []
    assert [(row.p50, row.worst) for row in report.lateness] == [(2, 2), (5, 5)]


@pytest.mark.parametrize(("promise", "mutate"), list(mutants()))
def test_each_violated_delivery_guarantee_is_reported(
    whole: Evidence, promise: str, mutate: Callable[[Ledger], None]
) -> None:
    ledger = good_run()
    mutate(ledger)
    assert promise in broken(ledger, whole)
    assert "BROKE" in make_report(ledger, whole, 0).verdict


def test_each_violated_storage_guarantee_is_reported(whole: Evidence) -> None:
    other = {"a": replace(whole.stored["a"], payload=b"other")}
    assert broken(good_run(), replace(whole, stored=other)) == {"in the log, every byte"}
    assert broken(good_run(), replace(whole, stored={})) >= {"in the log, every byte"}
    assert broken(good_run(), replace(whole, events=2)) == {"in the log once"}
    assert broken(good_run(), replace(whole, fired=0)) == {"fired in the log once"}
    assert broken(good_run(), replace(whole, unsettled=1)) == {"acks in the log"}
    assert broken(good_run(), replace(whole, violations=["x"])) == {"logs whole and in order"}
    assert broken(good_run(), whole, exit_code=1) == {"clean stop on SIGTERM"}


def test_a_second_delivery_before_the_ack_is_allowed(whole: Evidence) -> None:
    ledger = good_run()
    deliver(ledger, FakeDelivery(lateness_ms=6))
    assert ledger.again == 1
    assert broken(ledger, whole) == set()


def test_only_deliveries_delayed_by_the_outage_are_excluded() -> None:
    ledger = Ledger()
    deliver(ledger, FakeDelivery("before", schedule_ts=1500), 1501)
    ledger.killed_ms = 2000
    ledger.serving_ms = 3000
    for due_ms, received_ms in ((1990, 3050), (2500, 3050), (3060, 3061)):
        deliver(ledger, FakeDelivery(f"due at {due_ms}", schedule_ts=due_ms), received_ms)
    assert ledger.back_ms == 3050
    assert [arrival.due_ms for arrival in ledger.outside_the_gap()] == [1500, 3060]


@pytest.mark.parametrize(("percent", "value"), [(50, 2), (51, 3), (75, 3), (99, 4), (100, 4)])
def test_percentiles_use_the_nearest_rank(percent: float, value: int) -> None:
    assert percentile([4, 1, 3, 2], percent) == value
