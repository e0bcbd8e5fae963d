"""Run random programs in which all features meet: python -m tests.handlers node:1..100"""

import logging
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import groupby
from multiprocessing import get_context
from operator import attrgetter
from pathlib import Path
from pprint import pformat

import click

from chronosdb.node.runtime.resources import gc_tuning
from tests.handlers import pairs
from tests.handlers.generator import KINDS, generate
from tests.handlers.known import known_as
from tests.handlers.programs import Job
from tests.handlers.rules import STARTS, shares, too_lenient
from tests.handlers.rules.repeats import REPEATS
from tests.handlers.running import shrink, trial


def _prepare():
    logging.getLogger().addHandler(logging.NullHandler())  # Failing handlers are logged.
    # The processes of a real program are ended on the way out.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    gc_tuning.collect_rarely()
    gc_tuning.freeze_heap()


def _try(shows, shrinks, name):
    """Run the program "KIND:SEED", and return its findings, its pairs and what was judged."""
    kind, seed = name.split(":")
    program = generate(kind, int(seed))
    program = shrink(program, shrinks) if shrinks else program
    folder = Path(tempfile.mkdtemp(prefix=f"{kind}-{seed}-"))
    history, findings = trial(program, folder)
    if busy_s := sum(one.end_s - one.begin_s for one in history.read("overload")):
        click.echo(f"{name}: the machine was overloaded for {busy_s:.0f} s, which excuses waits")
    if shows or shrinks:
        _show(program, history)
    if program.is_real and (shows or not all(map(known_as, findings))):
        (folder / "history.txt").write_text("\n".join(_lines(history)))
        click.echo(f"{name}: its logs and its history are in {folder}")
    else:
        shutil.rmtree(folder)
    return findings, pairs.pairs_in(program, history), history.judged


def _brief(value):
    if isinstance(value, list):
        return f"[{_brief(value[0])} and {len(value) - 1} more]"
    return value.token if isinstance(value, Job) else repr(value)


def _lines(history):
    """Return the steps, the consumers and the calls of a history, in the order of their starts."""
    rows = [
        (
            one.begin_s,
            one.end_s,
            f"{one.name}({', '.join(map(_brief, one.arguments))}) {one.outcome}",
        )
        for one in history.spans
    ]
    for number, life in enumerate(history.lives):
        notes = f"killed={life.was_killed}, stalls={life.stalls}"
        rows.append(
            (life.joined_s, life.left_s, f"{life.group.name}/{number}: {life.plan}, {notes}")
        )
    for call in history.calls:
        place = f"{call.life.group.name}/{history.lives.index(call.life)}"
        failed = ", failed" * call.has_failed
        rows.append((call.start_s, call.end_s, f"    {call.job.name} on {place}{failed}"))
    rows += [
        (one.at_s, one.at_s, f"logged {one.name} in {one.group}: {sorted(one.ids)}")
        for one in history.reasons
    ]
    log = history.jobs
    sights = sorted(log.sights, key=attrgetter("number", "end_s"))
    seen = attrgetter("number", "state", "result", "is_wait")
    changes = [next(same) for _, same in groupby(sights, seen)]
    rows += [
        (one.begin_s, one.end_s, f"    {one}")
        for one in (*log.sends.values(), *log.starts, *log.requests, *changes)
    ]
    rows += [(at_s, at_s, f"    the hook of job {number}") for number, at_s in log.hooks]
    return [f"{begin_s:8.3f} to {end_s:8.3f}: {text}" for begin_s, end_s, text in sorted(rows)]


def _show(program, history):
    click.echo(pformat(vars(program) | {"steps": len(program.steps)}, width=160, compact=True))
    click.echo("\n".join(_lines(history)))


def _report_judged(by_kind):
    """Print what the rules have judged, and return those that have judged too little."""
    total = Counter()
    for kind, counts in by_kind.items():
        for one in counts:
            total.update(one)
        parts = ", ".join(f"{name} {share:.0%}" for name, share in shares(counts).items())
        click.echo(
            f"judged of the {sum(one[STARTS] for one in counts):,} starts in {kind}: {parts}"
        )
    del total[STARTS]
    reasons = sorted(name for name in total if name.startswith(REPEATS))
    click.echo(
        REPEATS + ", ".join(f"{one.removeprefix(REPEATS)} {total.pop(one):,}" for one in reasons)
    )
    click.echo("cases judged: " + ", ".join(f"{name} {n:,}" for name, n in sorted(total.items())))
    lenient = too_lenient(by_kind)
    for name, kind in lenient:
        click.echo(f"BROKEN: {name} has judged too few starts in {kind}: narrow its excuses")
    return lenient


def _names(_context, _parameter, words):
    names = []
    for word in words:
        kind, _, seeds = word.partition(":")
        spans = [part.split("..") for part in seeds.split(",")]
        if kind not in KINDS or not all(end.isdigit() for span in spans for end in span):
            raise click.BadParameter(f"{word}: write KIND:1..9,17 with one of {', '.join(KINDS)}")
        names += [f"{kind}:{n}" for span in spans for n in range(int(span[0]), int(span[-1]) + 1)]
    return names


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("names", metavar="KIND:SEEDS...", nargs=-1, required=True, callback=_names)
@click.option("-j", "jobs", type=click.IntRange(1), default=1, help="Parallel processes.")
@click.option(
    "--pairs",
    "needs_pairs",
    is_flag=True,
    help="Print the table of pairs, and fail if it has a gap.",
)
@click.option("--strict", is_flag=True, help="Also print known faults, and fail for them.")
@click.option("--show", "shows", is_flag=True, help="Print each program and its history.")
@click.option("--shrink", "shrinks", metavar="RULE", help="Drop steps for as long as RULE breaks.")
def main(names, jobs, needs_pairs, strict, shows, shrinks):  # noqa: PLR0917
    """Run one program for each seed, and print the rules that it breaks.

    KIND is `busy`, `node`, `cluster`, `crowd`, `outage` or `jobs` for virtual time, `real` for real processes, or `twin`
    for Celery beside Redis. SEEDS are numbers and ranges, as in `cluster:1..50,77`.
    """
    # Many container images set this. Each process of a program would then compile the sources.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    began_s = time.monotonic()
    broken = defaultdict(list)
    known = defaultdict(list)
    seen = Counter()
    judged = defaultdict(list)
    _prepare()
    # A spawned process could not import the functions of `__main__`.
    with ProcessPoolExecutor(jobs, get_context("fork"), initializer=_prepare) as pool:
        results = (pool.map if jobs > 1 else map)(partial(_try, shows, shrinks), names)
        for name, (findings, own_pairs, counts) in zip(names, results, strict=True):
            seen.update(own_pairs)
            judged[name.partition(":")[0]].append(counts)
            for finding in findings:
                fault = known_as(finding)
                seeds = known[fault.what] if fault else broken[finding.rule]
                if name not in seeds:
                    seeds.append(name)
                    if strict or not fault:
                        tags = ", ".join(sorted(filter(None, finding.tags)))
                        click.echo(f"{name}: {finding.rule}: {finding.text} [{tags}]")
    lenient = _report_judged(judged)
    gaps = pairs.missing(seen) if needs_pairs else []
    if needs_pairs:
        click.echo(pairs.table(seen))
        click.echo(f"{len(gaps)} pairs never overlapped: {gaps}" if gaps else "the table is full")
    for label, faults in (("known", known), ("BROKEN", broken)):
        for what, seeds in faults.items():
            click.echo(f"{label}: {what}: {len(seeds)} programs, such as {' '.join(seeds[:5])}")
    failed = {name for seeds in broken.values() for name in seeds}
    seconds = time.monotonic() - began_s
    click.echo(
        f"{len(names) - len(failed)} of {len(names)} programs show no new fault ({seconds:.0f} s)"
    )
    sys.exit(bool(failed or gaps or lenient or (strict and known)))


if __name__ == "__main__":
    main()
