"""Both entrances select the same events, also beside nodes of the previous release."""

import pytest
import trio

from chronosdb.client import CancelPeriod
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW
from chronosdb.wire.errors import InvalidArgument
from tests.support.feature_levels import NAMES, mixed
from tests.support.http_api import Api


async def fill(db):
    """Publish to each of two names six pending events and three queued ones."""
    await db.create_topic("t", 3)
    await db.create_group("t", "g")
    for task in "a", "b":
        for n in range(9):
            after = "1h" if n < 6 else None
            await db.publish("t", b"", message_id=f"{task}{n}", meta={"task": task}, after=after)
    await trio.sleep(1)


@pytest.mark.long
@pytest.mark.parametrize("old", [NAMES, NAMES[1:], ()])
async def test_the_library_selects_events_during_an_upgrade(autojump_clock, old):
    async with mixed(autojump_clock, old) as nodes, nodes.library() as db:
        await fill(db)
        assert await db.count_pending("t", task="a") == 6
        assert len([one async for one in db.pending("t", task="b")]) == 6
        assert (await db.reschedule("t", "a0", after="2h")).outcome == "rescheduled"
        assert (await db.cancel("t", "a8", running=True)).outcome == "cancelled"
        assert await db.cancel_where("t", task="a", queued=True) == 8
        assert await db.cancel_where("t") == 6
        assert await db.cancel_where("t", running=True) == 3


@pytest.mark.long
async def test_http_selects_events_during_an_upgrade(autojump_clock):
    async with mixed(autojump_clock, NAMES[1:]) as nodes, nodes.library() as db:
        await fill(db)
        api = Api(nodes["n1"])
        assert (await api.get("/topics/t/count", task="a"))["count"] == 6
        assert len((await api.get("/topics/t/events"))["events"]) == 12
        assert (await api.post("/topics/t/reschedule", task="b", after="2h"))["count"] == 6
        for name in "a6", "a7", "a8":
            event = await db.get("t", name)
            place = {"partition": event.partition, "offset": event.offset}
            changed = await api.delete("/topics/t/event", message_id=name, queued=True, **place)
            assert changed["outcome"] == "cancelled"
        assert (await api.post("/topics/t/cancel", all=True))["count"] == 12
        assert (await api.post("/topics/t/cancel", all=True, retries=True))["count"] == 3


@pytest.mark.long
@pytest.mark.parametrize("old", [NAMES, NAMES[1:], ()])
async def test_an_undo_restores_only_its_own_cancel_during_an_upgrade(autojump_clock, old):
    async with mixed(autojump_clock, old) as nodes, nodes.library() as db:
        await fill(db)
        periods = {"a": CancelPeriod(), "b": CancelPeriod()}
        for task, period in periods.items():
            await db.cancel_where("t", task=task, period=period)
        assert (await db.restore_cancelled("t", cancel_id=periods["a"].cancel_id)).restored == 6
        undone = await Api(nodes["n1"]).post("/topics/t/restore", cancel_id=periods["b"].cancel_id)
        assert undone["count"] == 6


async def test_a_place_finds_its_event_over_http_after_a_split(node, db):
    first = await db.publish("t", b"1", message_id="a", key="k")
    await db.publish("t", b"2", message_id="a", key="k", replace=True, after="1h")
    await db.split_topic("t", 8)
    place = {"message_id": "a", "partition": first.partition, "offset": first.offset}
    assert (await Api(node).get("/topics/t/story", **place))["state"] == "fired"
    await Api(node).delete("/topics/t/event", queued=True, **place)
    assert (await Api(node).get("/topics/t/story", **place))["withdrawn"]
    assert (await db.get("t", "a")).state == "pending"


@pytest.mark.parametrize(
    "fields",
    [
        (m.ChangeEvent, m.Selector(key=b"k")),
        (m.ChangeEvent, m.Selector(b"a", task="pay")),
        (m.ChangeEvent, m.Selector(b"a", end_ms=5)),
        (m.ChangeEvent, m.Selector(b"a", reach="queued"), 5),
        (m.ChangeEvent, m.Selector(b"a", reach="retries"), NOW, 0, "", "g"),
        (m.CancelEvents, m.Selector(b"b"), None, 9, False),
        (m.CancelEvents, m.Selector(offset=5), None, 9, False),
        (m.ListEvents, m.Selector(reach="queued"), None, 9),
        (m.CountEvents, m.Selector(b"a")),
        (m.RestoreEvents, m.Selector(b"a"), 0, 1, True, False, None, bytes(16)),
        (m.RestoreEvents, m.Selector(task="pay"), 0, 1, True, False, None, bytes(16)),
    ],
)
async def test_a_request_refuses_a_selector_that_it_would_not_obey(node, db, fields):
    await db.publish("t", b"", message_id="a", key="k", after="1h")
    with pytest.raises(InvalidArgument):
        await (await node.connect()).call(fields[0], "t", 0, *fields[1:])
    assert await db.count_pending("t") == 1
