"""The id of a bulk cancel undoes exactly that cancel."""

import pytest
import trio

from chronosdb.client import CancelPeriod, InvalidArgument, RestoreResult, prepare_event
from chronosdb.testing.threads import InlineThreads
from tests.node.api.support import FAR_MS, pending, publish, topic
from tests.support import http_api
from tests.support.in_process import START_MS


async def cancel_all(db, **options):
    period = CancelPeriod()
    await db.cancel_where("t", period=period, **options)
    return period.cancel_id


@pytest.mark.parametrize("options", [{}, {"queued": True}, {"retries": True}])
async def test_other_cancels_of_the_same_millisecond_stay(clock, options):
    async with topic(clock, 3) as (_, db):
        await publish(db, *"abc")
        await db.cancel("t", "a")
        cancel_id = await cancel_all(db, **options)
        await publish(db, *"defg")
        await cancel_all(db)
        assert await db.restore_cancelled("t", cancel_id=cancel_id) == RestoreResult(restored=2)
        assert await pending(db) == ["b", "c"]


@pytest.mark.parametrize("how", ["id", "key", "transaction"])
async def test_an_event_that_was_cancelled_again_stays_cancelled(clock, how):
    async with topic(clock) as (node, db):
        await publish(db, "paid", key="ann")
        await publish(db, "open", key="bob")
        cancel_id = await cancel_all(db)
        if how == "transaction":
            async with db.transaction() as tx:
                tx.cancel("t", "paid", key="ann")
        else:
            await (db.cancel("t", "paid") if how == "id" else db.cancel_where("t", key="ann"))
        await node.crash()
        node.views.discard()
        await node.start()
        result = await db.restore_cancelled("t", cancel_id=cancel_id)
        assert result == RestoreResult(restored=1, cancelled_again=1)
        assert await pending(db) == ["open"]


async def test_a_retry_of_a_cancel_by_key_is_no_second_cancel(clock):
    async with topic(clock) as (_, db):
        await publish(db, "a", "b", key="ann")
        await db.cancel("t", "a")
        period = CancelPeriod()
        for _ in range(2):
            await db.cancel_where("t", key="ann", period=period)
        await db.restore_cancelled("t", cancel_id=period.cancel_id)
        assert await pending(db) == ["b"]


@pytest.mark.long
@http_api.everywhere
async def test_a_cancel_is_undone_over_http(clock, start):
    async with start(clock) as (api, _):
        await http_api.publish(api, 9, at=FAR_MS)
        cancel_id = (await api.post("/topics/t/cancel", all=True))["cancel_id"]
        await api.delete("/topics/t/events/e0")
        done = await api.post("/topics/t/restore", cancel_id=cancel_id)
        assert done["count"] == 8
        assert done["left_alone"]["cancelled_again"] == 1
        await api.post("/topics/t/restore", 400, cancel_id="")


@pytest.mark.parametrize(("first_ms", "moved_ms"), [(1000, 9000), (9000, 1000), (8000, 9000)])
async def test_a_moved_event_is_still_a_repeat_and_fires_once_on_time(clock, first_ms, moved_ms):
    async with topic(clock) as (_, db):
        await publish(db, "a", at=START_MS + first_ms)
        await db.reschedule("t", "a", at=START_MS + moved_ms)
        await cancel_all(db)
        await trio.sleep(2)
        await db.restore_cancelled("t", overdue="deliver")
        assert (await db.publish("t", b"a", message_id="a", at=START_MS + first_ms)).duplicate
        await trio.sleep(10)
        fired = [(one.schedule_ts, one.fired_ts) async for one in db.replay("t", by="fired")]
        assert fired == [(START_MS + moved_ms, START_MS + max(moved_ms, 2000))]


async def test_retry_now_finds_the_retries_of_an_id_that_was_armed_again(clock):
    async with topic(clock) as (_, db), db.consume("t", group="g", mode="shared") as events:
        for name in ("cart", "other", "cart"):
            await db.publish("t", b"", message_id=name, replace=True)
            await (await anext(events)).nack("1h")
        await db.publish("t", b"", message_id="cart", after="1d", replace=True)
        assert await db.retry_now("t", "g", ids=["cart"]) == 2


@pytest.mark.parametrize("lost_id", ["", None])
async def test_a_lost_cancel_id_restores_nothing(clock, lost_id):
    async with topic(clock) as (_, db):
        await publish(db, "a")
        await cancel_all(db)
        with pytest.raises(InvalidArgument, match="32 hexadecimal digits"):
            await db.restore_cancelled("t", cancel_id=lost_id)
        assert await pending(db) == []


async def test_an_undo_does_not_wait_for_a_read_per_event(clock, monkeypatch):
    reads = []
    read = InlineThreads.read_on_loop
    monkeypatch.setattr(InlineThreads, "read_on_loop", lambda *call: reads.append(read(*call)))
    async with topic(clock) as (_, db):
        events = [prepare_event("t", b"", key=str(n), at=FAR_MS) for n in range(1000)]
        await db.publish_many("t", events)
        cancel_id = await cancel_all(db)
        reads.clear()
        assert (await db.restore_cancelled("t", cancel_id=cancel_id)).restored == 1000
    assert 0 < len(reads) < 400
