"""`chronos schedule` against an in-process node."""

import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
from trio.testing import MockClock

from chronosdb.client import Client
from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from tests.support.in_process import broker

#: A time in 2096, beyond the test node's clock whatever the machine's uptime.
FAR_MS = 4_000_000_000_000

Lines = Callable[..., list[str]]


@asynccontextmanager
async def connect(_addresses: str, *, timeout: float) -> AsyncIterator[Client]:  # noqa: ASYNC109
    """Connect to a node with two schedules, the second of them paused."""
    assert timeout
    async with broker(MockClock()) as node, node.library(timeout_s=60) as db:
        await db.create_topic("orders")
        await db.schedules.put(
            "beat", "orders", b"tick", every=90, jitter=1.5, key=b"k", start=FAR_MS
        )
        await db.schedules.put(
            "report",
            "orders",
            b"\xff",
            cron="30 8 * * MON-FRI",
            tz="Europe/Paris",
            meta={"n": 1},
            start=FAR_MS,
            paused=True,
        )
        yield db


@pytest.fixture
def chronos(capsys: pytest.CaptureFixture[str]) -> Lines:
    """Return a function that runs `chronos schedule` and returns its output lines."""

    def call(*words: str, code: Exit = Exit.OK) -> list[str]:
        assert run(["schedule", *words], connect=connect) is code
        out, err = capsys.readouterr()
        return (err or out).splitlines()

    return call


def test_list_shows_the_next_occurrence(chronos: Lines) -> None:
    assert chronos("list") == [
        "schedule\ttopic\twhen\tnext",
        "beat\torders\tevery 90s\t2096-10-02T07:06:40.000Z",
        "report\torders\t30 8 * * MON-FRI Europe/Paris\tpaused",
    ]
    assert [json.loads(line)["schedule"] for line in chronos("list", "--json")] == [
        "beat",
        "report",
    ]


def test_intervals_keep_millisecond_precision(chronos: Lines) -> None:
    words = ("--every", "2007ms", "--start", str(FAR_MS), "--count", "3", "--json")
    times = [json.loads(line)["occurrence"] - FAR_MS for line in chronos("preview", *words)]
    assert times == [0, 2007, 4014]


def test_show_as_text_and_json(chronos: Lines) -> None:
    lines = chronos("show", "report")
    assert [line for line in lines if not line.startswith("generation")] == [
        "schedule      report",
        "topic         orders",
        "when          30 8 * * MON-FRI Europe/Paris",
        "next          paused",
        "start         2096-10-02T07:06:40.000Z",
        "clock change  gap shift, fold first",
        "catch up      all",
        "meta          n=1",
        "payload       base64:/w==",
    ]
    [line] = chronos("show", "beat", "--json")
    shown = json.loads(line)
    assert shown.pop("generation") > 0
    assert shown.pop("put") > 0
    assert shown == {
        "schedule": "beat",
        "topic": "orders",
        "cron": None,
        "every": 90.0,
        "tz": "UTC",
        "gap": "skip",
        "fold": "first",
        "start": FAR_MS,
        "end": None,
        "catch_up": "all",
        "jitter": 1.5,
        "expires_after": None,
        "overlap": "allow",
        "paused": False,
        "next": FAR_MS,
        "key": "k",
        "meta": {},
        "payload": "tick",
    }


def test_put_passes_every_option(chronos: Lines) -> None:
    words = ["--cron", "*/5 * * * *", "--tz", "Asia/Tokyo", "--gap", "shift", "--fold", "both"]
    words += ["--start", "2030-04-01T00:00:00Z", "--end", "2031-04-01T00:00:00Z", "--key", "k"]
    words += ["--meta", "a=b", "--catch-up", "2h", "--jitter", "30s", "--paused"]
    shown = json.loads(chronos("put", "new", "orders", "hello", *words, "--json")[0])
    stated = ("cron", "tz", "gap", "fold", "start", "end", "key", "meta", "catch_up", "jitter")
    assert [shown[name] for name in stated] == [
        "*/5 * * * *",
        "Asia/Tokyo",
        "shift",
        "both",
        1_901_232_000_000,
        1_932_768_000_000,
        "k",
        {"a": "b"},
        7200.0,
        30.0,
    ]
    assert shown["paused"]


def test_pause_resume_delete(chronos: Lines) -> None:
    assert "next          paused" in chronos("pause", "beat")
    assert "next          2096-10-03T06:30:00.000Z" in chronos("resume", "report")
    assert chronos("delete", "beat") == ["beat: deleted"]
    assert chronos("delete", "beat", "--json") == ['{"schedule": "beat", "deleted": true}']


def test_preview_of_a_stored_schedule_and_an_ad_hoc_rule(chronos: Lines) -> None:
    assert chronos("preview", "beat", "--count", "2") == [
        "2096-10-02T07:06:40.000Z",
        "2096-10-02T07:08:10.000Z",
    ]
    words = ["--cron", "30 2 * * *", "--tz", "Europe/Paris", "--after", "2030-03-30T12:00:00Z"]
    assert chronos("preview", *words, "--gap", "skip", "--count", "1") == [
        "2030-04-01T00:30:00.000Z"
    ]
    assert chronos("preview", *words, "--count", "1", "--gap", "shift", "--json") == [
        '{"occurrence": 1901151000000}'
    ]


@pytest.mark.parametrize(
    ("words", "code", "complaint"),
    [
        (["show", "gone"], Exit.NOT_FOUND, "no schedule 'gone'"),
        (["put", "s", "nowhere", "x", "--every", "1m"], Exit.NOT_FOUND, "nowhere"),
        (["put", "s", "orders", "x"], Exit.USAGE, "cron expression or an interval"),
        (["put", "s", "orders", "x", "--cron", "61 * * * *"], Exit.USAGE, "Bad minute"),
        (["put", "s", "orders", "x", "--every", "10"], Exit.USAGE, "no unit"),
        (["put", "s", "orders", "x", "--every", "1m", "--catch-up", "x"], Exit.USAGE, "duration"),
        (["put", "s", "orders", "x", "--cron", "0 0 * * *", "--tz", "Mars"], Exit.USAGE, "Mars"),
        (["preview"], Exit.USAGE, "NAME"),
        (["preview", "beat", "--every", "1m"], Exit.USAGE, "NAME"),
        (["preview", "report", "--tz", "UTC", "--end", "0"], Exit.USAGE, "with --tz, --end"),
    ],
)
def test_invalid_arguments_print_one_error_line(
    chronos: Lines, words: list[str], code: Exit, complaint: str
) -> None:
    [line] = chronos(*words, code=code)
    assert complaint in line


def test_expiry_overlap_and_trigger(chronos: Lines) -> None:
    options = ("--every", "1m", "--expires-after", "30s", "--overlap", "skip", "--json")
    put = json.loads(chronos("put", "sync", "orders", "x", *options)[0])
    assert put["expires_after"] == 30
    assert put["overlap"] == "skip"
    assert chronos("trigger", "beat")[0].startswith("beat: published beat/trigger/")
