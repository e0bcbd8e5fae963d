"""No event waits in a busy worker while others work (I34). Real workers run in virtual time."""

from collections import Counter
from itertools import pairwise

import pytest
import trio
from msgspec.structs import replace

from chronosdb.client.consuming.starts import Starts
from chronosdb.client.consuming.window import Window
from chronosdb.node.groups.subscription import Subscription
from chronosdb.node.partition.delivering.members import Member
from chronosdb.node.partition.delivering.slots import Slots
from chronosdb.wire import partition_for
from tests.support.fleet import LONG_S, fleet_of, jobs
from tests.support.http_api import Api


@pytest.fixture
def sent(monkeypatch):
    """The size of each delivery."""
    counts = []
    deliver = Subscription.deliver

    def counting(self, message, count):
        counts.append(count)
        deliver(self, message, count)

    monkeypatch.setattr(Subscription, "deliver", counting)
    return counts


@pytest.fixture
def released(monkeypatch):
    """Workers set no windows, like those of 0.7.0."""
    monkeypatch.setattr(Subscription, "share", Member.share)


@pytest.fixture(params=["present", "released"])
def any_workers(request):
    if request.param == "released":
        request.getfixturevalue("released")


@pytest.mark.long
@pytest.mark.parametrize("mode", ["shared", "keyed", "fair"])
@pytest.mark.usefixtures("any_workers")
async def test_a_backlog_does_not_wait_behind_a_long_job(node, db, mode):
    async with fleet_of(node) as fleet:
        for _ in range(3):
            await fleet.add(mode=mode)
        await db.publish_many("t", jobs(LONG_S if n in {0, 300} else 0.02 for n in range(600)))
        await trio.sleep(15)
        assert fleet.longest_overtaken_s(600) < 1.2


@pytest.mark.long
@pytest.mark.usefixtures("any_workers")
@pytest.mark.parametrize("quick", [200, 400])
async def test_events_that_a_quick_worker_has_announced_do_not_wait_behind_a_long_job(
    node, db, quick
):
    async with fleet_of(node) as fleet:
        await db.publish_many("t", jobs([0.2] * 300, "slow"))
        await fleet.add()
        await trio.sleep(1)
        await fleet.add()
        await db.publish_many("t", jobs([0] * quick + [LONG_S] + [0.2] * 100))
        await trio.sleep(80)
        assert fleet.starts[f"{quick + 1}"] - fleet.starts[f"{quick}"] < 1.5


@pytest.mark.long
@pytest.mark.usefixtures("any_workers")
async def test_a_worker_hands_back_what_it_has_from_other_nodes(nodes):
    await nodes.topic(partitions=3)
    async with nodes.library() as db, fleet_of(nodes) as fleet:
        await fleet.add()
        await db.publish_many("t", jobs([LONG_S], "long"))
        await trio.sleep(1)
        await fleet.add()
        await db.publish_many("t", jobs([0.1] * 60))
        await trio.sleep(7)
        assert len(fleet.starts) == 61


@pytest.mark.long
@pytest.mark.usefixtures("any_workers")
async def test_an_urgent_event_leaves_a_worker_that_is_busy_with_another_topic(node, db):
    await db.create_topic("urgent")
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add("urgent", "t")
        await db.publish_many("t", jobs([LONG_S] + [0.2] * 100))
        await trio.sleep(2)
        for n in range(6):
            await db.publish("urgent", "0", message_id=f"urgent{n}")
            await trio.sleep(1)
            assert f"urgent{n}" in fleet.starts


@pytest.mark.long
@pytest.mark.usefixtures("any_workers")
async def test_an_urgent_event_is_next_although_all_workers_were_busy(node, db):
    await db.create_topic("urgent")
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add("urgent", "t")
        await db.publish_many("t", jobs([20] * 9))
        await trio.sleep(2)
        await db.publish_many("urgent", jobs([1.01] * 4, "urgent"))
        await trio.sleep(23)
        assert sum(name.startswith("urgent") for name in fleet.starts) == 4


@pytest.mark.long
@pytest.mark.parametrize("second", range(3, 10))
async def test_a_lone_urgent_event_goes_to_the_first_worker_that_is_free(node, db, sent, second):
    await db.create_topic("urgent")
    async with fleet_of(node) as fleet:
        for _ in range(4):
            await fleet.add("urgent", "t")
        await db.publish_many("t", jobs([LONG_S, 10, LONG_S, LONG_S] + [LONG_S] * 4))
        await trio.sleep(second)
        sent.clear()
        await db.publish("urgent", "0", message_id="urgent")
        await trio.sleep(10)
        assert fleet.starts["urgent"] == pytest.approx(fleet.starts["1"] + 10, abs=0.1)
        assert sum(sent) <= 4


@pytest.mark.long
async def test_an_urgent_event_from_another_node_is_next(nodes):
    await nodes.topic(partitions=3)
    async with nodes.library() as db, fleet_of(nodes) as fleet:
        await db.create_topic("urgent", 3)
        for _ in range(2):
            await fleet.add("urgent", "t")
        await db.publish_many("t", jobs([2] * 40))
        await trio.sleep(2.5)
        for n in range(9):
            await db.publish("urgent", "0", message_id=f"urgent{n}")
            await trio.sleep(2)
            assert f"urgent{n}" in fleet.starts


@pytest.mark.long
async def test_slow_workers_serve_all_nodes_in_turn(nodes):
    await nodes.topic(partitions=3)
    async with nodes.library() as db, fleet_of(nodes) as fleet:
        for _ in range(2):
            await fleet.add()
        await db.publish_many("t", jobs([1] * 150))
        await trio.sleep(15)
        started = Counter(partition_for(None, name.encode(), 3) for name in fleet.starts)
        assert min(started[partition] for partition in range(3)) >= 7


@pytest.mark.long
async def test_a_node_that_sends_nothing_barely_delays_the_others(nodes, monkeypatch):
    await nodes.topic(partitions=3)
    async with nodes.library() as db, fleet_of(nodes) as fleet:
        for _ in range(2):
            await fleet.add()
        await db.publish_many("t", jobs([1] * 150))
        await trio.sleep(1.5)
        nodes_of = {}
        answered = Window._answered

        def is_silent(window):
            return nodes_of.setdefault("first", window._connection) is window._connection

        send = Window._make
        monkeypatch.setattr(
            Window, "_answered", lambda self, reply: is_silent(self) or answered(self, reply)
        )
        monkeypatch.setattr(
            Window,
            "_make",
            lambda self, n: replace(
                made := send(self, n), until=0 if is_silent(self) else made.until
            ),
        )
        await trio.sleep(8.9)
        assert len(fleet.starts) == 22


@pytest.mark.long
async def test_the_events_of_a_silent_node_do_not_keep_a_slot_empty(nodes, monkeypatch):
    await nodes.topic(partitions=3)
    async with nodes.library() as db, fleet_of(nodes) as fleet:
        for _ in range(2):
            await fleet.add()
        await db.publish_many("t", jobs([1] * 150))
        await trio.sleep(1.5)
        silent = []
        note_delivery = Starts.note_delivery

        def hear_all_but_one(starts, age_s):
            silent[:] = silent or [starts]
            if starts is not silent[0]:
                note_delivery(starts, age_s)

        monkeypatch.setattr(Starts, "note_delivery", hear_all_but_one)
        monkeypatch.setattr(Starts, "_ping", unless(silent, Starts._ping))
        monkeypatch.setattr(Starts, "_end_wait", unless(silent, Starts._end_wait))
        monkeypatch.setattr(Subscription, "take_back", lambda *_: None)
        await trio.sleep(9)
        assert len(fleet.starts) >= 20


def unless(excluded, method):
    return lambda one, *arguments: one in excluded or method(one, *arguments)


@pytest.mark.long
async def test_slow_handlers_of_equal_priority_take_turns(node, db):
    await db.create_topic("other")
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add("other", "t", step=0)
        await db.publish_many("t", jobs([1] * 50))
        await db.publish_many("other", jobs([1] * 50, "other"))
        await trio.sleep(9.5)
        assert 9 <= sum(name.startswith("other") for name in fleet.starts) <= 11


@pytest.mark.long
async def test_a_node_that_does_not_answer_delays_a_less_urgent_event_once(node, db, monkeypatch):
    await db.create_topic("urgent")
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add("urgent", "t")
        monkeypatch.setattr(Window, "_answered", lambda *_: None)
        await db.publish_many("t", jobs([1] * 20))
        await trio.sleep(10)
        assert len(fleet.starts) == 20


async def test_an_event_that_comes_back_has_used_no_rate(node, db):
    async with fleet_of(node) as fleet:
        await db.create_group("t", "g")
        await db.update_group("t", "g", rate=0.01)
        async with db.consume("t", group="g", mode="shared"):
            await db.publish_many("t", jobs([0]))
            await trio.sleep(1)
            await db.pause_group("t", "g")
            await trio.sleep(1)
        await fleet.add()
        await db.resume_group("t", "g")
        await trio.sleep(1)
        assert "0" in fleet.starts


@pytest.mark.long
async def test_a_backlog_in_one_partition_gets_every_third_delivery(node, db):
    await db.create_topic("wide", 6)
    keys = {partition_for(key.encode(), b"", 6): key for key in map(str, range(50))}
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add("wide")
        await db.publish_many("wide", jobs([0.4] + [1] * 99, "old", key=keys[0]))
        await trio.sleep(2.5)
        for n in range(1, 6):
            await db.publish_many("wide", jobs([1] * 99, f"new{n}-", key=keys[n]))
        await trio.sleep(20)
        assert sum(name.startswith("new") for name in list(fleet.starts)[-30:]) == 20


@pytest.mark.long
@pytest.mark.usefixtures("released")
async def test_released_workers_pass_a_lone_urgent_event_at_no_fixed_pace(node, db, sent):
    """Otherwise it could be with the wrong worker whenever jobs of whole seconds end."""
    await db.create_topic("urgent")
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add("urgent", "t")
        await db.publish_many("t", jobs([LONG_S] * 2))
        await trio.sleep(2)
        await db.publish("urgent", "0")
        await trio.sleep(2)
        moved_at = []
        for step in range(200):
            sent.clear()
            await trio.sleep(0.05)
            moved_at += [step] * len(sent)
        assert len({later - earlier for earlier, later in pairwise(moved_at)}) > 3


@pytest.mark.long
@pytest.mark.usefixtures("any_workers")
async def test_nothing_moves_while_all_workers_are_in_long_jobs(node, db, sent):
    async with fleet_of(node) as fleet:
        for _ in range(3):
            await fleet.add()
        await db.publish_many("t", jobs([LONG_S] * 900))
        await trio.sleep(10)
        assert len(fleet.starts) == 3
        sent.clear()
        await trio.sleep(100)
        assert not sent


@pytest.mark.long
async def test_quick_workers_get_each_event_once(node, db, sent):
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add()
        await db.publish_many("t", jobs([0.001] * 2000))
        await trio.sleep(1.2)
        assert len(fleet.starts) == 2000
        assert sum(sent) == 2000


def test_an_ack_makes_no_room_while_a_surplus_is_on_its_way_back():
    slots = Slots(4)
    slots.enforce(is_enforced=True)
    slots.add(4)
    slots.begin_delivery(4, 0, is_idle=True)
    slots.add(4)
    slots.distrust()
    slots.end(1, 100)
    assert slots.room(100, is_idle=False) == 0


def test_the_share_of_a_worker_that_runs_dry_grows_in_few_round_trips():
    slots = Slots(1)
    for round_trip in range(5):
        slots.held = slots.room(50 * round_trip, is_idle=False) + 1
        slots.end(slots.held, 50 * round_trip)
    assert slots.room(250, is_idle=False) > 256


@pytest.mark.long
async def test_a_worker_with_many_credits_gets_them_at_once(node, db, sent):
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add(credits=1000)
        await db.publish_many("t", jobs([0.0001] * 1000))
        await trio.sleep(1)
        assert len(fleet.starts) == 1000
        assert len(sent) < 5


@pytest.mark.long
@pytest.mark.usefixtures("any_workers")
async def test_a_worker_with_many_credits_hands_back_what_waits_behind_a_long_job(node, db):
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add(credits=1000)
        await db.publish_many("t", jobs([LONG_S] + [0.02] * 1500))
        await trio.sleep(2)
        assert "1" in fleet.starts


async def test_an_only_worker_keeps_its_buffer(node, db, sent):
    async with fleet_of(node) as fleet:
        await fleet.add()
        await db.publish_many("t", jobs([1] * 9))
        await trio.sleep(10)
        assert sent == [9]


@pytest.mark.long
async def test_a_burst_finds_quick_workers_ready(node, db, sent):
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add()
        for burst in "ab":
            sent.clear()
            await db.publish_many("t", jobs([0.001] * 400, burst))
            await trio.sleep(60)
        assert len(sent) < 5


@pytest.mark.long
async def test_workers_that_keep_pace_keep_their_next_urgent_event(node, db):
    await db.create_topic("urgent")
    await db.publish_many("urgent", jobs([1] * 30, "urgent"))
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add("urgent", "t")
            await trio.sleep(0.3)
        await trio.sleep(3)
        await db.publish_many("t", jobs([LONG_S] * 9))
        await trio.sleep(10)
        assert "0" not in fleet.starts


@pytest.mark.long
@pytest.mark.parametrize("rate", [1, 2])
async def test_workers_with_a_rate_of_their_own_reach_it(node, db, rate):
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add(rate=rate)
        await db.publish_many("t", jobs([0] * 200))
        await trio.sleep(29.9)
        assert len(fleet.starts) == 2 * 30 * rate


@pytest.mark.long
async def test_a_consumer_of_batches_keeps_its_buffer_beside_a_worker(node, db):
    async with db.consume("t", group="g", mode="shared", credits=50) as events:
        await db.publish_many("t", jobs([0.1] * 200))
        async with fleet_of(node) as fleet:
            await fleet.add()
            await trio.sleep(5)
            assert len(await events.poll()) == 50


async def test_a_forced_reset_takes_back_the_buffers(node, db):
    async with fleet_of(node) as fleet:
        await fleet.add()
        await db.publish_many("t", jobs([5] * 10))
        await trio.sleep(1)
        await db.reset_group("t", "g", to="latest", force=True)
        await trio.sleep(20)
        assert list(fleet.starts) == ["0"]


def test_a_quick_workers_buffer_is_refilled_in_large_frames():
    slots = Slots(4, ahead=300)
    slots.held = 294
    assert slots.room(0, is_idle=False) == 0
    assert slots.room(0, is_idle=True) == 10
    slots.held = 200
    assert slots.room(0, is_idle=False) == 104


@pytest.mark.usefixtures("any_workers")
async def test_a_waiting_pull_gets_the_events_of_a_busy_worker(node, db):
    async with fleet_of(node) as fleet:
        await fleet.add()
        await db.publish_many("t", jobs([LONG_S, 1]))
        await trio.sleep(5)
        answer = await Api(node).post("/topics/t/groups/g/pull", wait="3s")
        assert [event["message_id"] for event in answer["events"]] == ["1"]
