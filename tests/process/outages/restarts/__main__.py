"""Judge I44: restart each node in turn under every kind of traffic, on real processes."""

import shutil
import statistics
import sys
import tempfile
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path

import click
import trio

from tests.process.outages.restarts.cells import CELLS, LIGHT, Cell
from tests.process.outages.restarts.deployment import deployed
from tests.process.outages.restarts.rolling import RollingRestart
from tests.process.outages.restarts.rules import History, judge, summarize


async def _play(folder: Path, cell: Cell, release: str | None) -> History:
    async with deployed(folder, cell, release) as site:
        return await RollingRestart(site).play()


def _describe(cell: Cell, history: History) -> Iterator[str]:
    yield f"{len(history.requests):,} requests, {len(history.starts):,} starts of jobs"
    for one in history.restarts:
        signalled = datetime.fromtimestamp(one.signalled_ms / 1000, UTC)
        yield (
            f"{one.node}: SIGTERM at {signalled.time().isoformat('milliseconds')}Z, "
            f"exit after {(one.exited_ms - one.signalled_ms) / 1000:.1f} s, "
            f"in sync after {(one.in_sync_ms - one.signalled_ms) / 1000:.1f} s"
        )
    name, worst = max(history.slowest.items(), key=lambda item: item[1].took_ms)
    median_ms = statistics.median(one.took_ms for one in history.slowest.values())
    yield (
        f"longest pause of writes: {worst.took_ms} ms in {name} {history.when(worst.began_ms)}; "
        f"{median_ms:.0f} ms in the median partition; "
        f"each partition got a write every {cell.partitions / cell.rate:.1f} s"
    )


def _report(folder: Path, cell: Cell, history: History, max_pause: float | None) -> bool:
    """Print the verdict, keep the details in the folder, and return whether the run passed."""
    breaches = judge(history, max_pause)
    (folder / "breaches").write_text("".join(": ".join(one) + "\n" for one in breaches))
    pauses = (f"{name} {one.took_ms}\n" for name, one in sorted(history.slowest.items()))
    (folder / "pauses").write_text("".join(pauses))
    click.echo(f"{folder.name}: {'FAILED' if breaches else 'passed'} with {cell}")
    for line in (*_describe(cell, history), *(f"BROKEN {one}" for one in summarize(breaches))):
        click.echo(f"  {line}")
    return not breaches


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--cell", "names", multiple=True, type=click.Choice(CELLS), help="Default: all.")
@click.option("--share", type=int, help="Run only one of the light cells, by number.")
@click.option("--release", metavar="COMMIT", help="Run the nodes of this commit.")
@click.option("--max-pause", type=float, help="Fail if a write waits for more seconds than this.")
@click.option("--keep", is_flag=True, help="Keep the logs also if all cells pass.")
@click.option("--nodes", type=click.Choice([1, 3]))
@click.option("--workers", type=click.IntRange(1, 4), help="Node processes of each machine.")
@click.option("--partitions", type=click.IntRange(1), help="The Python worker's, in total.")
@click.option("--topics", type=click.IntRange(1), help="The topics that share those partitions.")
@click.option("--fsync-ms", type=click.IntRange(0), help="The duration of each fsync.")
@click.option("--fast-stop/--slow-stop", default=None, help="Lift that delay during a stop.")
@click.option("--tls/--no-tls", default=None, help="TLS and authentication.")
@click.option("--balanced/--direct", default=None, help="Give the libraries HAProxy's address.")
@click.option("--rate", type=click.IntRange(1), help="Writes per second to those partitions.")
def main(
    *,
    names: Sequence[str],
    share: int | None,
    release: str | None,
    max_pause: float | None,
    keep: bool,
    **changes: int | None,
) -> None:
    """Stop and start each node in turn, under traffic at every entrance and with long jobs.

    No job may be repeated, no attempt spent, and no stored request left unanswered. In a cluster,
    no request may fail. The options from --nodes on change the chosen cells.
    """
    names = names or list(CELLS) if share is None else [LIGHT[share % len(LIGHT)]]
    given = {field: value for field, value in changes.items() if value is not None}
    folder = Path(tempfile.mkdtemp(prefix="restarts-"))
    click.echo(f"the logs are in {folder}, and stay there after a failure")
    has_passed = True
    for name in dict.fromkeys(names):
        cell = CELLS[name]._replace(**given)
        if cell.partitions % cell.topics:
            raise click.UsageError(
                f"{cell.topics} topics cannot share {cell.partitions} partitions"
            )
        history = trio.run(_play, folder / name, cell, release)
        has_passed &= _report(folder / name, cell, history, max_pause)
    if not has_passed:
        sys.exit(1)
    if not keep:
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
