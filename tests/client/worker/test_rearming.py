"""A handler that arms its own timer again in its transaction."""

import pytest
import trio

from chronosdb.client import Delivery, Worker


@pytest.mark.parametrize(
    ("options", "runs", "fails"),
    [({}, 2, True), ({"replace": True}, 3, False), ({"message_id": None}, 3, False)],
)
@pytest.mark.parametrize("key", [None, "k"])
async def test_the_timer_goes_on_or_fails(chronos_broker, caplog, *, key, options, runs, fails):
    seen = []
    worker = Worker()

    @worker.handler("t", group="g")
    async def handle(event: Delivery) -> None:
        seen.append(event.message_id)
        async with event.transaction() as tx:
            again = {"message_id": event.message_id, **options}
            tx.publish("t", event.payload, key=key, after=1, **again)

    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        await db.publish("t", b"poll", key=key, message_id="parcel-7")
        async with worker.running(db):
            await trio.sleep(2.5)
    assert len(seen) == runs
    assert ("pass replace=True" in caplog.text) == fails
