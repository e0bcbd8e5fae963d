"""A client whose clock is wrong counts relative times from the node's."""

import time
from types import SimpleNamespace

import pytest

from chronosdb.client import sync
from chronosdb.client.runtime.wall_clock import WallClock
from chronosdb.testing import LocalNode

SKEW_MS = 1000


class Machine:
    """A client's two clocks."""

    def __init__(self):
        self.own_ms = 1_000_000
        self.steady_ms = 0
        self.clock = WallClock(lambda: self.own_ms, lambda: self.steady_ms)

    def wait(self, ms):
        self.own_ms += ms
        self.steady_ms += ms

    def compare(self, ahead_ms, round_trip_ms=0, skew_ms=SKEW_MS):
        asked_ms = self.own_ms
        self.wait(round_trip_ms)
        self.clock.compare(asked_ms + ahead_ms, asked_ms, skew_ms)

    @property
    def correction_ms(self):
        return self.clock.now_ms() - self.own_ms


@pytest.mark.parametrize(
    ("ahead_ms", "options", "correction_ms"),
    [
        (900, {}, 0),
        (5000, {}, 5000),
        (-5000, {}, -5000),
        (1500, {"round_trip_ms": 600}, 0),
        (5000, {"round_trip_ms": 2000}, 0),
        (5000, {"skew_ms": 0}, 0),
    ],
)
def test_only_a_certain_difference_is_corrected(ahead_ms, options, correction_ms):
    machine = Machine()
    machine.compare(ahead_ms, **options)
    assert machine.correction_ms == correction_ms


def test_a_correction_ends_when_the_clients_clock_is_set():
    machine = Machine()
    machine.compare(5000)
    machine.own_ms += 5000
    assert machine.correction_ms == 0
    assert machine.clock.wants_reading


def test_a_clock_that_stands_still_follows_the_nodes():
    machine = Machine()
    machine.compare(-500_000)
    machine.steady_ms += 3000
    assert machine.clock.now_ms() == 503_000


def test_a_correction_is_measured_again_and_reported_once(caplog):
    machine = Machine()
    machine.compare(5000)
    assert not machine.clock.wants_reading
    machine.wait(10_000)
    assert machine.clock.wants_reading
    machine.compare(-7000)
    assert machine.correction_ms == -7000
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("own_clock", [False, True])
def test_a_delay_counts_from_the_nodes_time(monkeypatch, caplog, own_clock):
    behind = SimpleNamespace(
        time_ns=lambda: time.time_ns() - 3600 * 10**9, monotonic_ns=time.monotonic_ns
    )
    monkeypatch.setattr("chronosdb.client.runtime.seams.time", behind)
    # With this limit, even a slow handshake is a certain reading.
    with (
        LocalNode(max_clock_skew_ms=60_000) as node,
        sync.connect(node.address, timeout=60, own_clock=own_clock) as db,
    ):
        db.create_topic("t")
        before_ms = node.now_ms
        db.publish("t", b"", message_id="a", after="10m")
        assert (db.get("t", "a").schedule_ts >= before_ms + 599_000) != own_clock
    assert caplog.text.count("behind the ChronosDB node's") == (not own_clock)
