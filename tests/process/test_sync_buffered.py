"""The blocking client's buffered calls do not wait for its thread, and keep their guarantees."""

import random
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager

import anyio
import pytest

from chronosdb import client
from chronosdb.client import ConnectionLost, Event, InvalidArgument, Worker
from chronosdb.client.sync import SyncClient, SyncDelivery, connect
from chronosdb.client.sync.bridge import Bridge
from tests.support.soak import soak_after

pytestmark = pytest.mark.long


@pytest.fixture
def db(server):
    with connect(server, timeout=20) as connected:
        yield connected


@pytest.fixture
def topic(db):
    return db.create_topic(uuid.uuid4().hex).name


def fill(db, topic, count):
    db.publish_many(topic, [Event(payload=b"%d" % n) for n in range(count)])


@contextmanager
def stopped_loop(db):
    """Keep the client's event loop inside a turn, and fail if the block waits for it."""
    meeting = threading.Barrier(2, timeout=10)
    db._bridge.soon(lambda: (meeting.wait(), meeting.wait()))
    meeting.wait()
    try:
        yield
    finally:
        meeting.wait()


def test_an_ack_counts_at_once_and_is_sent_before_the_block_ends(db, topic):
    fill(db, topic, 1)
    with db.consume(topic, group="g") as events:
        batch = next(events.batches())
        with stopped_loop(db):
            batch[0].ack_nowait()
            assert batch[0].settled
            assert not batch[0].pin()
    assert db.group(topic, "g").lag == 0


@pytest.mark.parametrize(("has_seen_stop", "state"), [(False, "acked"), (True, "stopped")])
def test_only_a_stop_that_was_seen_before_the_ack_prevents_it(db, topic, has_seen_stop, state):
    db.publish(topic, b"", message_id="a")
    with db.consume(topic, group="g") as events:
        event = next(events)
        db.cancel(topic, "a", running=True)
        while not event.is_stopping:
            time.sleep(0.01)
        if has_seen_stop:
            assert event.stop_requested
            event.ack_nowait()
        else:
            with stopped_loop(db):
                event.ack_nowait()
                assert event.stop_requested
        assert event.settled
    assert [one.state for one in db.story(topic, "a").groups] == [state]


def test_a_send_waits_only_while_the_buffer_is_full(db, topic):
    with db.publisher(topic, max_buffered=3) as publisher, ThreadPoolExecutor() as pool:
        with stopped_loop(db):
            handles = [publisher.send(b"") for _ in range(3)]
            fourth = pool.submit(publisher.send, b"")
            assert wait([fourth], timeout=0.2).not_done
        assert [one.result().offset for one in (*handles, fourth.result())] == [0, 1, 2, 3]


def test_an_interrupted_send_frees_its_room(db, topic, monkeypatch):
    def interrupt(*_):
        monkeypatch.undo()
        raise KeyboardInterrupt

    with db.publisher(topic, max_buffered=1) as publisher:
        monkeypatch.setattr(Bridge, "defer", interrupt)
        with pytest.raises(KeyboardInterrupt):
            publisher.send(b"")
        publisher.flush()
        with stopped_loop(db):
            sent = publisher.send(b"")
    assert sent.result().offset == 0


def test_errors_are_raised_by_the_call_that_causes_them(db, topic):
    fill(db, topic, 9)
    with db.publisher(topic) as publisher, pytest.raises(InvalidArgument):
        publisher.send(b"", message_id="")
    with pytest.raises(ConnectionLost, match="publisher is closed"):
        publisher.send(b"")
    with db.consume(topic, group="g") as events:
        event = next(events)
        with pytest.raises(InvalidArgument):
            events.receive(-1)
        db.close()
        for call in (event.ack_nowait, events.receive, publisher.send):
            with pytest.raises(ConnectionLost, match="client is closed"):
                call()


def test_a_loop_takes_most_events_without_the_event_loop(db, topic, monkeypatch):
    fill(db, topic, 5000)
    calls = []
    call = Bridge.call
    monkeypatch.setattr(Bridge, "call", lambda self, f: calls.append(f) or call(self, f))
    with db.consume(topic, group="g") as events:
        for position in range(5000):
            event = next(events)
            assert event.position == position
            event.ack_nowait()
    assert len(calls) < 2500


def test_a_thread_that_stops_iterating_strands_no_event(db, topic):
    fill(db, topic, 200)
    with db.consume(topic, group="g", mode="shared") as events:
        for _ in range(100):
            next(events).ack_nowait()
        events.close()
        assert list(events) == []
        with db.consume(topic, group="g", mode="shared") as others:
            assert sorted(others.receive(10).position for _ in range(100)) == list(range(100, 200))


@pytest.fixture
def _frequent_switches():
    usual = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(usual)


@pytest.mark.usefixtures("_frequent_switches")
@pytest.mark.parametrize("seed", soak_after(2, range(8)))
def test_threads_start_each_event_once_unless_it_was_cancelled(db, seed):
    rng = random.Random(seed)
    topic = db.create_topic(uuid.uuid4().hex, rng.choice((1, 8))).name
    names = [str(n) for n in range(4000)]
    options = [{}, {"mode": "shared", "slots": 4}, {"mode": "shared"}][seed % 3]
    started = []
    cancelled = []

    def work():
        for event in events:
            started.append(event.message_id)
            event.ack_nowait()

    with ThreadPoolExecutor(4) as pool:
        with db.publisher(topic, max_buffered=rng.choice((50, 10_000))) as publisher:
            list(pool.map(lambda name: publisher.send(b"", message_id=name), names))
        with db.consume(topic, group="g", **options, credits=rng.choice((16, 256))) as events:
            threads = [pool.submit(work) for _ in range(rng.randint(2, 4))]
            while db.group(topic, "g").lag:
                name = str(len(started) + rng.randrange(300))
                if db.cancel(topic, name, queued=True).outcome == "cancelled":
                    cancelled.append(name)
        assert not any(one.exception() for one in threads)
    assert sorted([*started, *set(cancelled)], key=int) == names


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_handlers_sends_and_ack_take_effect(db, server, topic, backend):
    copies = db.create_topic(f"{topic}-copies").name
    fill(db, topic, 1)
    worker = Worker()

    @worker.handler(topic, group="g")
    def copy(event: SyncDelivery, db: SyncClient):
        with db.publisher(copies, max_buffered=50) as publisher:
            for n in range(200):
                publisher.send(b"%d" % n)
        event.ack_nowait()
        raise RuntimeError("after the ack")

    async def main():
        async with client.connect(server) as connected:
            await worker.run(connected, signals=False, max_events=1)

    anyio.run(main, backend=backend)
    assert [int(one.payload) for one in db.replay(copies)] == list(range(200))
    assert db.group(topic, "g").lag == 0
