"""The order and the atomicity of the work that threads leave in the event loop's selector."""

import selectors
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from chronosdb.client.sync.selector import SharedSelector


class Loop:
    """Takes turns by hand, and runs other threads' work where the selector would sleep."""

    def __init__(self):
        self.wakes = []
        self.applied = []
        self.selector = SharedSelector(lambda: self.wakes.append(None))

    def sleep(self, meanwhile=lambda: None):
        """Return the timeout with which the loop has slept."""

        def select(_, timeout):
            meanwhile()
            return timeout

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(selectors.DefaultSelector, "select", select)
            return self.selector.select(None)

    def count(self, meanwhile=lambda: None):
        def choose(previous):
            meanwhile()
            return [previous[0] + 1 if previous else 0]

        return self.selector.decide(choose, self.applied.extend)

    def defer(self):
        self.selector.defer(lambda: self.applied.append("deferred"))


@pytest.fixture
def loop():
    made = Loop()
    with made.selector:
        yield made


def test_decisions_apply_in_order_and_before_deferred_calls(loop):
    loop.sleep(lambda: (loop.count(), loop.defer(), loop.count()))
    assert loop.applied == [0, 1, "deferred"]


def test_nothing_is_decided_during_a_turn(loop):
    loop.sleep()
    assert loop.count() is None


def test_of_two_decisions_from_one_state_only_one_counts(loop):
    outcomes = []
    loop.sleep(lambda: outcomes.append(loop.count(meanwhile=loop.count)))
    assert outcomes == [None]
    assert loop.applied == [0]


def test_a_decision_that_a_turn_overtakes_does_not_count(loop):
    choosing = threading.Event()
    turned = threading.Event()
    outcomes = []

    def begin():
        outcomes.append(pool.submit(loop.count, lambda: (choosing.set(), turned.wait())))
        choosing.wait()

    with ThreadPoolExecutor() as pool:
        loop.sleep(begin)
        turned.set()
    assert outcomes[0].result() is None


def test_the_loop_does_not_sleep_on_a_call_that_was_deferred_in_its_turn(loop):
    loop.defer()
    assert loop.sleep() == 0


def test_a_stream_of_calls_wakes_the_loop_once_and_an_idle_loop_does_not_poll(loop):
    busy = [loop.sleep(lambda: (loop.defer(), loop.defer())) for _ in range(3)]
    assert [*busy, loop.sleep(), loop.sleep()] == [None, 0.001, 0.001, 0.001, None]
    assert len(loop.wakes) == 1
    loop.sleep(loop.defer)
    assert len(loop.wakes) == 2
