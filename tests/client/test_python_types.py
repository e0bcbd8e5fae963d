"""Mistakes with the library's argument types, and the type checking of a user's program."""

import datetime as dt
import math
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from chronosdb.client import Event, ImplausibleTimeWarning, InvalidArgument
from chronosdb.testing import Broker

NOW_S = 1_893_456_000
NAIVE = dt.datetime(2031, 1, 1)  # noqa: DTZ001 - the mistake under test


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"at": NOW_S * 10**9}, InvalidArgument, "invalid at.*nanoseconds"),
        ({"expires_at": NOW_S * 10**6}, InvalidArgument, "invalid expires_at.*microseconds"),
        ({"after": NOW_S + 60.5}, InvalidArgument, "looks like a timestamp.*use at="),
        ({"expires_after": NOW_S * 1000 + 5}, InvalidArgument, "timestamp.*use expires_at="),
        ({"expires_at": NAIVE}, TypeError, "^expires_at cannot be a naive"),
        ({"after": dt.timedelta(seconds=-1)}, InvalidArgument, "after must be 0 to"),
        ({"json": 1}, TypeError, "either a payload or json="),
        ({"payload": None}, TypeError, "either a payload or json="),
        ({"payload": {"a": 1}}, InvalidArgument, "use json="),
        ({"payload": None, "json": math.nan}, InvalidArgument, "cannot be encoded"),
        ({"payload": None, "json": object()}, InvalidArgument, "cannot be encoded"),
    ],
)
async def test_a_mistake_is_rejected_with_the_argument_name(
    chronos_broker, arguments, error, message
) -> None:
    async with chronos_broker.connect() as db:
        with pytest.raises(error, match=message):
            await db.publish("t", **{"payload": b"", **arguments})


@pytest.mark.parametrize("number", [60, 20300105, 203001050900])
async def test_an_implausible_number_warns_at_the_callers_line(chronos_broker, number: int) -> None:
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        for call in (
            lambda: db.publish_many("t", [Event(payload=b"", schedule_ts=number)]),
            lambda: db.cancel_where("t", start=number),
            lambda: db.schedules.preview(every=60, start=number),
        ):
            with pytest.warns(ImplausibleTimeWarning, match="means 197") as caught:
                await call()
            assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize("number", [60, 20300105, 203001050900])
@pytest.mark.parametrize("name", ["at", "expires_at"])
async def test_an_implausible_time_of_an_event_is_refused(chronos_broker, name, number) -> None:
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        with pytest.raises(InvalidArgument, match="means 197"):
            await db.publish("t", b"", **{name: number})


async def test_small_times_under_a_virtual_clock_and_huge_bounds_do_not_warn(autojump_clock):  # noqa: ARG001
    async with Broker(start=0) as broker, broker.connect() as db:
        await db.create_topic("t")
        await db.publish("t", b"", at=60_000)
        await db.publish("t", b"", after=60 * 365 * 86_400)
        assert await db.count_pending("t", start=0, end=2**62) == 2


async def test_publishing_at_now_again_is_a_duplicate(chronos_broker) -> None:
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        await db.publish("t", b"", message_id="a", at="now")
        await chronos_broker.advance(seconds=1)
        assert (await db.publish("t", b"", message_id="a", at="now")).duplicate


async def test_a_payload_that_is_not_json_names_the_event(chronos_broker) -> None:
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        await db.publish("t", b"\xff", message_id="a")
        with pytest.raises(ValueError, match='event "a" is not JSON'):
            (await db.get("t", "a")).json()


@pytest.mark.soak
def test_a_users_program_passes_strict_mypy(tmp_path: Path) -> None:
    """The check runs outside the repository, against the installed package."""
    program = shutil.copy(Path(__file__).with_name("typed_program.py"), tmp_path)
    command = [sys.executable, "-m", "mypy", "--strict", program]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
