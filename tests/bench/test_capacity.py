"""The search for the highest rate that keeps the latency bound."""

from dataclasses import replace

import pytest

from bench.day import Bound, TooSlow
from bench.errors import BenchError
from bench.pieces.capacity import confirm


def server(limit, beyond):
    def run(rate):
        if rate > 2 * limit:
            raise TooSlow
        good = {"published/s": rate, "publish p99 ms": 24, "late p99 ms": 24, "failed": 0}
        return good | beyond if rate > limit else good

    return run


@pytest.mark.parametrize(
    "beyond", [{"publish p99 ms": 25}, {"late p99 ms": 25}, {"failed": 1}, {"published/s": 900}]
)
def test_the_rate_falls_until_a_whole_run_keeps_the_bound(beyond):
    assert 875 <= confirm(server(1000, beyond), 3000)["events/s"] <= 1000


@pytest.mark.long
def test_the_publisher_stops_once_the_consumer_has_broken_the_bound(tmp_path):
    publisher = Bound(25, since_ms=1000, misses_left=1, mark=tmp_path / "broken")
    consumer = replace(publisher)
    consumer.note(999)
    consumer.note(1000)
    assert list(publisher.until_broken(iter(range(600)))) == list(range(600))
    consumer.note(1000)
    assert list(publisher.until_broken(iter(range(600)))) == []


def test_a_lost_event_is_reported_and_not_retried():
    assert confirm(server(1000, {"missing": 1, "late p99 ms": 99}), 1500)["missing"] == 1


def test_a_server_that_keeps_no_rate_is_an_error():
    with pytest.raises(BenchError, match="miss the bound"):
        confirm(server(1, {}), 300)
