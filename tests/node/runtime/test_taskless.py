"""In virtual time, a turn can do no more than under the driver."""

import trio

from tests.support.in_process import topic_broker


async def test_a_turn_cannot_take_a_lock_of_trio(clock):
    errors = []

    def take_lock():
        try:
            trio.Lock().acquire_nowait()
        except RuntimeError as error:
            errors.append(str(error))

    async with topic_broker(clock) as (node, _):
        [partition] = node.node.mode.partition_manager.open_partitions()
        partition._committer._loop.senders.soon(take_lock)
        await node.wait(1)
    assert errors == ["must be called from async context"]
