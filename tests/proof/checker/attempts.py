"""I19: only an event given to a handler uses attempts, and one that kills workers fails alone."""

from collections import defaultdict
from typing import Final

from tests.proof.checker.case import Case
from tests.proof.checker.tables import Tables
from tests.proof.checker.verdict import Verdict, place

#: The start of the dead-letter reason of an event that was blamed for crashes.
_CRASHED: Final = "the consumer crashed"
#: The crashes that it takes to isolate an event.
_ISOLATING_CRASHES: Final = 2


def check_attempts(case: Case, verdict: Verdict) -> None:
    _check_letters(case.tables, verdict)
    _check_kills(case.tables, verdict)


def _check_letters(tables: Tables, verdict: Verdict) -> None:
    """Check each dead letter against the times that handlers were given its event."""
    if not tables.letters:
        return
    by_log = tables.delivered.all().by("log")
    failed = _failed_attempts(tables)
    for (log, group, offset), (reason, line) in tables.letters.items():
        rows = by_log.get(log, tables.delivered.none())
        own = rows.where(
            (rows["offset"] == offset) & (rows["group"] == tables.groups.number(group))
        )
        name = f"{tables.log_name(log)} offset {offset} of {group}"
        crashed = reason.startswith(_CRASHED)
        # A connection that breaks between a claim and its response also counts as a crash.
        needed = 1 if crashed else _max_attempts(tables, log) or 1
        verdict.judge("I19", "dead letters", 1)
        delivered = set(zip(own["position"].tolist(), own["attempt"].tolist(), strict=True))
        # A running job continues as the redelivery of its event, so it can fail a later attempt.
        positions = {position for position, _ in delivered}
        continued = {one for one in failed[log, group] - delivered if one[0] in positions}
        if len(own) + len(continued) < needed:
            text = f"{name} is a dead letter, but handlers had it {len(own)} of {needed} times"
            verdict.violate("I19", text, (line, None))
        elif crashed and all((rows["line"] == at).sum() > 1 for at in own["line"]):
            verdict.violate(
                "I19", f"{name} was blamed for a crash but never ran alone", place(own, 0)
            )


def _failed_attempts(tables: Tables) -> defaultdict[tuple[int, str], set[tuple[int, int]]]:
    """Return the (position, attempt) pairs that handlers have nacked, by log and group."""
    failed = defaultdict(set)
    for one in tables.seen("gave up"):
        seen = one.seen
        attempts = seen.get("attempt", ())
        for partition, *pair in zip(seen["partition"], seen["position"], attempts, strict=False):
            failed[tables.log(seen["topic"], partition), seen["group"]].add(tuple(pair))
    return failed


def _check_kills(tables: Tables, verdict: Verdict) -> None:
    """Check that no event kills workers without end. A new leader or a reset restarts the count."""
    kills = defaultdict(list)
    for one in tables.seen("killed"):
        log = tables.log(one.seen["topic"], one.seen["partition"])
        kills[log, one.seen["group"], one.seen["offset"]].append(one.line)
    for (log, group, offset), lines in kills.items():
        if (max_attempts := _max_attempts(tables, log)) is None:
            continue
        leaders = max(1, int((tables.epochs["log"] == log).sum()), len(tables.seen("start")))
        limit = (leaders + len(tables.asked("reset_group"))) * (max_attempts + _ISOLATING_CRASHES)
        verdict.judge("I19", "killed workers", len(lines))
        if len(lines) > limit:
            text = f"{tables.log_name(log)} offset {offset} killed {len(lines)} workers of {group}"
            verdict.violate("I19", text, (lines[-1], None))


def _max_attempts(tables: Tables, log: int) -> int | None:
    """Return the `max_attempts` of a log's topic, if the history states it."""
    topic = tables.topics.all[tables.log_topic(log)]
    settings = dict(tables.defaults)
    for one in tables.asked("create_topic"):
        if one.args["topic"] == topic:
            settings |= one.args["settings"]
    return settings.get("max_attempts")
