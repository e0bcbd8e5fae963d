"""The beat scheduler that several processes run at once."""

import datetime as dt
from contextlib import ExitStack
from functools import partial
from hashlib import sha256
from itertools import pairwise
from unittest.mock import Mock, patch
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.beat import Scheduler as CeleryScheduler
from celery.exceptions import ImproperlyConfigured
from celery.schedules import BaseSchedule, crontab, schedule

from chronosdb.client import InvalidArgument, Timeout
from chronosdb.client.sync import connect
from chronosdb.contrib.celery import Scheduler
from chronosdb.contrib.celery.beat_store import CLAIM_MS, BeatRelease, BeatStore, EntryId
from chronosdb.contrib.celery.names import uuid_of
from chronosdb.contrib.celery.occurrences import ask, following, upcoming
from tests.contrib.celery_support import Site, close_clients
from tests.support.waiting import blocking_until as until

pytestmark = pytest.mark.long

HOUR_MS = 3_600_000


def ms(text: str) -> int:
    return int(dt.datetime.fromisoformat(text).timestamp() * 1000)


@pytest.fixture
def db(server):
    with connect(server) as client:
        yield client
    close_clients(server)


class Beat(Scheduler):
    """A scheduler whose clock the test sets."""

    now_ms = 0

    def _now_ms(self):
        return self.now_ms

    def run_at(self, now_ms):
        self.now_ms = now_ms
        while not self.tick():
            pass


@pytest.fixture
def beats(server, name):
    """Return a function that starts a scheduler at some time. The entry "e" is hourly."""
    with ExitStack() as stack:

        def start(now_ms, every=3600, **settings):
            app = stack.enter_context(
                Celery(broker=f"chronos://{server}/{name}", set_as_current=False)
            )
            entries = {"e": {"task": "t", "schedule": every}}
            app.conf.update(beat_schedule=entries, result_expires=None, **settings)
            stack.callback((beat := Beat(app)).close)
            beat.run_at(now_ms)
            return beat

        yield start


@pytest.fixture
def start_ms():
    return int(dt.datetime.now(dt.UTC).timestamp() * 1000) // HOUR_MS * HOUR_MS


def sent(db, name, times_ms):
    """Wait for as many tasks as there are times, and tell whether they are those occurrences."""
    wanted = [uuid_of(f"{name}.celery__beat/e/{one}") for one in times_ms]
    until(lambda: len(list(db.replay(f"{name}.celery"))) >= len(wanted))
    return [event.message_id for event in db.replay(f"{name}.celery")] == wanted


def test_schedulers_that_started_at_different_times_send_each_occurrence_once(
    db, name, beats, start_ms
):
    first = beats(start_ms + 5)
    second = beats(start_ms + 70_000)
    for hour in (1, 2):
        first.run_at(start_ms + hour * HOUR_MS)
        second.run_at(start_ms + hour * HOUR_MS + 900)
    assert sent(db, name, [start_ms + HOUR_MS, start_ms + 2 * HOUR_MS])


def test_a_process_of_0_4_0_shares_its_occurrences(db, name, beats, start_ms):
    def send_as_released(due_ms):
        occurrence = f"{name}.celery__beat/e/{due_ms}"
        with db.transaction(id=f"beat-{sha256(occurrence.encode()).hexdigest()}") as tx:
            tx.publish(f"{name}.celery", b"", message_id=uuid_of(occurrence))
            tx.publish(topic, str(due_ms), message_id="e", after="400d", replace=True)
        return not tx.duplicate

    db.create_topic(topic := f"{name}.celery__beat")
    db.create_topic(f"{name}.celery")
    hours_ms = [start_ms + hour * HOUR_MS for hour in range(4)]
    assert send_as_released(hours_ms[0])
    beat = beats(hours_ms[1] + 600_000)
    assert send_as_released(hours_ms[2])
    beat.run_at(hours_ms[2])
    beat.run_at(hours_ms[3])
    assert not send_as_released(hours_ms[3])
    assert sent(db, name, hours_ms)
    assert db.get(topic, "e").payload == b"%d" % hours_ms[3]


def test_a_claim_holds_for_a_time_and_its_takeover_sends_once(db, name, beats, start_ms):
    slow = beats(start_ms + 5)
    other = beats(start_ms + 5)
    due_ms = start_ms + HOUR_MS
    calls = []

    def stall(entry, **options):
        for late_ms in (CLAIM_MS - 1, CLAIM_MS):
            other.run_at(due_ms + late_ms)
            calls.append(other.apply_async.call_count)
        entry.options["task_id"] = "late"
        Beat.apply_async(slow, entry, **options)

    slow.apply_async = stall
    other.apply_async = Mock(wraps=other.apply_async)
    slow.run_at(due_ms)
    assert calls == [0, 1]
    assert sent(db, name, [due_ms])


def test_an_outage_before_the_commit_does_not_repeat_apply_async(db, name, beats, start_ms):
    beat = beats(start_ms + 5)
    with patch.object(beat, "apply_async", wraps=beat.apply_async) as apply_async:
        with patch.object(beat._broker.db, "transaction", side_effect=Timeout("no node")):
            beat.run_at(start_ms + HOUR_MS)
        beat.run_at(start_ms + HOUR_MS + 1000)
    assert apply_async.call_count == 1
    assert sent(db, name, [start_ms + HOUR_MS])


def test_deleted_topics_are_created_again(db, name, beats, start_ms):
    beat = beats(start_ms + 5)
    for hour, topic in enumerate(["celery__beat", "celery"], 1):
        beat.run_at(start_ms + hour * HOUR_MS)
        db.delete_topic(f"{name}.{topic}")
    beat.run_at(start_ms + 3 * HOUR_MS)
    assert sent(db, name, [start_ms + 3 * HOUR_MS])


def test_an_error_that_no_retry_cures_ends_beat(server):
    app = Celery(broker=f"chronos://{server}?timeout=soon", set_as_current=False)
    with pytest.raises(InvalidArgument, match="timeout"):
        Scheduler(app).tick()


def test_only_the_last_occurrence_is_made_up_after_all_were_down(db, name, beats, start_ms):
    beats(start_ms + 5)
    for _ in range(2):
        beats(start_ms + 5 * HOUR_MS + 600_000)
    assert sent(db, name, [start_ms + 5 * HOUR_MS])


def test_a_crontab_is_not_made_up_past_its_starting_deadline(db, name, beats, start_ms):
    beat = beats(start_ms + 5, crontab(minute=0), beat_cron_starting_deadline=300)
    beat.run_at(start_ms + HOUR_MS + 301_000)
    beat.run_at(start_ms + 2 * HOUR_MS + 299_000)
    assert sent(db, name, [start_ms + 2 * HOUR_MS])


def test_each_occurrence_passes_through_apply_entry(db, name, beats, start_ms):
    def monitored(scheduler, entry, **options):
        entry.options["headers"] = {"monitor": entry.name}
        apply_entry(scheduler, entry, **options)

    apply_entry = CeleryScheduler.apply_entry
    with patch.object(CeleryScheduler, "apply_entry", monitored):
        beats(start_ms + 5).run_at(start_ms + HOUR_MS)
    [event] = db.replay(f"{name}.celery")
    assert event.json()["headers"]["monitor"] == "e"


@pytest.mark.usefixtures("db")
@pytest.mark.parametrize(
    "clock",
    [
        lambda now: now + dt.timedelta(minutes=20),
        lambda now: now.replace(microsecond=0) - dt.timedelta(days=400, minutes=20),
        lambda now: now.replace(tzinfo=None),
        lambda now: now.astimezone(ZoneInfo("Asia/Kolkata")),
    ],
    ids=["ahead", "behind", "naive", "zoned"],
)
@pytest.mark.parametrize("rule", [partial(crontab, minute=0), partial(schedule, 2500)])
def test_a_schedule_on_another_clock_is_sent_when_celery_sends_it(server, name, clock, rule):
    def minutes_of(kind, broker):
        start = dt.datetime.now(dt.UTC).replace(hour=0, minute=5, second=0, microsecond=0)
        now = start
        minutes = []
        with Celery(broker=broker, set_as_current=False) as app:
            app.now = lambda: now
            own = rule(nowfun=lambda: clock(now), app=app)
            app.conf.update(
                beat_schedule={"e": {"task": "t", "schedule": own}}, result_expires=None
            )
            scheduler = kind(app)
            scheduler.send_task = lambda *_, **__: minutes.append(round((now - start).seconds / 60))
            while now < start + dt.timedelta(hours=3):
                now += dt.timedelta(seconds=max(scheduler.tick(), 0) + 0.02)
        return minutes

    theirs = minutes_of(CeleryScheduler, "memory://")
    assert len(theirs) >= 3
    assert minutes_of(Scheduler, f"chronos://{server}/{name}") == theirs


def test_what_cannot_work_is_refused_at_the_start(beats):
    with pytest.raises(ImproperlyConfigured, match="entry 'e' cannot be computed"):
        beats(0, BaseSchedule())
    with pytest.raises(ImproperlyConfigured, match="chronos://"):
        Scheduler(Celery(broker="memory://", set_as_current=False))


@pytest.mark.parametrize(
    ("rule", "after", "expected"),
    [
        (schedule(90), "2030-01-01T00:01:30Z", "2030-01-01T00:03:00Z"),
        (schedule(86400, relative=True), "2030-03-30T23:00:00Z", "2030-03-31T22:00:00Z"),
        (crontab(minute="*/15"), "2030-01-01T00:14:59.999Z", "2030-01-01T00:15:00Z"),
        (crontab(minute=0, hour=9), "2030-03-30T08:00:00Z", "2030-03-31T07:00:00Z"),
        (crontab(minute=0, hour=9), "2030-10-26T07:00:00Z", "2030-10-27T08:00:00Z"),
        (crontab(0, 0, day_of_month=29, month_of_year=2), "2030-01-01T00:00Z", "2032-02-28T23:00Z"),
    ],
)
def test_occurrences_are_in_the_applications_zone(rule, after, expected):
    rule.app = app = Celery(set_as_current=False)
    app.conf.timezone = "Europe/Berlin"
    assert following(rule, ms(after)) == ms(expected)


@pytest.mark.parametrize("start", ["2030-03-30T22:00Z", "2030-10-26T22:00Z"])
def test_a_crontab_moves_forward_through_a_change_of_the_clocks(start):
    app = Celery(set_as_current=False)
    app.conf.timezone = "Europe/Berlin"
    for rule in (crontab(minute="*/20", app=app), crontab(minute=30, hour=2, app=app)):
        times = range(ms(start), ms(start) + 6 * HOUR_MS, 600_000)
        assert all(following(rule, one) > one for one in times)


def test_a_subclass_of_crontab_rests_after_a_run_in_a_repeated_hour():
    class Own(crontab):
        def is_due(self, last_run_at):
            return super().is_due(last_run_at)

    app = Celery(set_as_current=False)
    app.conf.timezone = "Europe/Berlin"
    second_pass = "2030-10-27T01:15Z"
    rule = Own(30, 2, app=app, nowfun=lambda: dt.datetime.fromisoformat(second_pass))
    assert not ask(rule, rule.now().astimezone(app.timezone), rule.is_due)[0]


def test_recent_occurrences_are_all_due_and_of_old_ones_the_last():
    assert upcoming(schedule(1), 1_000_000, 1_030_500) == 1_001_000
    assert upcoming(schedule(1), 1_000_000, 9_000_000_500) == 9_000_000_000


def test_a_starting_process_does_not_overwrite_a_run_that_another_sends_meanwhile(db, name):
    now_ms = int(dt.datetime.now(dt.UTC).timestamp() * 1000)
    running = BeatStore(db, name, "app")
    running.create()

    def send():
        with db.transaction() as tx:
            running.record(tx, EntryId("e", "task", "celery"), "e", sent_ms[-1] + 100, None)
        sent_ms.append(sent_ms[-1] + 100)

    class Overtaken(BeatStore):
        def last_ms(self, key):
            last_ms = super().last_ms(key)
            send()
            return last_ms

    sent_ms = [running.resume("e", "e", "UTC", [], now_ms)]
    releases = [BeatRelease("UTC", {"e": "e"}, now_ms)]
    Overtaken(db, name, "app").resume("e", "e", "UTC", releases, now_ms)
    assert running.last_ms("e") == sent_ms[-1]


@pytest.mark.soak
def test_three_processes_that_are_killed_in_turn_send_100_occurrences_once(
    server, db, name, tmp_path
):
    site = Site(
        f"chronos://{server}/{name}",
        tmp_path,
        beat_scheduler="chronosdb.contrib.celery:Scheduler",
        result_expires=None,  # Otherwise Celery adds an entry of its own.
        beat_schedule={"e": {"task": "record", "schedule": 0.1, "args": ["tick"]}},
    )
    db.create_topic(topic := f"{name}.celery")
    with ExitStack() as stack:
        processes = [stack.enter_context(site.command("beat")) for _ in range(3)]
        for turn in range(4):
            until(lambda turn=turn: len(list(db.replay(topic))) >= 25 * (turn + 1), within_s=90)
            processes[turn].kill()
            if turn < 3:
                processes.append(stack.enter_context(site.command("beat")))
    markers = (one for one in db.replay(f"{name}.celery__beat") if one.message_id == "e")
    first_ms, *times_ms = (int(one.payload) for one in markers)
    events = list(db.replay(topic))[:100]
    assert len(events) == 100
    assert 0 < times_ms[0] - first_ms <= 100
    assert {later - earlier for earlier, later in pairwise(times_ms)} == {100}
    ids = [uuid_of(f"{name}.celery__beat/e/{one}") for one in times_ms]
    assert [event.message_id for event in events][: len(ids)] == ids[:100]
