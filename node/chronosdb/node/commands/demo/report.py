"""The demo's report, which checks client observations and partition logs against the guarantees."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from chronosdb.node.commands.demo.audit import Evidence
from chronosdb.node.commands.demo.ledger import Arrival, Ledger, percentile, same

_UNDISTURBED: Final = "while the node was up"
_ALL: Final = "all events"


@dataclass(frozen=True, slots=True)
class Guarantee:
    """A guarantee, whether it held, and the supporting measurement."""

    name: str
    kept: bool
    figure: str


@dataclass(frozen=True, slots=True)
class Lateness:
    """Lateness percentiles of a set of deliveries, in milliseconds."""

    what: str
    events: int
    p50: int
    p99: int
    worst: int


@dataclass(frozen=True, slots=True)
class Report:
    """The final results of the demo."""

    figures: dict[str, int]
    lateness: list[Lateness]
    promises: list[Guarantee]
    #: One message per violation; empty if every guarantee held.
    details: list[str]

    @property
    def kept(self) -> bool:
        """Whether every guarantee held."""
        return all(guarantee.kept for guarantee in self.promises)

    @property
    def verdict(self) -> str:
        """The result in one line."""
        total = len(self.promises)
        broken = sum(not one.kept for one in self.promises)
        held = f"{broken} of {total} guarantees BROKE" if broken else f"All {total} guarantees held"
        counts = "{published:,} events, {lost:,} lost, {early:,} early".format_map(self.figures)
        return f"{held} through kill -9: {counts}."

    @property
    def undisturbed(self) -> Lateness | None:
        """The lateness at the consumer, without the events that the outage held up."""
        return next((row for row in self.lateness if row.what == f"{_UNDISTURBED}: received"), None)


def make_report(ledger: Ledger, evidence: Evidence, exit_code: int) -> Report:
    """Build the demo's final report, which says whether each delivery guarantee held.

    The report is based on what the client saw, the partition logs and the node's exit code.
    """
    lost = [
        message_id for message_id in ledger.published if not _in_log(ledger, evidence, message_id)
    ]
    undelivered = sorted(ledger.expected.keys() - ledger.first.keys() - ledger.cancelled)
    figures = {
        "published": len(ledger.published),
        "fired": evidence.fired,
        "delivered": len(ledger.first),
        "acks_confirmed": len(ledger.acked),
        "cancelled": len(ledger.cancelled),
        "rescheduled": len(ledger.moved),
        "retried": len(ledger.retried),
        "delivered_twice": ledger.again,
        "lost": len({*lost, *undelivered}),
        "early": ledger.early,
    }
    details = [
        *evidence.violations,
        *(f"{message_id!r} was published, and is not in the log" for message_id in lost),
        *(f"{message_id!r} was never delivered" for message_id in undelivered),
    ]
    promises = [
        *_storage_guarantees(ledger, evidence, len(lost)),
        *_delivery_guarantees(ledger),
        *_change_guarantees(ledger),
        Guarantee("clean stop on SIGTERM", exit_code == 0, f"exit code {exit_code}"),
    ]
    return Report(figures, list(_lateness(ledger)), promises, details)


def _in_log(ledger: Ledger, evidence: Evidence, message_id: str) -> bool:
    stored = evidence.stored.get(message_id)
    expected = ledger.expected[message_id]
    return stored is not None and same(expected, stored.payload, stored.due_ms)


def _storage_guarantees(ledger: Ledger, evidence: Evidence, lost: int) -> Iterator[Guarantee]:
    total = len(ledger.expected)
    yield Guarantee("in the log, every byte", lost == 0, f"{total - lost:,} of {total:,}")
    yield Guarantee(
        "in the log once",
        evidence.events == len(evidence.stored) == total,
        f"{evidence.events:,} events with {len(evidence.stored):,} ids",
    )
    due = total - len(ledger.cancelled)
    yield Guarantee("fired in the log once", evidence.fired == due, f"{evidence.fired:,} firings")
    yield Guarantee("acks in the log", evidence.unsettled == 0, f"{evidence.unsettled:,} missing")
    yield Guarantee(
        "logs whole and in order",
        not evidence.violations,
        f"{evidence.logs} logs read, {len(evidence.violations)} violations",
    )


def _delivery_guarantees(ledger: Ledger) -> Iterator[Guarantee]:
    due = ledger.expected.keys() - ledger.cancelled
    delivered = len(due & ledger.first.keys())
    yield Guarantee(
        "every event delivered",
        delivered == len(due),
        f"{delivered:,} of the {len(due):,} not cancelled",
    )
    yield Guarantee("never early", ledger.early == 0, f"{ledger.early:,} early")
    yield Guarantee("no other bytes", ledger.altered == 0, f"{ledger.altered:,} altered or unknown")
    yield Guarantee(
        "not again after its ack",
        ledger.after_ack == 0,
        f"{ledger.after_ack:,}; {ledger.again:,} came twice before their ack",
    )
    yield Guarantee(
        "a second publish stores nothing",
        ledger.recognised == ledger.republished,
        f"{ledger.recognised:,} of {ledger.republished:,} answered with the first offset",
    )


def _change_guarantees(ledger: Ledger) -> Iterator[Guarantee]:
    if ledger.cancelled:
        fired = len(ledger.cancelled & ledger.first.keys())
        figure = f"{fired:,} of {len(ledger.cancelled):,} delivered"
        yield Guarantee("cancelled events never fire", fired == 0, figure)
    if ledger.moved:
        due_ms = {message_id: arrival.due_ms for message_id, arrival in ledger.first.items()}
        kept = len(ledger.moved.items() & due_ms.items())
        figure = f"{kept:,} of {len(ledger.moved):,}"
        yield Guarantee("moved events fire at the new time", kept == len(ledger.moved), figure)
    if ledger.failed:
        figure = f"{len(ledger.retried):,} of {len(ledger.failed):,}"
        yield Guarantee("failed events are retried", ledger.retried == ledger.failed, figure)


def _lateness(ledger: Ledger) -> Iterator[Lateness]:
    if ledger.killed_ms is not None:
        yield from _rows(_UNDISTURBED, ledger.outside_the_gap())
    yield from _rows(_ALL, list(ledger.first.values()))


def _rows(what: str, arrivals: Sequence[Arrival]) -> Iterator[Lateness]:
    if arrivals:
        yield _row(f"{what}: sent", [arrival.sent_late_ms for arrival in arrivals])
        yield _row(f"{what}: received", [arrival.late_ms for arrival in arrivals])


def _row(what: str, late_ms: Sequence[int]) -> Lateness:
    p50, p99 = (percentile(late_ms, percent) for percent in (50, 99))
    return Lateness(what, len(late_ms), p50, p99, max(late_ms))
