"""A worker's events are sent in batches, and do not hold up its control replies."""

from queue import Queue
from threading import Event

from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.notices import Notice, Notices


def notice(exchange, name):
    return Notice(Envelope(b"", None, None, {}, {}, exchange), name)


def test_a_reply_passes_the_events_that_wait_and_those_share_a_request():
    sent = Queue()
    answered = Event()

    def send(batch):
        sent.put([one.send_id for one in batch])
        if batch[0].send_id == "first":
            answered.wait()

    notices = Notices(send)
    notices.add(notice("celeryev", "first"))
    assert sent.get(timeout=30) == ["first"]
    for name in "abc":
        notices.add(notice("celeryev", name))
    notices.add(notice("reply.celery.pidbox", "pong"))
    assert sent.get(timeout=30) == ["pong"]
    answered.set()
    assert sent.get(timeout=30) == ["a", "b", "c"]
