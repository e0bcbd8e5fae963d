"""The command line: `python -m bench [PIECE] [OPTIONS]`."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any, Final

import click

from bench import headline
from bench.case import Piece
from bench.document import keep
from bench.errors import BenchError
from bench.measuring import Options, measure
from bench.peers import suite
from bench.pieces import (
    burst,
    drain,
    idle,
    latency,
    lateness,
    partitions,
    pending,
    publish,
    replay,
    replication,
    restart,
    steady,
    workers,
)
from bench.plots import draw
from bench.record import read_record

PIECES: Final[Mapping[str, Callable[..., Piece]]] = {
    "publish": publish.piece,
    "latency": latency.piece,
    "drain": drain.piece,
    "replay": replay.piece,
    "lateness": lateness.piece,
    "steady": steady.piece,
    "burst": burst.piece,
    "pending": pending.piece,
    "restart": restart.piece,
    "partitions": partitions.piece,
    "idle": idle.piece,
    "replication": replication.piece,
    "workers": workers.piece,
}

#: Mostly rest, minutes of it: measured only when asked for by name.
_APART: Final = {"idle"}

#: What the parameters of pieces mean; a parameter's default is the default of its option.
_HELP: Final = {
    "events": "How many events.",
    "callers": "Requests in flight at one time; may be repeated where it is a list.",
    "batch": "Events per request; may be repeated where it is a list.",
    "rate": "Events a second; may be repeated where it is a list.",
    "seconds": "How long a case goes on.",
    "topics": "How many topics; may be repeated.",
    "groups": "How many groups.",
    "count": "Partitions, workers, or stored events; may be repeated.",
    "others": "Other events that are pending in the cold cases.",
}

#: Less than this would measure nothing but the start; elsewhere 1 is enough.
_LEAST: Final = {"events": 1000}


class _AllByDefault(click.Group):
    """No piece named means all of them; what cannot be measured ends with its reason."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args != ["--help"] and (not args or args[0].startswith("-")):
            args = ["all", *args]
        return super().parse_args(ctx, args)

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
    """A command for one piece: each parameter of `build` is an option."""
    options = [_option(size) for size in inspect.signature(build).parameters.values()]
    about = inspect.getdoc(sys.modules[build.__module__])
    return _measuring_command(name, about, lambda **sizes: [build(**sizes)], options)


def _all_command() -> click.Command:
    about = f"All pieces but {', '.join(_APART)}, with their default sizes."
    return _measuring_command(
        "all", about, lambda: [build() for name, build in PIECES.items() if name not in _APART]
    )


def _peers_command() -> click.Command:
    def build(**chosen: Any) -> list[Piece]:
        pieces, missing = suite.pieces(**chosen)
        for reason in missing:
            click.echo(f"left out: {reason}", err=True)
        return pieces

    works, peers = click.Choice(list(suite.WORKS)), click.Choice(list(suite.CONTESTANTS))
    several: list[click.Parameter] = [
        click.Option(["--work", "works"], type=works, multiple=True, help="Only this one."),
        click.Option(["--peer", "peers"], type=peers, multiple=True, help="Only this, and us."),
        click.Option(
            ["--scale"],
            type=click.FloatRange(min=0.001),
            default=1.0,
            help="Times the usual number of events.",
        ),
    ]
    return _measuring_command("peers", inspect.getdoc(suite), build, several, section="peers")


@click.command("record")
@click.argument("section", type=click.Choice(["bench", "peers"]))
@click.argument("results", type=click.Path(exists=True, dir_okay=False, path_type=Path))
def _record(section: str, results: Path) -> None:
    """Put the tables of a file that --json wrote into docs/performance.md, as --record does."""
    keep(section, read_record(results).tables)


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
        help="Draw what can be drawn from a file that --json wrote.",
    )


def _option(size: inspect.Parameter) -> click.Option:
    """A number, or for a tuple any number of numbers."""
    several = isinstance(size.default, tuple)
    kind = type(size.default[0] if several else size.default)
    number = click.IntRange if kind is int else click.FloatRange
    return click.Option(
        [f"--{size.name}"],
        type=number(min=_LEAST.get(size.name, 1)),
        multiple=several,
        default=size.default,
        show_default=True,
        help=_HELP[size.name],
    )


def _shared_options() -> list[click.Parameter]:
    return [
        click.Option(
            ["--runs"],
            type=click.IntRange(min=1),
            help="How often each case is measured.  [default: 3; idle: 1]",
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
            help="Put tables and plots into docs/performance.md, every run into docs/measured/.",
        ),
    ]


main: Final = _AllByDefault(
    commands=[
        _all_command(),
        _peers_command(),
        _measuring_command("headline", inspect.getdoc(headline), headline.pieces),
        _record,
        _plot_command(),
        *(_piece_command(name, build) for name, build in PIECES.items()),
    ],
    help="""Measure a real chronos-node through the client library, on the disk that TMPDIR names.

    Without a COMMAND: all pieces but idle, with their default sizes.
    """,
)
