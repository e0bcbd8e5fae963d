"""The demo's displays: live on a terminal, plain lines in a pipe, and none with --json."""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final, Protocol, Self, override

from rich.console import Console, Group
from rich.live import Live
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from chronosdb.client import Delivery
from chronosdb.client.cli.output import printable
from chronosdb.node.commands.demo.ledger import Ledger, percentile
from chronosdb.node.commands.demo.report import Report
from chronosdb.node.commands.demo.sources import Twist

#: Progress callback: takes the number of events published since the last call.
Advance = Callable[[int], None]

_ROWS: Final = 14
_LINE_EVERY_MS: Final = 1000
#: The live screen lists a sample of the deliveries and twists, slowly enough to be read.
_DELIVERY_EVERY_MS: Final = 400
_TWIST_EVERY_MS: Final = 3000
_DETAILS_MAX: Final = 20
#: Lateness above this target is highlighted.
_LATE_MS: Final = 10


class Screen(Protocol):
    """A display of the demo's progress."""

    def say(self, text: str, *, alarm: bool = False) -> None:
        """Show a status message, highlighted if `alarm` is set."""

    def begin(self, start_ms: int) -> None:
        """Set time zero for the display: the due time of the demo's first event."""

    def publishing(self, total: int) -> AbstractContextManager[Advance]:
        """Show how many of `total` events are published."""

    def delivered(self, event: Delivery, received_ms: int) -> None:
        """Show a delivered event."""

    def twisted(self, twist: Twist) -> None:
        """Show that an event was cancelled, extended or failed."""

    def refresh(self, ledger: Ledger, now_ms: int) -> None:
        """Update the counters and the elapsed time."""


class QuietScreen(Screen):
    """A screen that displays nothing, used with --json."""

    @override
    def say(self, text: str, *, alarm: bool = False) -> None:
        pass

    @override
    def begin(self, start_ms: int) -> None:
        pass

    @contextmanager
    @override
    def publishing(self, total: int) -> Iterator[Advance]:
        assert total >= 0
        yield lambda _count: None

    @override
    def delivered(self, event: Delivery, received_ms: int) -> None:
        pass

    @override
    def twisted(self, twist: Twist) -> None:
        pass

    @override
    def refresh(self, ledger: Ledger, now_ms: int) -> None:
        pass


class _Sampler:
    """Lets through one item of each kind per interval."""

    def __init__(self, interval_ms: int) -> None:
        self._interval_ms = interval_ms
        self._next_ms: dict[str, int] = {}

    def admits(self, now_ms: int, kind: str = "") -> bool:
        if now_ms < self._next_ms.get(kind, now_ms):
            return False
        self._next_ms[kind] = now_ms + self._interval_ms
        return True


class PlainScreen(QuietScreen):
    """A screen for pipes and CI logs: one progress line per second, plus status messages."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._start_ms: int | None = None
        self._elapsed_ms = 0
        self._next_line_ms = 0
        self._late_ms: list[int] = []
        self._text = ""
        self._twists = _Sampler(5 * _TWIST_EVERY_MS)

    @override
    def say(self, text: str, *, alarm: bool = False) -> None:
        mark = "!!!" if alarm else "---"
        self._print(f"{mark} {text}")

    @override
    def begin(self, start_ms: int) -> None:
        self._start_ms = start_ms

    @override
    def delivered(self, event: Delivery, received_ms: int) -> None:
        self._late_ms.append(received_ms - event.schedule_ts)
        self._text = _shown(event)

    @override
    def twisted(self, twist: Twist) -> None:
        if self._twists.admits(self._elapsed_ms, twist.kind):
            self.say(twist.text)

    @override
    def refresh(self, ledger: Ledger, now_ms: int) -> None:
        assert self._start_ms is not None
        self._elapsed_ms = elapsed_ms = now_ms - self._start_ms
        if elapsed_ms < self._next_line_ms or not self._late_ms:
            return
        self._next_line_ms = elapsed_ms - elapsed_ms % _LINE_EVERY_MS + _LINE_EVERY_MS
        late_ms, self._late_ms = self._late_ms, []
        self._print(
            f"{len(ledger.first):>6,} of {len(ledger.expected):,} delivered, {len(late_ms):>4} now,"
            f" late p50 {percentile(late_ms, 50)} max {max(late_ms)} ms  {self._text[:60]}"
        )

    def _print(self, text: str) -> None:
        time = "" if self._start_ms is None else f"{self._elapsed_ms / 1000:+.1f} s"
        self._console.print(Text(f"{time:>9}  {text}"), soft_wrap=True)


class LiveScreen(Screen):
    """A terminal screen with counters, a progress bar and recent events. A context manager."""

    def __init__(self, console: Console, title: str, span_ms: int) -> None:
        self._console = console
        self._title = title
        self._span_ms = span_ms
        self._rows: deque[tuple[Text, ...]] = deque(maxlen=_ROWS)
        self._ledger = Ledger()
        self._start_ms: int | None = None
        self._elapsed_ms = 0
        self._deliveries = _Sampler(_DELIVERY_EVERY_MS)
        self._twists = _Sampler(_TWIST_EVERY_MS)
        self._publishing: Progress | None = None
        self._live = Live(console=console, get_renderable=self._draw, refresh_per_second=10)

    def __enter__(self) -> Self:
        self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()

    @override
    def say(self, text: str, *, alarm: bool = False) -> None:
        style = "bold white on red" if alarm else "bold cyan"
        self._add(self._elapsed_ms, Text(""), Text(f" {text} ", style))

    @override
    def begin(self, start_ms: int) -> None:
        self._start_ms = start_ms

    @contextmanager
    @override
    def publishing(self, total: int) -> Iterator[Advance]:
        bar = Progress(
            TextColumn("publishing"), BarColumn(), MofNCompleteColumn(), console=self._console
        )
        task = bar.add_task("", total=total)

        def advance(count: int) -> None:
            bar.advance(task, count)
            self._live.refresh()

        self._publishing = bar
        yield advance
        self._publishing = None

    @override
    def delivered(self, event: Delivery, received_ms: int) -> None:
        if not self._deliveries.admits(received_ms):
            return
        late_ms = received_ms - event.schedule_ts
        late = Text(f"{late_ms:,} ms", "green" if late_ms <= _LATE_MS else "yellow")
        assert self._start_ms is not None
        self._add(event.schedule_ts - self._start_ms, late, Text(_shown(event)))

    @override
    def twisted(self, twist: Twist) -> None:
        if self._twists.admits(self._elapsed_ms, twist.kind):
            self._add(self._elapsed_ms, Text(""), Text(twist.text, "magenta"))

    @override
    def refresh(self, ledger: Ledger, now_ms: int) -> None:
        assert self._start_ms is not None
        self._ledger = ledger
        self._elapsed_ms = now_ms - self._start_ms

    def _draw(self) -> Group:
        if self._publishing is not None:
            return Group(Text(self._title, "bold"), self._publishing)
        bar = ProgressBar(self._span_ms, min(max(self._elapsed_ms, 0), self._span_ms), width=None)
        line = Table.grid(expand=True)  # A bare ProgressBar prints no line break.
        line.add_row(bar)
        return Group(Text(self._title, "bold"), line, self._figures(), Text(), self._events())

    def _figures(self) -> Text:
        ledger = self._ledger
        waiting = len(ledger.expected) - len(ledger.first) - len(ledger.cancelled)
        text = Text.assemble(
            (f"{len(ledger.published):,}", "bold"),
            " published   ",
            (f"{waiting:,}", "bold"),
            " not due yet   ",
            (f"{len(ledger.first):,}", "bold"),
            " delivered   ",
            (f"{len(ledger.acked):,}", "bold"),
            " acked   ",
            (f"{ledger.early}", "bold red" if ledger.early else "bold"),
            " early",
        )
        if undisturbed := [arrival.late_ms for arrival in ledger.outside_the_gap()]:
            p50 = percentile(undisturbed, 50)
            p99 = percentile(undisturbed, 99)
            text.append(f"\nlate p50 {p50} p99 {p99} ms")
        if ledger.cancelled or ledger.moved or ledger.retried:
            text.append(
                f"   {len(ledger.cancelled):,} cancelled   {len(ledger.moved):,} extended"
                f"   {len(ledger.retried):,} retried"
            )
        return text

    def _events(self) -> Table:
        table = Table(box=None, pad_edge=False, header_style="dim", expand=True)
        table.add_column("due", justify="right", no_wrap=True)
        table.add_column("late", justify="right", no_wrap=True, min_width=8)
        table.add_column("event (a sample)", no_wrap=True, overflow="ellipsis", ratio=1)
        for row in self._rows:
            table.add_row(*row)
        return table

    def _add(self, elapsed_ms: int, late: Text, what: Text) -> None:
        time = "" if self._start_ms is None else f"{elapsed_ms / 1000:+.1f} s"
        self._rows.append((Text(time, "dim"), late, what))


def print_report(console: Console, report: Report) -> None:
    """Print the verdict, the lateness and the result for each guarantee."""
    style = "bold green" if report.kept else "bold red"
    console.print(Text(f"\n{report.verdict}", style), soft_wrap=True)
    if (late := report.undisturbed) is not None:
        line = f"While the node was up, events arrived {late.p50:,} ms late (p50), p99 {late.p99:,} ms."
        console.print(Text(line, "bold"), soft_wrap=True)
    console.print()
    console.print(_lateness_table(report))
    console.print()
    console.print(_guarantees_table(report))
    for detail in report.details[:_DETAILS_MAX]:
        console.print(Text(printable(detail), "red"), soft_wrap=True)
    if (unlisted := len(report.details) - _DETAILS_MAX) > 0:
        console.print(Text(f"and {unlisted:,} more", "red"))


def _lateness_table(report: Report) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("lateness (ms)")
    for name in ("events", "p50", "p99", "max"):
        table.add_column(name, justify="right")
    for row in report.lateness:
        table.add_row(row.what, *(f"{n:,}" for n in (row.events, row.p50, row.p99, row.worst)))
    return table


def _guarantees_table(report: Report) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for name in ("guarantee", "", "evidence"):
        table.add_column(name)
    for guarantee in report.promises:
        verdict = Text("kept", "green") if guarantee.kept else Text("BROKEN", "bold red")
        table.add_row(guarantee.name, verdict, guarantee.figure)
    return table


def _shown(event: Delivery) -> str:
    """Return the payload's first line with control characters escaped."""
    return printable(event.payload.decode(errors="replace").partition("\n")[0])
