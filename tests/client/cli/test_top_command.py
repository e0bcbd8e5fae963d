"""`chronos top` against a stub client."""

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field

import pytest

from chronosdb.client import NodeStats, TopicStats
from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from chronosdb.wire.errors import AuthError, ChronosError, Timeout
from tests.client.cli.stub_client import StubClient

ONCE = ("top", "--once", "--interval", "0.1")


@dataclass
class Reader(StubClient):
    """A stub client that returns statistics for one topic."""

    pending: int
    upcoming: list[int]
    #: The errors that the next `stats` calls raise; None means success.
    outcomes: list[ChronosError | None] = field(default_factory=list)

    async def stats(self) -> NodeStats:
        if self.outcomes and (outcome := self.outcomes.pop(0)) is not None:
            raise outcome
        counts = (0, 0, 0, 0, self.pending, 0, 0, 0, 0)
        topic = TopicStats("t", 1, *counts, lateness=[0, 0], upcoming=self.upcoming)
        return NodeStats("n", "c", "1", 0, 1000, 1, 0, 0, 0, [1], [topic])


@pytest.mark.parametrize(
    ("pending", "upcoming", "due", "bars"),
    [
        (0, [], ["0", "0", "0"], ""),
        (9, [], ["≥ 0", "≥ 0", "≥ 0"], ""),
        (9, [2, 0, 0, 0, 0, 0, 2], ["2", "2", "≥ 4"], "█ █"),
        (4, [2, 0, 0, 0, 0, 0, 2], ["2", "2", "4"], "█ █"),
        (9, [1, *[0] * 59], ["1", "1", "1"], "█"),
    ],
)
def test_incomplete_upcoming_counts_are_shown_as_lower_bounds(
    capsys: pytest.CaptureFixture[str],
    *,
    pending: int,
    upcoming: list[int],
    due: list[str],
    bars: str,
) -> None:
    assert run(ONCE, connect=Reader(pending, upcoming).connect) is Exit.OK
    row = capsys.readouterr().out.splitlines()[-1].split("\t")
    assert row[:5] == ["t", str(pending), *due]
    assert row[-1] == bars.ljust(20)


@pytest.mark.long
def test_top_retries_during_an_outage_unless_once_is_set(
    capsys: pytest.CaptureFixture[str],
) -> None:
    node = Reader(0, [], [None, Timeout("away"), Timeout("away"), None, AuthError("go away")])
    words = ("top", "--json", "--interval", "0.1")
    assert run(words, connect=node.connect) is Exit.ERROR
    out, err = capsys.readouterr()
    assert len(out.splitlines()) == 1
    assert err == "error: go away\n"
    node.outcomes = [None, Timeout("away")]
    assert run((*words, "--once"), connect=node.connect) is Exit.TRY_AGAIN


@pytest.mark.long
def test_the_screen_keeps_the_last_sample_during_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    drawn: list[tuple[str, int]] = []

    class Screen:
        def draw(self, title: str, _columns: object, rows: Sequence[object], **_: object) -> None:
            drawn.append((title[:9], len(rows)))

    monkeypatch.setattr("chronosdb.client.cli.top.screen", lambda: nullcontext(Screen()))
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    node = Reader(0, [], [None, Timeout("away"), None, AuthError("go away")])
    assert run(("top", "--interval", "0.1"), connect=node.connect) is Exit.ERROR
    assert drawn == [("n  versio", 1), ("no respon", 1), ("n  versio", 1)]
