"""Other libraries' subclasses of `datetime` and `timedelta` mean what the plain values do."""

import datetime as dt
from importlib import import_module
from zoneinfo import ZoneInfo

import pytest

from chronosdb.client import Event, InvalidArgument, prepare_event
from chronosdb.common.json_payload import payload_of

pytestmark = pytest.mark.long  # The libraries are slow to import.

#: In the second pass of a repeated hour.
TIME = dt.datetime(2030, 10, 27, 2, 30, 0, 1500, ZoneInfo("Europe/Berlin"), fold=1)
TIME_MS = 1_919_295_000_002
SPAN = dt.timedelta(days=8, milliseconds=1500)
SPAN_MS = 691_201_500

TIMES = {
    "pendulum": lambda module: module.instance(TIME),
    "pandas": lambda module: module.Timestamp(TIME),
    "freezegun.api": lambda module: module.datetime_to_fakedatetime(TIME).replace(fold=1),
}
SPANS = [
    ("pendulum", lambda module: module.duration(weeks=1, days=1, seconds=1.5)),
    ("pendulum", lambda module: module.datetime(2030, 1, 1) + SPAN - module.datetime(2030, 1, 1)),
    ("pandas", lambda module: module.Timedelta(SPAN)),
]


@pytest.fixture(params=TIMES)
def time(request):
    return TIMES[request.param](import_module(request.param))


@pytest.fixture(params=SPANS, ids=["duration", "interval", "pandas"])
def span(request):
    name, make = request.param
    return make(import_module(name))


@pytest.fixture
async def client(chronos_broker):
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        yield db


async def test_a_time_is_taken_by_events_and_schedules(client, time):
    await client.publish("t", b"", message_id="new", at=time)
    await client.publish("t", b"", message_id="moved", after="1h")
    await client.reschedule("t", "moved", at=time)
    await client.publish_many("t", [Event(payload=b"", schedule_ts=time)])
    assert [one.schedule_ts async for one in client.pending("t", start=time)] == [TIME_MS] * 3
    assert await client.schedules.preview(every="1d", start=time, count=1) == [TIME_MS]
    stored = await client.schedules.put("s", "t", b"", cron="@daily", tz=time.tzinfo)
    assert stored.tz == "Europe/Berlin"


async def test_a_duration_is_taken_by_events_and_schedules(client, span):
    assert prepare_event("t", b"", at=TIME, expires_after=span).expires_ts == TIME_MS + SPAN_MS
    times = await client.schedules.preview(every=span, start=TIME, count=2)
    assert times == [TIME_MS, TIME_MS + SPAN_MS]


def test_a_duration_is_an_interval_of_celery_beat(span):
    schedule = import_module("celery.schedules").schedule(span)
    assert import_module("chronosdb.contrib.celery.occurrences").following(schedule, 1) == SPAN_MS


def test_json_is_that_of_the_plain_values(time, span):
    given = [time, time.astimezone(dt.UTC), time.date(), span]
    plain = [TIME, TIME.astimezone(dt.UTC), TIME.date(), SPAN]
    assert payload_of(None, given) == payload_of(None, plain)


def test_the_time_of_a_frozen_clock_is_taken():
    with import_module("freezegun").freeze_time("2030-01-01"):
        now = dt.datetime.now(dt.UTC)
        event = prepare_event("t", json=now, at=now)
    assert event.schedule_ts == 1_893_456_000_000
    assert event.payload == b'"2030-01-01T00:00:00Z"'


def test_a_nanosecond_rounds_up():
    time = import_module("pandas").Timestamp("2030-01-01 00:00:00.000000001Z")
    assert prepare_event("t", b"", at=time).schedule_ts == 1_893_456_000_001


@pytest.mark.parametrize("argument", ["at", "json"])
def test_a_missing_time_is_refused(argument):
    with pytest.raises(InvalidArgument, match="NaT is a missing value"):
        prepare_event("t", **{"json": 1, argument: import_module("pandas").NaT})
