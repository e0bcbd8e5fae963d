"""A request keeps its meaning on the way to a node of the previous release, and from its clients."""

from itertools import product
from typing import get_args

import pytest

from chronosdb.node.peers import former_messages
from chronosdb.node.peers.stateless_messages import RescheduleEvents
from chronosdb.wire import former
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW
from chronosdb.wire.limits import OLDEST_LEVEL
from chronosdb.wire.messages.selecting import Reach

PLACE = m.ReplayPlace(9, 5, 0)
BATCH = memoryview(b"batch")


def reuse(**fields):
    return m.ReuseIds(3, "t", 1, BATCH, bytes(16), 2, 4, **fields)


def requests():
    for reach, offset in product(get_args(Reach), (None, 0)):
        one = m.Selector(b"a", b"k", offset, reach=reach)
        user = "ann" * (reach == "running")
        yield m.ChangeEvent(0, "t", 1, one, None, 4 * (offset is None), user)
        if reach == "pending":
            yield m.ChangeEvent(0, "t", 1, one, 5)
    yield m.ChangeEvent(0, "t", 1, m.Selector(b"a", None, 7, reach="retries"), NOW, group="g")
    for reach, task in product(get_args(Reach), (None, "pay")):
        many = m.Selector(None, b"k", None, task, 10, 20, reach)
        user = "ann" * (reach == "running")
        yield m.CancelEvents(3, "t", 1, many, (reach != "pending", 5, 6), 9, True, "a" * 32, user)
        if reach == "pending":
            yield m.ListEvents(3, "t", 1, many, (5, 6), 9, 100)
            yield m.CountEvents(3, "t", 1, many, task and (5, 6))
            yield RescheduleEvents("t", 1, many, (5, 6), 9, 30)
    many = m.Selector(key=b"k", start_ms=10, end_ms=20)
    for cancel_id in (None, "a" * 32):
        yield m.RestoreEvents(3, "t", 1, many, 1, 2, True, False, PLACE, bytes(16), cancel_id)
    yield reuse(guard=m.Conditions(b"h", [("u", b"a")]))
    for reach in ({}, {"until": "started"}, {"waited_ms": 0}, {"waited_ms": 300}):
        yield reuse(**reach)
        yield reuse(**reach, max_wait_ms=7)
        yield reuse(**reach, if_pending="keep")
    yield reuse(if_pending="keep", until="started", is_job=True)


@pytest.mark.parametrize("new", list(requests()))
def test_a_request_is_the_same_after_both_translations(new):
    old = former_messages.former_request(new)
    assert old.level == OLDEST_LEVEL
    assert former_messages.current_request(old) == new


def test_a_job_is_a_plain_publish_to_the_previous_release():
    job = reuse(if_pending="compare", is_job=True)
    assert former.former_request(job) == m.Publish(3, "t", 1, BATCH, 2, 4)


def test_every_former_request_is_covered():
    kinds = {type(former_messages.former_request(one)) for one in requests()}
    assert kinds == set(former_messages.FORMER_REQUESTS)


@pytest.mark.parametrize(
    ("old", "response"),
    [
        (m.CountByTask(3, "t", 0, 0, 1, None, None, "a"), m.Counted(3, 7, (5, 6))),
        (
            m.CancelWhere(3, "t", 0, 0, 1, None, None, 1, dry_run=False),
            m.CancelledEvents(3, 7, (False, 5, 6), 99, has_id=True),
        ),
    ],
)
def test_a_response_is_the_same_after_both_translations(old, response):
    sent = former.former_response(old, response)
    assert type(sent) is old.response
    assert former.current_response(sent) == response
