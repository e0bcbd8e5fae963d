"""Sorts and truncates a list of health problems, and exports it as a metric."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final, TypeAlias

from chronosdb.node.monitoring.metric import Metric, single_metric
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import ProblemKind

#: Returns the problems that only this node can see. Runs for every status request and scrape in the cluster.
Check: TypeAlias = Callable[[], Awaitable[Iterable[Problem]]]

#: The kinds of notices that have a metric of the same name, and an alert.
TOKEN_EXPIRING: Final = "token_expiring"  # noqa: S105 - not a secret
SCHEDULE_SKIPPING: Final = "schedule_skipping"
JOBS_RETRYING: Final = "jobs_retrying"

_WARNING_MS: Final = 30 * 86_400_000
#: Short-lived credentials are renewed automatically, usually with a third of their life left.
_WARNING_SHARE: Final = 0.2
PROBLEMS_PER_KIND: Final = 20
_ITEMS_SHOWN: Final = 5
_RANKS: Final = {kind.code: rank for rank, kind in enumerate(ProblemKind)}


def bounded(problems: Iterable[Problem]) -> list[Problem]:
    """Limit the problems listed per kind, replacing the excess with an "N more" entry."""
    by_kind: dict[str, list[Problem]] = {}
    for problem in problems:
        by_kind.setdefault(problem.kind, []).append(problem)
    kept: list[Problem] = []
    for kind, found in by_kind.items():
        kept += found[:PROBLEMS_PER_KIND]
        if rest := found[PROBLEMS_PER_KIND:]:
            kept.append(Problem(kind, rest[0].severity, "", "", f"{len(rest):,} more of this kind"))
    return kept


def worst_first(problems: Iterable[Problem]) -> list[Problem]:
    """Sort problems by kind, most severe first. Kinds unknown to this version come last."""
    return sorted(problems, key=lambda problem: _RANKS.get(problem.kind, len(_RANKS)))


def abbreviated(items: Sequence[object]) -> str:
    """Format a list as its first few items followed by "and N more"."""
    shown = ", ".join(map(str, items[:_ITEMS_SHOWN]))
    hidden = len(items) - _ITEMS_SHOWN
    return f"{shown} and {hidden:,} more" if hidden > 0 else shown


def expires_soon(starts_ms: int, expires_ms: int, now_ms: int) -> bool:
    """Tell whether a certificate or token is still valid, but should be renewed now."""
    return 0 <= expires_ms - now_ms < min(_WARNING_MS, (expires_ms - starts_ms) * _WARNING_SHARE)


def problem_metric(problems: Iterable[Problem]) -> Metric:
    """Build the `chronosdb_problem` gauge: 1 for each kind of problem present, otherwise 0."""
    present = {problem.kind for problem in problems}
    return _problem_metric({kind: kind in present for kind in sorted({*_RANKS, *present})})


def known_problem_metric(kinds: Iterable[ProblemKind]) -> Metric:
    """Build the `chronosdb_problem` gauge for problems that are present, with no word on others."""
    return _problem_metric({kind.code: True for kind in kinds})


def _problem_metric(is_present: Mapping[str, bool]) -> Metric:
    return Metric(
        "problem",
        "1 while `chronos cluster status`, asked of this node, reports this kind of problem.",
        ["kind"],
        [((kind,), float(value)) for kind, value in is_present.items()],
    )


def notice_metrics(findings: Iterable[Problem]) -> list[Metric]:
    """Build a gauge for each kind of notice that has an alert, from all findings of a status."""
    present = {finding.kind for finding in findings}
    conditions = {
        ProblemKind.SINGLE_POINT_OF_FAILURE.code: (
            "the loss of one machine or rack would stop the metadata or a partition"
        ),
        ProblemKind.DISK_FILLING.code: "a disk is nearly full, whatever the retention",
        TOKEN_EXPIRING: "a user's token will soon expire",
        SCHEDULE_SKIPPING: "a schedule keeps skipping because its last run is unfinished",
        JOBS_RETRYING: "a job has failed five times or more, and is still being retried",
    }
    return [
        single_metric(kind, f"1 while {condition}.", float(kind in present))
        for kind, condition in conditions.items()
    ]
