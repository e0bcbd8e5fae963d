"""Load the lines of a dumped log into tables."""

import re
from collections.abc import Callable
from typing import Any, Final

from tests.proof.checker.columns import NONE, numbers
from tests.proof.checker.tables import Observation, Tables

REASONS: Final = {"acked": 0, "dead_lettered": 1, "expired": 2, "purged": 3, "withdrawn": 4}
#: The id of an event from a recurring schedule: name/generation/occurrence.
OCCURRENCE: Final = re.compile(r"[^/]+/\d+/\d+")
#: The settle reason for positions from a GROUPS record, which stores no reason.
STATED: Final = 5


def take_log(tables: Tables, observation: Observation) -> None:
    """Load one log record, or a log's begin or end marker."""
    log = tables.log(observation.seen["topic"], observation.seen["partition"])
    what = observation.seen["what"]
    if what == "begin":
        tables.begins[log] = observation
    elif what == "end":
        tables.ends[log] = observation
    elif what in _RECORDS:
        _RECORDS[what](tables, observation, log)


def _publish(tables: Tables, observation: Observation, log: int) -> None:
    seen = observation.seen
    first = seen["first"]
    rows = len(seen["id"])
    _occurrences(tables, observation, log)
    tables.stored.add(
        rows,
        offset=range(first, first + rows),
        ts=seen["ts_ms"],
        **_events(tables, observation, log),
    )


def _occurrences(tables: Tables, observation: Observation, log: int) -> None:
    """Load the events of a PUBLISH record that came from recurring schedules."""
    seen = observation.seen
    for row, message_id in enumerate(seen["id"]):
        if OCCURRENCE.fullmatch(message_id):
            series, _, occurrence = message_id.rpartition("/")
            tables.occurred.add(
                1,
                line=observation.line,
                row=row,
                log=log,
                offset=seen["first"] + row,
                name=hash(series.rpartition("/")[0]),
                series=hash(series),
                occurrence=int(occurrence),
                due=seen["due"][row],
                content=hash(seen["content"][row]),
            )


def _carry(tables: Tables, observation: Observation, log: int) -> None:
    seen = observation.seen
    tables.carried.add(
        len(seen["id"]),
        offset=seen["offset"],
        ts=seen["published_ms"],
        due_now=seen["due_now"],
        pending=seen["pending"],
        cancelled=seen.get("cancelled", 0),
        **_events(tables, observation, log),
    )


def _events(tables: Tables, observation: Observation, log: int) -> dict[str, Any]:
    seen = observation.seen
    rows = len(seen["id"])
    letters = seen.get("letter", [None] * rows)
    for letter in filter(None, letters):
        origin = tables.log(letter["topic"], letter["partition"]), letter["group"], letter["offset"]
        tables.letters[origin] = letter["reason"], observation.line
    return {
        "line": observation.line,
        "row": range(rows),
        "log": log,
        "id": list(map(hash, seen["id"])),
        "due": seen["due"],
        "content": list(map(hash, seen["content"])),
        "relative": seen.get("relative", 0),
        "expires": numbers(seen["expires"]) if "expires" in seen else NONE,
        "letter": [
            int(
                letter is not None
                or name.startswith("redrive-")
                or OCCURRENCE.fullmatch(name) is not None
            )
            for letter, name in zip(letters, seen["id"], strict=True)
        ],
    }


def _groups(tables: Tables, observation: Observation, log: int) -> None:
    seen = observation.seen
    columns = (seen["group"], seen["low"], seen["above"], seen["since_ms"])
    for name, low, above, since_ms in zip(*columns, strict=True):
        runs = [(low, low), *above]
        tables.stated.add(
            len(runs),
            line=observation.line,
            row=range(len(runs)),
            log=log,
            group=tables.groups.number(name),
            low=low,
            start=[start for start, _ in runs],
            stop=[stop for _, stop in runs],
            since=since_ms,
            ts=seen["ts_ms"],
        )


def _fire(tables: Tables, observation: Observation, log: int) -> None:
    seen = observation.seen
    rows = len(seen["offset"])
    tables.fired.add(
        rows,
        line=observation.line,
        row=range(rows),
        log=log,
        position=range(seen["first"], seen["first"] + rows),
        offset=seen["offset"],
        due=seen["due"],
        ts=seen["ts_ms"],
    )


def _cancel(tables: Tables, observation: Observation, log: int) -> None:
    offsets = observation.seen["offset"]
    rows = len(offsets)
    tables.cancelled.add(
        rows,
        line=observation.line,
        row=range(rows),
        log=log,
        offset=offsets,
        ts=observation.seen["ts_ms"],
    )


def _move(tables: Tables, observation: Observation, log: int) -> None:
    seen = observation.seen
    rows = len(seen["offset"])
    tables.moved.add(
        rows,
        line=observation.line,
        row=range(rows),
        log=log,
        offset=seen["offset"],
        due=seen["due"],
        ts=seen["ts_ms"],
    )


def _settle(tables: Tables, observation: Observation, log: int) -> None:
    seen = observation.seen
    rows = len(seen["runs"])
    tables.settled.add(
        rows,
        line=observation.line,
        row=range(rows),
        log=log,
        group=tables.groups.number(seen["group"]),
        start=[start for start, _ in seen["runs"]],
        stop=[stop for _, stop in seen["runs"]],
        reason=REASONS[seen["reason"]],
        ts=seen["ts_ms"],
    )


def _withdraw(tables: Tables, observation: Observation, log: int) -> None:
    for start, stop in observation.seen["runs"]:
        tables.withdrawn.setdefault(log, {}).update(dict.fromkeys(range(start, stop), observation))


def _group(tables: Tables, observation: Observation, log: int) -> None:
    tables.begun.add(
        1,
        line=observation.line,
        row=0,
        log=log,
        group=tables.groups.number(observation.seen["group"]),
        position=observation.seen["position"],
        ts=observation.seen["ts_ms"],
    )


def _epoch(tables: Tables, observation: Observation, log: int) -> None:
    tables.epochs.add(
        1,
        line=observation.line,
        row=0,
        log=log,
        epoch=observation.seen["epoch"],
        ts=observation.seen["ts_ms"],
    )


_RECORDS: Final[dict[str, Callable[[Tables, Observation, int], None]]] = {
    "publish": _publish,
    "fire": _fire,
    "cancel": _cancel,
    "move": _move,
    "settle": _settle,
    "withdraw": _withdraw,
    "group": _group,
    "epoch": _epoch,
    "carry": _carry,
    "groups": _groups,
}
