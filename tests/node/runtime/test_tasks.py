import pytest
import trio

from chronosdb.node.runtime.clocks.backoff import Backoff
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.wire.errors import NotFound


def test_delays_double_up_to_the_limit_until_reset():
    backoff = Backoff(1, 5)
    assert [backoff.next_s() for _ in range(5)] == [1, 2, 4, 5, 5]
    backoff.reset()
    assert backoff.next_s() == 1


async def test_an_error_lets_running_calls_finish_and_starts_no_more(clock):
    finished = []

    async def run(item):
        await trio.sleep(item)
        if item == 2:
            raise NotFound("gone")
        finished.append(item)

    with pytest.raises(NotFound):
        await run_each([1, 2, 3, 4], run, 2)
    assert finished == [1, 3]
    assert clock.current_time() == 4
