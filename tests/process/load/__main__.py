"""The command line: `python -m tests.process.load --nodes 3 --faults kill,pause --minutes 5`."""

import json
import logging
import shlex
import signal
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any, NoReturn

import click
import trio
from click.core import ParameterSource
from rich.console import Console

from tests.process.load.display import workplace
from tests.process.load.faults import FAULTS, Fault
from tests.process.load.plan import Plan
from tests.process.load.run import run_load
from tests.process.load.soak.run import run_soak
from tests.proof.screen import print_verdict


def choose_faults(wanted: str, nodes: int) -> tuple[str, ...]:
    """Return the faults to inject. "all" skips those that this host lacks, and says why.

    Raises:
        click.UsageError: a named fault is unknown or unavailable.
    """
    fitting = [name for name, fault in FAULTS.items() if fault.fits(nodes)]
    chosen = []
    for name in fitting if wanted == "all" else wanted.split(","):
        if name not in fitting:
            raise click.UsageError(f"--nodes {nodes} has no fault {name!r}: {','.join(fitting)}")
        if (reason := FAULTS[name].missing()) is None:
            chosen.append(name)
        elif wanted == "all":
            click.echo(f"SKIPPED {name}: {reason}", err=True)
        else:
            raise click.UsageError(f"cannot inject {name}: {reason}")
    return tuple(chosen)


def _described(name: str, fault: Fault) -> str:
    only = "" if fault.standalone == fault.cluster else "Cluster: " if fault.cluster else "Alone: "
    return f"{name:10} {only}{fault.strike.__doc__}"


@click.command(
    context_settings={"show_default": True},
    epilog="\b\nFaults:\n" + "\n".join(_described(*item) for item in FAULTS.items()),
)
@click.option("--nodes", type=click.Choice([1, 3, 5]), default=1, help="1 is standalone.")
@click.option("--faults", default="all", help="Comma-separated names.")
@click.option("--minutes", type=click.FloatRange(min=0), default=2.0, help="Minimum duration.")
@click.option("--count", type=click.IntRange(min=1), default=2, help="Minimum number of faults.")
@click.option("--every", type=click.FloatRange(min=0.1),
              help="Mean seconds between faults.  [default: 20; less in short runs]")  # fmt: skip
@click.option("--seed", type=int, default=1, help="Fixes the work and faults, not the timing.")
@click.option("--rate", type=click.FloatRange(min=10), default=600.0, help="Events per second.")
@click.option("--retention", "retention_s", type=click.FloatRange(min=0), default=0.0,
              help="Seconds; 0 keeps everything.")  # fmt: skip
@click.option("--secure", is_flag=True, help="Give a cluster TLS and authentication.")
@click.option("--keys", is_flag=True, help="Add erasure, compaction and a webhook.")
@click.option("--node-options", default="", help="Such as '--fsync periodic', which loses data.")
@click.option("--soak", is_flag=True,
              help="Inject no faults, but use every entrance of three secure nodes, and fail if a"
              " process exits or keeps growing. Give it two hours.")  # fmt: skip
@click.option("--workers", type=click.IntRange(1, 4), default=1, help="Per node, with --soak.")
@click.option("--keep", is_flag=True, help="Keep the history and data even if the run passes.")
@click.option("--out", type=click.Path(path_type=Path), help="Write the result here, as JSON.")
def main(
    *,
    faults: str,
    minutes: float,
    every: float | None,
    node_options: str,
    soak: bool,
    workers: int,
    keep: bool,
    out: Path | None,
    **given: Any,
) -> None:
    """Load real nodes, inject faults and check the history. Exit with 1 on a violation."""
    if soak:
        _soak(minutes, workers, keep=keep)
    if workers > 1:
        raise click.UsageError("--workers needs --soak")
    if given["secure"] and given["nodes"] == 1:
        raise click.UsageError("--secure needs --nodes 3 or 5")
    plan = Plan(
        seconds=minutes * 60,
        every_s=every or min(20, max(1, minutes * 60 / 3)),
        faults=choose_faults(faults, given["nodes"]),
        node_options=tuple(shlex.split(node_options)),
        **given,
    )
    with workplace("chronos-load-") as place:
        result, verdict = run_load(place.path, plan)
        print_verdict(Console(width=140, highlight=False), place.path / "history.jsonl", verdict)
        place.keep = keep or not result.kept
    if out:
        out.write_text(json.dumps(asdict(result), indent=2) + "\n")
    click.echo(result.summary())
    sys.exit(not result.kept)


def _soak(minutes: float, workers: int, *, keep: bool) -> NoReturn:
    context = click.get_current_context()
    for option in context.command.params:
        is_given = context.get_parameter_source(option.name) is ParameterSource.COMMANDLINE
        if is_given and option.name not in {"soak", "minutes", "workers", "keep"}:
            raise click.UsageError(f"--soak does not take {option.opts[0]}")
    with workplace("chronos-soak-") as place:
        logging.basicConfig(filename=place.path / "traffic.log", format="%(asctime)s %(message)s")
        outcome = trio.run(run_soak, place.path, minutes * 60, workers)
        place.keep = keep or not outcome.kept
    click.echo(outcome.summary())
    sys.exit(not outcome.kept)


if __name__ == "__main__":
    # Unmount and stop the nodes, as after Ctrl-C.
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    main()
