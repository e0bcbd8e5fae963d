"""What the topic holds and reports, and when it must serve: I1, I5, I12, I13, I28, I31 to I35 and I42."""

import shutil
from collections import Counter
from math import inf

from tests.handlers.history import Judged
from tests.handlers.periods import overlap
from tests.handlers.programs import TIMER_S
from tests.support.prometheus import fired_if_lasting

#: The longest time that a publish may take in a split, and while nothing is wrong.
_SPLIT_S = 5.0
_PUBLISH_S = 2.0
#: A thawed producer first waits for its old connection, and then makes a new one.
_THAW_S = 4.0
_CONNECTIONS = 5


def _readings(around, *names):
    """Yield the readings that no restore has overlapped."""
    for name in names:
        for reading in around.history.read(name) + around.history.read(f"final {name}"):
            if not overlap(around.restores, reading.begin_s, reading.end_s - 1e-6):
                yield reading


def _jobs(around, condition, reading):
    jobs = (job for job in around.history.publishes if not job.is_side)
    return {job.name for job in jobs if condition(job, reading.begin_s, reading.end_s)}


def _compare(around, reading, must, may):
    """Compare a listing with the names that it must and may have."""
    listed = Counter(name for name in reading.value if name is not None)
    jobs = {job.name: job for job in around.history.publishes}
    once = {name for name, job in jobs.items() if not around.ledger.may_be_stored_again(job)}
    faults = {
        "lacks": must - listed.keys(),
        "has the unexpected": listed.keys() - may,
        "repeats": {name for name in once if listed[name] > 1},
    }
    yield Judged(1)
    for fault, names in faults.items():
        if names:
            text = f"the {reading.what} at {reading.begin_s:.3f} {fault} {len(names)} jobs"
            tags = {fault, *around.about(*(jobs[name] for name in names & jobs.keys()))}
            if overlap(around.splits, reading.begin_s, reading.end_s):
                tags.add("during a split")
            yield f"{text}: {sorted(names)[:5]}", *tags


def replays_are_exact(around):
    for reading in _readings(around, "replay"):
        must = _jobs(around, around.ledger.must_store, reading)
        yield from _compare(around, reading, must, _jobs(around, around.ledger.may_store, reading))


def backups_are_whole(around):
    """A backup that has reported success has every event that was acknowledged before it began."""
    ledger = around.ledger
    for reading in _readings(around, "backup", "backup's timers"):
        condition = ledger.must_store if reading.what == "backup" else ledger.must_be_pending
        may = _jobs(around, ledger.may_store, reading)
        yield from _compare(around, reading, _jobs(around, condition, reading), may)


def _pending(around, reading):
    """Return the names of the jobs that must be pending, and of those that may be."""
    is_final = reading.what.startswith("final")
    started = {one.job for one in around.history.calls if one.start_s < reading.begin_s}

    def may_be_pending(job, *period):
        is_over = job.after_s < TIMER_S if is_final else job in started
        is_over &= not overlap(around.restores, 0, reading.end_s) or is_final
        return around.ledger.may_be_pending(job, *period) and not is_over

    return _jobs(around, around.ledger.must_be_pending, reading), _jobs(
        around, may_be_pending, reading
    )


def _has_occurrences(around, reading):
    """Tell whether a schedule may have added events of its own."""
    schedules = around.history.periods_of("schedule")
    return overlap(schedules, reading.begin_s - 20, reading.end_s)


def pending_events_are_exact(around):
    for reading in _readings(around, "pending"):
        yield from _compare(around, reading, *_pending(around, reading))


def counts_are_exact(around):
    for reading in _readings(around, "count", "statistics"):
        must, may = _pending(around, reading)
        is_count = reading.what.endswith("count")
        # Each node counts what it leads, so a partition that changes its leader may be miscounted.
        moves = [] if is_count else [*around.unsettled, *around.splits]
        if _has_occurrences(around, reading) or overlap(moves, reading.begin_s, reading.end_s):
            continue
        yield Judged(1)
        pending, upcoming = (reading.value, None) if is_count else reading.value
        tags = around.about(*around.history.publishes)
        at = f"at {reading.begin_s:.3f}"
        if not len(must) <= pending <= len(may):
            yield (
                f"{pending} events are pending {at}, not {len(must)} to {len(may)}",
                "pending",
                *tags,
            )
        after = ["after a split"] * overlap(around.splits, 0, reading.end_s)
        if upcoming is not None and not len(must) <= upcoming <= len(may):
            yield (
                f"{upcoming} events are upcoming {at}, not {len(must)} to {len(may)}",
                "upcoming",
                *after,
            )


def lags_are_exact(around):
    """A group's lag counts the jobs that have fired and that it has not finished."""
    history = around.history
    for reading in _readings(around, "lags"):
        schedules = history.periods_of("schedule")
        if overlap([*around.unsettled, *around.splits], reading.begin_s, reading.end_s):
            continue
        stored = _jobs(around, lambda job, _, end_s: history.publishes[job].due_s <= end_s, reading)
        for group in around.program.groups:
            calls = [one for one in history.calls if one.life.group is group]
            begun = {one.job for one in calls if one.start_s <= reading.end_s + around.transit_s}
            waiting = [
                job
                for job in around.ledger.owed_to(group) - begun
                if not job.is_side and not job.after_s
                if history.publishes[job].acked_s < reading.begin_s - 0.5 - around.slack_s
            ]
            most = inf if overlap(schedules, 0, reading.end_s) else len(stored)
            most += _retried_letters(history, calls, reading.end_s)
            lag = reading.value.get(group.name)
            least = len(waiting) - around.ledger.lost_by_kills(group)
            yield Judged(lag is not None)
            if lag is not None and not least <= lag <= most:
                text = f"the lag of {group.name} is {lag} at {reading.begin_s:.3f}"
                yield f"{text}, not {least} to {most}", *around.about(*history.publishes)


def _retried_letters(history, calls, end_s):
    """Count the copies of dead letters that a reset has put beside their originals."""
    if not all(overlap(history.periods_of(step), 0, end_s) for step in ("retry_letters", "reset")):
        return 0
    return len({one.job for one in calls if one.job.then in {"reject", "crash"}})


def stories_are_found(around):
    for reading in _readings(around, "story"):
        job, is_found = reading.value
        yield Judged(1)
        if not is_found and around.ledger.must_store(job, reading.begin_s, reading.end_s):
            yield f"{job.name} has no story at {reading.begin_s:.3f}", *around.about(job)


def new_groups_get_everything(around):
    ledger = around.ledger

    def has_fired(job, begin_s, _end_s):
        is_due = not job.after_s and around.history.publishes[job].acked_s < begin_s
        return is_due and job.expires_s is None and not ledger.may_be_withheld(job)

    for reading in _readings(around, "new group"):
        # A lag that lacks a partition's share can be 0 too soon.
        if not overlap([*around.unsettled, *around.splits], reading.begin_s, reading.end_s):
            may = _jobs(around, ledger.may_store, reading)
            yield from _compare(around, reading, _jobs(around, has_fired, reading), may)


def outages_raise_alerts(around):
    for reading in around.history.read("metrics in an outage") if shutil.which("promtool") else ():
        yield Judged(1)
        if not fired_if_lasting(dict(enumerate(reading.value)), minutes=6):
            has_workers = any("chronosdb_worker_up" in page for page in filter(None, reading.value))
            text = f"nothing served at {reading.end_s:.1f}, and no alert fires"
            yield text, *["workers"] * has_workers


def publishes_are_served(around):
    """While a majority of the machines is well, a publish succeeds with the default timeout."""
    for reading in around.history.read("publish"):
        via, _, error = reading.value
        span = reading.begin_s, reading.end_s
        is_split = overlap(around.splits, *span)
        allowed_s = (_SPLIT_S if is_split else _PUBLISH_S) + around.slack_s
        allowed_s += _THAW_S * (via == "thawed")
        is_slow = span[1] - span[0] > allowed_s and not overlap(around.unsettled, *span)
        is_slow &= not overlap(around.strains, *span)
        is_slow &= via not in {"celery", "django"}  # They send a batch task by task.
        yield Judged(not overlap(around.down, *span))
        if (error or is_slow) and not overlap(around.down, *span):
            text = f"a publish through {via} took from {span[0]:.1f} to {span[1]:.1f}"
            yield f"{text}: {error or 'it succeeded'}", via, *around.steps_during(*span)


def slow_nodes_are_spared(around):
    for reading in around.history.read("visit"):
        yield Judged(1)
        if reading.value > _CONNECTIONS:
            yield f"one call at {reading.begin_s:.1f} has opened {reading.value} connections"


def slow_nodes_keep_leading(around):
    for reading in around.history.read("lost leases"):
        yield Judged(1)
        if reading.value:
            text = f"nodes have lost their leases {reading.value} times since {reading.begin_s:.1f}"
            yield text, *around.steps_during(reading.begin_s, reading.end_s)


def right_clocks_are_trusted(around):
    for reading in around.history.read("fenced"):
        number, fenced = reading.value
        others = [
            (begin_s, end_s + 15) for n, begin_s, end_s in around.history.outages if n != number
        ]
        others += [*around.history.periods_of("add_machine", "busy_port"), *around.restores]
        yield Judged(not overlap(others, reading.begin_s, reading.end_s))
        if fenced and not overlap(others, reading.begin_s, reading.end_s):
            yield f"the wrong clock of machine {number + 1} has got {fenced} fenced"


def operations_succeed(around):
    """A split or a backup fails only beside a fault, or a step that gives it up."""
    excused = [*around.unsettled, *around.outages, *around.history.periods_of("cancel_split")]
    for span in around.history.spans:
        has_failed = span.name in {"split", "backup"} and span.outcome not in {
            "",
            "done",
            "skipped",
        }
        yield Judged(span.name in {"split", "backup"})
        if has_failed and not overlap(excused, span.begin_s, span.end_s):
            yield f"the {span.name} at {span.begin_s:.1f} has ended as {span.outcome}", span.name


RULES = (
    replays_are_exact,
    backups_are_whole,
    pending_events_are_exact,
    counts_are_exact,
    lags_are_exact,
    stories_are_found,
    new_groups_get_everything,
    outages_raise_alerts,
    slow_nodes_are_spared,
    slow_nodes_keep_leading,
)
TIMED_RULES = (publishes_are_served, right_clocks_are_trusted, operations_succeed)
