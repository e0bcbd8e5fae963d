"""The `chronos demo` command: choose the input, run the scenario and print the report."""

import datetime as dt
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import asdict
from pathlib import Path
from typing import Final

import click
import trio
from rich.console import Console

from chronosdb.client import connect
from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.exits import Failure
from chronosdb.client.cli.output import printable
from chronosdb.client.cli.values import Seconds
from chronosdb.client.runtime.seams import Seams
from chronosdb.node.commands.demo.audit import gather, read_histories
from chronosdb.node.commands.demo.cluster import end_on_signal, play_cluster
from chronosdb.node.commands.demo.node_process import NodeProcess, free_address
from chronosdb.node.commands.demo.report import Report, make_report
from chronosdb.node.commands.demo.scenario import GROUP, Scenario
from chronosdb.node.commands.demo.screen import (
    LiveScreen,
    PlainScreen,
    QuietScreen,
    Screen,
    print_report,
)
from chronosdb.node.commands.demo.shop import run_shop
from chronosdb.node.commands.demo.sources import Entry, NoInput, read_file
from chronosdb.node.commands.demo.timetable import busiest_window
from chronosdb.node.commands.demo.workload import shop_entries
from chronosdb.wal import DataDir, OsDisk

_LINE_CHARS: Final = 160
#: Each phase of the cluster demo lasts --seconds divided by this number.
_PHASE_DIVISOR: Final = 6


@click.command(cls=Command)
@click.option(
    "--input",
    "path",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Use the lines of this log file as events; each must start with a timestamp.",
)
@click.option(
    "--seconds",
    type=Seconds(2, 3600),
    default=30,
    show_default=True,
    help="Spread the events over this many seconds.",
)
@click.option(
    "--limit",
    type=click.IntRange(2, 20_000),
    default=3000,
    show_default=True,
    help="Use at most this many events.",
)
@click.option("--keep", is_flag=True, help="Keep the node's data directory afterwards.")
@click.option(
    "--cluster",
    is_flag=True,
    help="Run three nodes and kill one. On a terminal, the cluster stays up until Ctrl-C.",
)
@click.option(
    "--stay",
    is_flag=True,
    help="Afterwards, keep the dashboard up until Ctrl-C. A single node gets sample data.",
)
@pass_app
def demo(
    app: App,
    *,
    path: Path | None,
    seconds: float,
    limit: int,
    keep: bool,
    cluster: bool,
    stay: bool,
) -> None:
    """Watch a node fire events on time and survive kill -9.

    The events are a made-up shop's cart reminders, auctions and payments. Some reminders are
    cancelled, some auctions extended, and some payments retried. Exits with code 1 if a guarantee
    is violated.
    """
    if cluster:
        with _directory(keep=keep) as directory:
            stay = stay or (sys.stdout.isatty() and not app.json)
            play_cluster(app, directory, seconds / _PHASE_DIVISOR, stay=stay)
        return
    entries, subject = _input(path, limit)
    title = printable(f"ChronosDB demo: {len(entries):,} {subject}, in {seconds:g} s")
    console = Console(highlight=False)
    if not console.is_terminal:
        console.width = _LINE_CHARS
    with _directory(keep=keep) as directory:
        http = trio.run(free_address)
        node = NodeProcess(directory / "data", directory / "node.log", ("--http", http))
        dashboard = f"http://{http}/"
        with _screen(app, console, title, round(seconds * 1000)) as screen:
            report = _play(screen, node, entries, round(seconds * 1000), dashboard)
        _report(app, console, report)
        if keep:
            app.output.note(f"the node's data is in {directory}/data, its log in node.log")
        if stay:
            trio.run(_stay, app, node, dashboard)


async def _stay(app: App, node: NodeProcess, dashboard: str) -> None:
    """Restart the node and run a sample workload until a termination signal arrives."""
    async with node, trio.open_nursery() as nursery:
        nursery.start_soon(end_on_signal, nursery.cancel_scope)
        app.output.note("restarting the node with a year of sample data")
        await node.start()
        async with connect(node.address) as db, trio.open_nursery() as shop:
            await shop.start(run_shop, db, Seams().now_ms)
            app.output.note(f"dashboard: {dashboard} (press Ctrl-C to stop)")


def _play(
    screen: Screen, node: NodeProcess, entries: Sequence[Entry], span_ms: int, dashboard: str
) -> Report:
    """Run the scenario, audit the partition logs and return the report."""
    scenario = Scenario(node, screen, Seams().now_ms)
    exit_code = trio.run(_run_scenario, scenario, entries, span_ms, dashboard)
    screen.say("reading the logs")
    logs = DataDir(str(node.data_dir)).partitions
    return make_report(scenario.ledger, gather(read_histories(OsDisk(), logs), GROUP), exit_code)


async def _run_scenario(
    scenario: Scenario, entries: Sequence[Entry], span_ms: int, dashboard: str
) -> int:
    """Run the scenario. On SIGTERM or SIGHUP, kill the node instead of orphaning it."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_raise_on_sigterm)
        exit_code = await scenario.play(entries, span_ms, dashboard)
        nursery.cancel_scope.cancel()
    return exit_code


async def _raise_on_sigterm() -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGHUP) as signals:
        async for received in signals:
            raise Failure(f"terminated by {signal.Signals(received).name}")


def _report(app: App, console: Console, report: Report) -> None:
    if app.json:
        app.output.json({**asdict(report), "kept": report.kept})
    else:
        print_report(console, report)
    if not report.kept:
        broken = [guarantee.name for guarantee in report.promises if not guarantee.kept]
        raise Failure(f"guarantees violated: {', '.join(broken)}")


def _screen(app: App, console: Console, title: str, span_ms: int) -> AbstractContextManager[Screen]:
    if app.json:
        return nullcontext(QuietScreen())
    if console.is_terminal:
        return LiveScreen(console, title, span_ms)
    console.print(title, markup=False, soft_wrap=True)
    return nullcontext(PlainScreen(console))


def _input(path: Path | None, limit: int) -> tuple[Sequence[Entry], str]:
    """Return the records to schedule, and words that describe them after their count."""
    if path is None:
        return shop_entries(limit), "reminders, auctions and payments of a made-up shop"
    try:
        found = read_file(path)
    except NoInput as error:
        raise Failure(str(error)) from None
    entries = busiest_window(found, limit)
    first, last = (_local_time(entry.recorded_ms) for entry in (entries[0], entries[-1]))
    return entries, f"of {len(found):,} records of {path}, {first} to {last}"


def _local_time(ms: int) -> str:
    time = dt.datetime.fromtimestamp(ms / 1000, dt.UTC).astimezone()
    return time.strftime("%Y-%m-%d %H:%M:%S")


@contextmanager
def _directory(*, keep: bool) -> Iterator[Path]:
    """Create a temporary directory, and remove it on exit unless `keep` is set."""
    directory = Path(tempfile.mkdtemp(prefix="chronos-demo-"))
    try:
        yield directory
    finally:
        if not keep:
            shutil.rmtree(directory)
