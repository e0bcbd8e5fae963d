"""I12: a replay returns exactly the committed events in its range, once each and in order."""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from tests.proof.checker.case import Case
from tests.proof.checker.columns import NEVER, NONE, Int64s, Mask, Rows
from tests.proof.checker.logs import PartitionLog
from tests.proof.checker.tables import Operation
from tests.proof.checker.verdict import Verdict


@dataclass(frozen=True, slots=True)
class Chain:
    """A replay call and the calls that resumed it."""

    calls: list[Operation]
    items: Rows

    @property
    def line(self) -> int:
        """The history line of the first call."""
        return self.calls[0].line

    @property
    def whole(self) -> bool:
        """Whether the replay ran to completion."""
        return self.calls[-1].ok


def check_replays(case: Case, verdict: Verdict) -> None:
    for chain in _chains(case):
        args = chain.calls[0].args
        if args["follow"] or args["key"] is not None:
            continue  # Following replays have no fixed end, and the dump has no keys.
        verdict.judge("I12", "replays" if chain.whole else "replays cut short", 1)
        verdict.judge("I12", "events", len(chain.items))
        _check_twice(case, chain, verdict)
        _check_merged(case, chain, verdict)
        for log in case.logs_of(args["topic"]):
            own = chain.items.where(chain.items["log"] == log.number)
            if args["partition"] in {None, case.partition(log)}:
                _check_one(case, chain, log, own, verdict)


def _chains(case: Case) -> Iterator[Chain]:
    items = case.tables.replayed.all().by("n")
    none = case.tables.replayed.none()
    chains: dict[int, list[Operation]] = {}
    for one in case.tables.asked("replay"):
        calls = chains.pop(one.args.get("behind", 0), [])
        chains[one.call.n] = [*calls, one]
    for calls in chains.values():
        parts = [items.get(one.call.n, none) for one in calls]
        yield Chain(calls, parts[0].joined(parts[1:]))


def _check_twice(case: Case, chain: Chain, verdict: Verdict) -> None:
    items = chain.items
    order = np.lexsort((items["line"], items["offset"], items["log"]))
    rows = items.where(order)
    same = (rows["offset"][1:] == rows["offset"][:-1]) & (rows["log"][1:] == rows["log"][:-1])
    verdict.violate_rows(
        "I12",
        rows,
        np.concatenate([[False], same]) if len(rows) else same,
        lambda i: f"{case.at(rows, i)} offset {rows['offset'][i]} appears twice in one replay",
        lambda _: [(chain.line, None)],
    )


def _check_merged(case: Case, chain: Chain, verdict: Verdict) -> None:
    """Check that a replay by time is sorted across partitions, except where a clock was corrected."""
    times = {"published": "published_ms", "fired": "fired_ms", "scheduled": "due"}
    name = times.get(chain.calls[0].args["by"])
    if name is not None and len(chain.items):
        column = chain.items[name]
        highest = np.maximum.accumulate(column)
        unsorted = column < highest
        for end in case.tables.ends.values() if name != "due" else ():
            for start_ms, stop_ms in end.seen.get("repeated", ()):
                unsorted &= (column < start_ms) | (highest > stop_ms)
        verdict.violate_rows(
            "I12",
            chain.items,
            unsorted,
            lambda _: f"a replay is not sorted by {name}",
            lambda _: [(chain.line, None)],
        )


def _check_one(case: Case, chain: Chain, log: PartitionLog, own: Rows, verdict: Verdict) -> None:
    first = chain.calls[0]
    least, _ = case.brackets[log.number].reach(first.call.t_ns, first.t_ret, first.wall_ret)
    most = max(
        case.brackets[log.number].reach(one.call.t_ns, one.t_ret, one.wall_ret)[1]
        for one in chain.calls
    )
    must, may = _expected(case, log, first, least, most)
    offsets = np.arange(log.events.base, log.events.stop)
    _check_order(chain, log, own, verdict)
    got = np.isin(offsets, own["offset"])
    # Offsets in deleted segments cannot be checked.
    must = must & (offsets >= log.first_offset)
    may = may | (offsets < log.first_offset)
    for offset in offsets[got & ~may].tolist():
        verdict.violate(
            "I12",
            f"{log.name} offset {offset} was replayed but is out of range or uncommitted",
            (chain.line, None),
        )
    for offset in offsets[must & ~got & _reached(chain, log, own)].tolist():
        verdict.violate(
            "I12", f"{log.name} offset {offset} is missing from a replay", (chain.line, None)
        )


def _expected(
    case: Case, log: PartitionLog, first: Operation, least: int, most: int
) -> tuple[Mask, Mask]:
    """Mark the offsets that a replay must and may return, given the bounds on the log's end."""
    args = first.args
    events = log.events
    by = args["by"]
    begun = events.fired_line if by == "fired" else events.line
    inside, perhaps = _in_range(case, log, args, least, most)
    must = (begun <= least) & inside & (events.line != NEVER)
    may = (begun <= most) & perhaps & (events.line != NEVER)
    if by == "scheduled":
        must &= events.cancelled_line > most
        may &= events.cancelled_line > least
    return must, may


def _in_range(
    case: Case, log: PartitionLog, args: dict[str, int | None], least: int, most: int
) -> tuple[Mask, Mask]:
    """Mark the offsets that are certainly, and possibly, in the replay's range."""
    events = log.events
    columns: dict[str, Int64s] = {
        "offset": np.arange(events.base, events.stop),
        "published": events.ts,
        "fired": events.fired_ts,
    }
    low = NONE if args["start"] is None else args["start"]
    high = NEVER if args["end"] is None else args["end"]
    by = str(args["by"])
    if by in columns:
        earliest = latest = columns[by]
        end = case.tables.ends.get(log.number)
        # Where a corrected clock has shown a span twice, the dump has only an upper bound.
        for start_ms, stop_ms in end.seen.get("repeated", ()) if end and by != "offset" else ():
            earliest = np.where(latest <= stop_ms, np.minimum(earliest, start_ms), earliest)
        return (earliest >= low) & (latest < high), (latest >= low) & (earliest < high)
    sure = np.ones(len(events.line), dtype=np.bool_)
    perhaps = np.zeros(len(events.line), dtype=np.bool_)
    for dues, possible in _dues(log, least, most):
        inside = (dues >= low) & (dues < high)
        sure &= inside | ~possible
        perhaps |= inside & possible
    return sure & perhaps, perhaps


def _dues(log: PartitionLog, least: int, most: int) -> Iterator[tuple[Int64s, Mask]]:
    """Yield the possible due times between two lines, each with a mask of affected offsets."""
    events = log.events
    moved = log.parts.moved
    before = events.due.copy()
    past = moved.where((moved["line"] <= least) & events.holds(moved["offset"]))
    before[events.at(past["offset"])] = past["due"]
    yield before, np.ones(len(before), dtype=np.bool_)
    for line in np.unique(moved["line"][(moved["line"] > least) & (moved["line"] <= most)]):
        some = moved.where((moved["line"] == line) & events.holds(moved["offset"]))
        then = before.copy()
        possible = np.zeros(len(before), dtype=np.bool_)
        at = events.at(some["offset"])
        then[at] = some["due"]
        possible[at] = True
        yield then, possible


def _check_order(chain: Chain, log: PartitionLog, own: Rows, verdict: Verdict) -> None:
    by = chain.calls[0].args["by"]
    order = {"scheduled": ("due", "offset"), "fired": ("position",)}.get(by, ("offset",))
    if len(own) < 2:
        return
    keys = [own[name] for name in order]
    back = keys[0][1:] < keys[0][:-1]
    if len(keys) > 1:
        back |= (keys[0][1:] == keys[0][:-1]) & (keys[1][1:] < keys[1][:-1])
    verdict.violate_rows(
        "I12",
        own,
        np.concatenate([[False], back]),
        lambda i: f"{log.name} offset {own['offset'][i]} was replayed out of order (by {by})",
        lambda _: [(chain.line, None)],
    )


def _reached(chain: Chain, log: PartitionLog, own: Rows) -> Mask:
    """Mark the offsets that a replay got past, which is all of them if it completed."""
    events = log.events
    if chain.whole:
        return np.ones(len(events.line), dtype=np.bool_)
    if not len(own):
        return np.zeros(len(events.line), dtype=np.bool_)
    every = np.arange(events.base, events.stop)
    by = chain.calls[0].args["by"]
    if by == "fired":
        reached: Mask = (events.position != NONE) & (events.position < own["position"].max())
    elif by == "scheduled":
        reached = (events.due < own["due"].max()) & ~np.isin(every, log.parts.moved["offset"])
    else:
        reached = every < own["offset"].max()
    return reached
