"""Leases, releases and closing in the synchronous client, against a real node."""

import threading

import pytest

from tests.process.sync_thread import in_thread

pytestmark = pytest.mark.long


async def test_a_blocking_handler_keeps_its_lease_and_exits_without_a_failure(server):
    def work(db, _address):
        db.create_topic("jobs", ack_timeout_ms=1000, max_attempts=1)
        db.publish("jobs", b"")
        with db.consume("jobs", group="g") as events:
            with pytest.raises(SystemExit) as stopped, next(events):
                raise SystemExit(events.receive(timeout=2))
            assert stopped.value.code is None
            event = events.receive(timeout=10)
            assert event.attempt == 2
            event.ack_nowait()
        assert db.group("jobs", "g").lag == 0

    await in_thread(server, work)


async def test_close_from_another_thread_ends_the_iteration(server):
    def work(db, _address):
        with db.consume("t", group="g") as events:
            threading.Timer(0.1, events.close).start()
            assert list(events) == []
            assert events.closed

    await in_thread(server, work)
