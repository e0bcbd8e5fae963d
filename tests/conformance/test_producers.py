"""What every client's publishes promise."""

from itertools import count

import pytest

from chronosdb.wire import partition_for
from tests.conformance.proxy import FAULTS
from tests.conformance.scene import until

pytestmark = pytest.mark.long

STEPS = [{"id": name, "key": "k", "replace": name == "b"} for name in "abc"]


async def stored(scene):
    return [event.message_id async for event in scene.db.replay(scene.topic)]


async def test_publishes_of_a_key_keep_their_order_whatever_their_options(scene):
    scene.needs("publishes with ids")
    await scene.create()
    assert await (await scene.start(publish=STEPS)).wait() == 0
    assert await stored(scene) == list("abc")


@pytest.mark.soak
@pytest.mark.parametrize("fault", FAULTS)
async def test_no_fault_of_one_message_stores_an_event_twice_or_out_of_order(scene, fault):
    scene.needs("publishes with ids")
    for number in count(4):  # If the handshake fails, so does `connect`.
        await scene.create()
        scene.proxy.faults = {scene.proxy.count + number: fault}
        assert await (await scene.start(publish=STEPS)).wait() == 0
        assert await stored(scene) == sorted(scene.ids("published")) == list("abc")
        if scene.proxy.faults:
            break


async def test_a_full_partition_delays_no_other(scene):
    scene.needs("publishes with ids")
    await scene.create(2, max_pending=1)
    full, free = (
        next(k for k in "abcdef" if partition_for(k.encode(), b"", 2) == n) for n in (0, 1)
    )
    await scene.db.publish(scene.topic, b"", message_id="filler", key=full, after="1d")
    producer = await scene.start(publish=[{"id": k, "key": k, "after": "1d"} for k in (full, free)])
    await until(lambda: scene.ids("published"))
    await scene.db.cancel(scene.topic, "filler")
    await producer.wait()
    assert scene.ids("published") == [free, full]
