"""The command line: `python -m bench PIECE [OPTIONS]`."""

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from math import isfinite
from pathlib import Path
from typing import Any, Final

import click

from bench import headline
from bench.case import Piece
from bench.document import SECTIONS, keep, write_pages
from bench.errors import BenchError
from bench.measuring import Options, measure
from bench.peers import suite
from bench.pieces import (
    buffers,
    bullmq,
    capacity,
    celery,
    compaction,
    dashboard,
    drain,
    entrances,
    failover,
    fleet,
    jobs,
    lateness,
    limits,
    machines,
    mixed,
    overload,
    pause,
    pending,
    production,
    publish,
    replication,
    results,
    split,
    year,
)
from bench.plots import draw
from bench.record import read_record

PIECES: Final[Mapping[str, Callable[..., Piece]]] = {
    "production": production.piece,
    "publish": publish.piece,
    "drain": drain.piece,
    "buffers": buffers.piece,
    "lateness": lateness.piece,
    "pending": pending.piece,
    "year": year.piece,
    "replication": replication.piece,
    "dashboard": dashboard.piece,
    "compaction": compaction.piece,
    "capacity": capacity.piece,
    "machines": machines.piece,
    "entrances": entrances.piece,
    "overload": overload.piece,
    "failover": failover.piece,
    "pause": pause.piece,
    "results": results.piece,
    "split": split.piece,
    "fleet": fleet.piece,
    "limits": limits.piece,
    "bullmq": bullmq.piece,
    "celery": celery.piece,
    "jobs": jobs.piece,
    "mixed": mixed.piece,
}

#: Pieces that need another system, and are recorded with the comparison.
_COMPARISONS: Final = ("bullmq", "celery", "jobs", "mixed", "entrances")

#: Help text for each piece parameter. Option defaults come from the piece's signature.
_HELP: Final = {
    "events": "Number of events.",
    "callers": "Number of concurrent requests.",
    "batch": "Events per request.",
    "rate": "Events per second.",
    "seconds": "Duration of each case.",
    "topics": "Number of topics.",
    "count": "Number of partitions, nodes, workers, connections, keys or stored events.",
    "percent": "How much of each limit to use.",
    "others": "Other events that are pending in the cold cases.",
    "nodes": "Number of nodes.",
    "workers": "Number of worker processes of each node.",
    "core": "The percentage of a core that each server process gets.",
    "secure": "Use TLS and a token.",
    "work": "Run only this workload. Repeatable.",
    "checkout": "Also measure the node in the .venv of this checkout, such as the last release.",
}

#: The options that are not numbers.
_KINDS: Final[Mapping[str, Mapping[str, Any]]] = {
    "secure": {"is_flag": True},
    "work": {"type": click.Choice(list(entrances.WORKS)), "multiple": True},
    "checkout": {"type": click.Path(exists=True, file_okay=False, path_type=Path)},
}

#: Minimum option values (otherwise 1). Fewer events would measure only startup.
_MINIMUM: Final = {"events": 1000}


class _Group(click.Group):
    """A command group that reports BenchError without a traceback."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except BenchError as error:
            raise click.ClickException(str(error)) from None


def _measuring_command(
    name: str,
    about: str | None,
    build: Callable[..., Sequence[Piece]],
    params: Sequence[click.Parameter] = (),
    section: str = "bench",
) -> click.Command:
    """Make a command that measures the pieces that `build` returns for the values of `params`."""

    def callback(**values: Any) -> None:
        options = Options(**{field.name: values.pop(field.name) for field in fields(Options)})
        sys.exit(measure(build(**values), section, options))

    return click.Command(name, params=[*params, *_shared_options()], callback=callback, help=about)


def _piece_command(name: str, build: Callable[..., Piece]) -> click.Command:
    """Make the command for one piece, with an option for each parameter of `build`."""
    options = [_option(size) for size in inspect.signature(build).parameters.values()]
    about = inspect.getdoc(sys.modules[build.__module__])
    section = "peers" if name in _COMPARISONS else "bench"
    return _measuring_command(name, about, lambda **sizes: [build(**sizes)], options, section)


def _peers_command() -> click.Command:
    def build(**chosen: Any) -> list[Piece]:
        pieces, missing = suite.pieces(**chosen)
        for reason in missing:
            click.echo(f"skipped: {reason}", err=True)
        return pieces

    works = click.Choice(list(suite.WORKS))
    peers = click.Choice(list(suite.CONTESTANTS))
    several: list[click.Parameter] = [
        click.Option(
            ["--work", "works"],
            type=works,
            multiple=True,
            help="Run only this workload. Repeatable.",
        ),
        click.Option(
            ["--peer", "peers"],
            type=peers,
            multiple=True,
            help="Compare ChronosDB only with this system. Repeatable.",
        ),
        click.Option(
            ["--scale"],
            type=click.FloatRange(min=0.001),
            default=1.0,
            help="Multiplier for the number of events.",
        ),
    ]
    return _measuring_command("peers", inspect.getdoc(suite), build, several, section="peers")


@click.command("record")
@click.argument("section", type=click.Choice(list(SECTIONS)))
@click.argument("results", type=click.Path(exists=True, dir_okay=False, path_type=Path))
def _record(section: str, results: Path) -> None:
    """Put the tables of a file that --json wrote into docs/measured/, as --record does."""
    keep(section, read_record(results).tables)


@click.command("pages")
def _pages() -> None:
    """Regenerate the tables in docs/measured/ and the manual's figures from the records."""
    write_pages()


def _plot_command() -> click.Command:
    def callback(results: Path, to: Path) -> None:
        for path in draw(read_record(results), results.stem, to):
            click.echo(path)

    path = click.Path(path_type=Path)
    return click.Command(
        "plot",
        params=[
            click.Argument(["results"], type=click.Path(exists=True, path_type=Path)),
            click.Option(["--to"], type=path, default=".", help="The directory for the plots."),
        ],
        callback=callback,
        help="Draw plots from a results file written by --json.",
    )


def _option(size: inspect.Parameter) -> click.Option:
    """Make an option. A numeric one is repeatable if the parameter's default is a tuple."""
    if size.name in _KINDS:
        return click.Option([f"--{size.name}"], help=_HELP[size.name], **_KINDS[size.name])
    several = isinstance(size.default, tuple)
    kind = type(size.default[0] if several else size.default)
    number = click.IntRange if kind is int else click.FloatRange
    return click.Option(
        [f"--{size.name}"],
        type=number(min=_MINIMUM.get(size.name, 1)),
        multiple=several,
        default=size.default,
        show_default=True,
        help=_HELP[size.name] + (" Repeatable." if several else ""),
        callback=_finite,
    )


def _finite(_ctx: click.Context, _param: click.Parameter, value: object) -> object:
    if isinstance(value, float) and not isfinite(value):
        raise click.BadParameter(f"{value} is not a finite number")
    return value


def _shared_options() -> list[click.Parameter]:
    return [
        click.Option(
            ["--runs"],
            type=click.IntRange(min=1),
            help="Number of runs per case.  [default: 3 for most pieces]",
        ),
        click.Option(
            ["--case", "cases"],
            multiple=True,
            help='Only cases whose "piece: case" contains this text; may be repeated.',
        ),
        click.Option(
            ["--data"],
            type=click.Path(file_okay=False, writable=True, path_type=Path),
            help="Keep the filled datasets in this directory, and reuse those that are there.",
        ),
        click.Option(["--fill-only"], is_flag=True, help="Fill --data and measure nothing."),
        click.Option(
            ["--json", "json_path"],
            type=click.Path(dir_okay=False, writable=True, path_type=Path),
            help="Write every run to this file as soon as it ends.",
        ),
        click.Option(
            ["--record"],
            is_flag=True,
            help="Put every run and table into docs/measured/, and update the README.",
        ),
    ]


main: Final = _Group(
    commands=[
        _peers_command(),
        _measuring_command("headline", inspect.getdoc(headline), headline.pieces),
        _record,
        _pages,
        _plot_command(),
        *(_piece_command(name, build) for name, build in PIECES.items()),
    ],
    help="Measure a real chronos-node through the client library, on the disk that TMPDIR names.",
)
