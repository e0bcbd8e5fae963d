"""Tasks that ask in the same turn share a read, and none depends on another's fate."""

import pytest
import trio

from chronosdb.common.gathering import Gatherer


async def gather(read, keys, *, limit=10, cancelled=()):
    gatherer = Gatherer(read, limit, trio.Event, trio.lowlevel.checkpoint)
    found = {}

    async def get(key):
        with trio.move_on_after(0.5 if key in cancelled else 100):
            try:
                found[key] = await gatherer.get("source", key)
            except KeyError as error:
                found[key] = error

    async with trio.open_nursery() as nursery:
        for key in keys:
            nursery.start_soon(get, key)
    return found


@pytest.mark.parametrize(("limit", "sizes"), [(10, [6]), (4, [2, 4])])
async def test_callers_share_reads_up_to_the_limit(limit, sizes):
    reads = []

    async def read(_, keys):
        reads.append(len(keys))
        return {key: key * 2 for key in keys}

    assert await gather(read, range(6), limit=limit) == {key: key * 2 for key in range(6)}
    assert sorted(reads) == sizes


async def test_a_key_that_a_read_leaves_out_is_read_again():
    async def read(_, keys):
        return {keys[0]: True}

    assert await gather(read, range(4)) == dict.fromkeys(range(4), True)


async def test_an_error_reaches_only_the_caller_of_its_key():
    async def read(_, keys):
        return {key: {0: "a", 2: "c"}[key] for key in keys[:1]}

    found = await gather(read, range(3))
    assert isinstance(found.pop(1), KeyError)
    assert found == {0: "a", 2: "c"}


@pytest.mark.parametrize("cancelled", [{0, 1}, {1, 2}, {0, 2}])
@pytest.mark.usefixtures("autojump_clock")
async def test_a_cancelled_caller_holds_up_no_other(cancelled):
    async def read(_, keys):
        await trio.sleep(1)
        return dict.fromkeys(keys, True)

    assert set(await gather(read, range(3), cancelled=cancelled)) == {0, 1, 2} - cancelled
