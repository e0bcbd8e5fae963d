"""Turn leadership messages in the nodes' logs into traces for the checker (I9 to I11).

A new leader starts serving once its log is committed up to some LSN. That LSN is a high watermark
that no later leader may fall below.
"""

import re
from collections.abc import Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from tests.proof.history import Recorder

_LINE: Final = re.compile(
    r"(?P<at>\S+ \S+) INFO +chronosdb\.node\.replication\.leader: (?:partition )?"
    r"(?P<topic>\S+)/(?P<partition>\d+):"
    r" (?:leading epoch (?P<epoch>\d+)|serving from lsn (?P<lsn>\d+))"
)


def record_traces(recorder: Recorder, logs: Mapping[str, Path]) -> None:
    """Record each leader's epoch and starting LSN, in time order."""
    found = sorted(one for node, path in logs.items() for one in _epoch_starts(node, path))
    for _, node, _, seen in found:
        recorder.saw("trace", seen, node)


def _epoch_starts(node: str, path: Path) -> Iterator[tuple[datetime, str, int, dict[str, Any]]]:
    epochs: dict[tuple[str, int], int] = {}
    with path.open(errors="replace") as lines:
        for number, line in enumerate(lines):
            match = _LINE.match(line)
            if match is None:
                continue
            place = match["topic"], int(match["partition"])
            if match["epoch"]:
                epochs[place] = int(match["epoch"])
                continue
            seen = {
                "topic": place[0],
                "partition": place[1],
                # Treat all incarnations as one, because commits survive restarts.
                "life": 0,
                "epoch": epochs[place],
                "leads": 1,
                "hw": int(match["lsn"]),
            }
            yield datetime.fromisoformat(match["at"].replace(",", ".")), node, number, seen
