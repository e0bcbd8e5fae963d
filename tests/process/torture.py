"""Repeatedly kill a loaded node with kill -9 at random times, then check the guarantees.

    python -m tests.process.torture --cycles 200 --seed 1

One group consumes throughout: one member keeps its client across restarts, and another is new each
time. After each restart, publishers resend all unacknowledged events and a sample of acknowledged
ones. The seed fixes the workload and the kill times, but not the node's timing.
"""

from __future__ import annotations

import json
import random
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from itertools import count
from pathlib import Path

import click
import trio
from rich.console import Console
from rich.progress import MofNCompleteColumn, Progress, TimeElapsedColumn

from chronosdb.client import Client, ConnectionLost, Event, connect
from chronosdb.node.commands.demo.ledger import Ledger
from chronosdb.node.commands.demo.report import Report, make_report
from chronosdb.node.commands.demo.screen import print_report
from tests.process.harness import (
    TOPIC,
    NodeDied,
    NodeProcess,
    consume,
    evidence,
    now_ms,
    publish,
)

PARTITIONS = 2
PUBLISHERS = 2
LIFE_S_MAX = 0.6
#: The fraction of starts that are killed before the node is ready.
STARTUP_KILL_RATE = 0.1
BATCH_EVENTS_MAX = 60
PAUSE_S_MAX = 0.03
DUE_MS_MAX = 3000
#: The number of acknowledged events to republish after each restart.
SAMPLE = 20
#: Small limits, so that segments roll and checkpoints run within half a second.
OPTIONS = (
    *("--http", "off"),
    *("--segment-bytes", "1MB"),
    *("--checkpoint-interval", "100ms"),
)
REQUEST_TIMEOUT_S = 60.0
LAST_LIFE_S = 120.0
#: Long enough for any unsettled event to be redelivered.
QUIET_S = 1.0
#: The approximate startup time of a node.
START_S = 1.0
LINE_EVERY = 10


@dataclass(frozen=True, slots=True)
class Result:
    """The statistics and audit report of a kill -9 run."""

    seed: int
    cycles: int
    killed_while_starting: int
    #: Events in flight during a kill. All of them were published again.
    unanswered_at_a_kill: int
    seconds: float
    report: Report


class Torture:
    """A workload against a node that is killed repeatedly."""

    def __init__(self, node: NodeProcess, seed: int) -> None:
        self.ledger = Ledger()
        self.killed_while_starting = 0
        self.unanswered_at_a_kill = 0
        self._node = node
        # Separate generators, so that kill times do not depend on the workload's progress.
        self._kills = random.Random(f"{seed}/kills")
        self._work = random.Random(f"{seed}/work")
        #: Published events that are not yet acknowledged.
        self._unanswered: dict[str, Event] = {}
        #: Events with an unconfirmed ack. Only the log shows whether they are settled.
        self._in_doubt: set[str] = set()
        self._serial = count()
        #: Whether the node is being killed.
        self._dying = False

    async def run(self, cycles: int, after_each: Callable[[], None]) -> int:
        """Kill and restart the node `cycles` times, then stop it and return its exit code."""
        async with self._node, trio.open_nursery() as nursery:
            await self._node.start()
            await nursery.start(self._ride_through)
            for _ in range(cycles):
                await self._live_and_die()
                await self._revive()
                after_each()
            await self._last_life()
            exit_code = await self._node.stop()
            nursery.cancel_scope.cancel()
        return exit_code

    async def _ride_through(self, task_status: trio.TaskStatus[None]) -> None:
        """Consume on one client across all restarts."""
        async with connect(self._node.address, timeout=REQUEST_TIMEOUT_S) as db:
            await db.create_topic(TOPIC, partitions=PARTITIONS)
            task_status.started()
            await consume(db, self.ledger, "shared", self._in_doubt)

    async def _live_and_die(self) -> None:
        self._dying = False
        async with trio.open_nursery() as life:
            life.start_soon(self._work_for_a_life)
            await trio.sleep(self._kills.uniform(0, LIFE_S_MAX))
            if not self._node.running:
                raise NodeDied(await self._node.ended(), self._node.log_text())
            self._dying = True
            await self._node.kill()
            life.cancel_scope.cancel()
        self.unanswered_at_a_kill += len(self._unanswered)

    async def _revive(self) -> None:
        while self._kills.random() < STARTUP_KILL_RATE:
            await self._node.launch()
            await trio.sleep(self._kills.uniform(0, START_S))
            await self._node.kill()
            self.killed_while_starting += 1
        await self._node.start()

    async def _last_life(self) -> None:
        async with connect(self._node.address, timeout=REQUEST_TIMEOUT_S) as db:
            await self._publish_again(db)
        with trio.move_on_after(LAST_LIFE_S):
            await self._quiet()

    async def _quiet(self) -> None:
        """Wait until every event is acked or in doubt, and redeliveries have stopped."""
        ledger, seen = self.ledger, -1
        while (
            len(ledger.acked.keys() | self._in_doubt) < len(ledger.expected) or seen < ledger.again
        ):
            seen = ledger.again
            await trio.sleep(QUIET_S)

    async def _work_for_a_life(self) -> None:
        try:
            async with connect(self._node.address, timeout=REQUEST_TIMEOUT_S) as db:
                await self._work_on(db)
        except ConnectionLost:
            if not self._dying:  # a kill may come in the middle of the handshake
                raise

    async def _work_on(self, db: Client) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(consume, db, self.ledger, "shared", self._in_doubt)
            await self._publish_again(db)
            for _ in range(PUBLISHERS):
                nursery.start_soon(self._publish_on, db)

    async def _publish_on(self, db: Client) -> None:
        work = self._work
        while True:
            await self._publish(
                db, [self._event() for _ in range(work.randint(1, BATCH_EVENTS_MAX))]
            )
            await trio.sleep(work.uniform(0, PAUSE_S_MAX))

    async def _publish_again(self, db: Client) -> None:
        """Republish all unacknowledged events and a sample of acknowledged ones (I5)."""
        answered = list(self.ledger.published)
        sample = self._work.sample(answered, min(SAMPLE, len(answered)))
        again = self._unanswered | {i: self.ledger.expected[i] for i in sample}
        if again:
            await self._publish(db, list(again.values()))

    async def _publish(self, db: Client, batch: Sequence[Event]) -> None:
        ids = [event.message_id or "" for event in batch]
        self._unanswered |= dict(zip(ids, batch, strict=True))
        await publish(db, self.ledger, batch)
        for message_id in ids:
            self._unanswered.pop(message_id, None)

    def _event(self) -> Event:
        """Return an event due in the recent past or near future. Every tenth has no due time."""
        work, number = self._work, next(self._serial)
        due_ms = now_ms() + work.randint(-100, DUE_MS_MAX)
        return Event(
            payload=work.randbytes(work.randint(0, 300)),
            message_id=f"m{number}",
            key=b"k%d" % (number % 7) if number % 3 == 0 else None,
            schedule_ts=None if number % 10 == 0 else due_ms,
            relative=number % 10 == 0,
        )


@contextmanager
def progress(cycles: int) -> Iterator[Callable[[], None]]:
    """Show a progress bar on a terminal, or else periodic lines."""
    console = Console(stderr=True)
    if console.is_terminal:
        columns = (*Progress.get_default_columns(), MofNCompleteColumn(), TimeElapsedColumn())
        with Progress(*columns, console=console, transient=True) as bar:
            task = bar.add_task("kill -9", total=cycles)
            yield lambda: bar.advance(task)
    else:
        done = count(1)

        def note() -> None:
            if (now := next(done)) % LINE_EVERY == 0:
                console.print(f"{now} of {cycles} cycles", highlight=False)

        yield note


def torture(directory: Path, cycles: int, seed: int, after_each: Callable[[], None]) -> Result:
    """Run the kill cycles with their data in `directory`, and audit the logs."""
    node = NodeProcess(directory / "data", directory / "node.log", OPTIONS)
    run = Torture(node, seed)
    began_ms = now_ms()
    exit_code = trio.run(run.run, cycles, after_each)
    return Result(
        seed=seed,
        cycles=cycles,
        killed_while_starting=run.killed_while_starting,
        unanswered_at_a_kill=run.unanswered_at_a_kill,
        seconds=(now_ms() - began_ms) / 1000,
        report=make_report(run.ledger, evidence(node), exit_code),
    )


@click.command()
@click.option("--cycles", type=click.IntRange(min=1), default=200, show_default=True)
@click.option("--seed", type=int, default=1, show_default=True)
@click.option("--keep", is_flag=True, help="Keep the data directory.")
@click.option("--out", type=click.Path(path_type=Path), help="Write the result here, as JSON.")
def main(cycles: int, seed: int, *, keep: bool, out: Path | None) -> None:
    """Repeatedly kill a loaded node with kill -9. Exit with 1 on a violation."""
    directory = Path(tempfile.mkdtemp(prefix="chronos-torture-"))
    try:
        with progress(cycles) as after_each:
            result = torture(directory, cycles, seed, after_each)
    finally:
        if keep:
            click.echo(f"kept: {directory}", err=True)
        else:
            shutil.rmtree(directory)
    if out:
        out.write_text(json.dumps(asdict(result), indent=2) + "\n")
    print_report(Console(width=140, highlight=False), result.report)
    click.echo(summary(result))
    sys.exit(not result.report.kept)


def summary(result: Result) -> str:
    """Format a result as one line."""
    figures = result.report.figures
    verdict = "no violations" if result.report.kept else "FAILED"
    return (
        f"{verdict}: seed {result.seed}, {result.cycles} kills -9 while serving and"
        f" {result.killed_while_starting} while starting in {result.seconds:.0f} s;"
        f" {figures['published']:,} events published, {result.unanswered_at_a_kill:,} cut off by a"
        f" kill and published again; {figures['lost']} lost, {figures['early']} early,"
        f" {figures['delivered_twice']:,} delivered twice before their ack"
    )


if __name__ == "__main__":
    main()
