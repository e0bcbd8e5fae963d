"""`get_many` and `cancel_many`."""

import pytest

from chronosdb.client import Event, InvalidArgument
from chronosdb.client.batch_lookup import check_names

NAMES = [(name, key) for name in "abcdefgh" for key in (None, "ann")]


async def fill(db, topic, partitions):
    """Store events in all states. Group g has finished "f", and "g" is its id's second event."""
    await db.create_topic(topic, partitions)
    await db.create_group(topic, "other", mode="shared")
    async with db.consume(topic, group="g", mode="shared") as events:
        await db.publish(topic, "f", message_id="f")
        await (await anext(events)).ack()
    for name, key, after in [("a", None, 60), ("b", "ann", 60), ("c", "bob", 60), ("g", None, 0)]:
        await db.publish(topic, name, message_id=name, key=key, after=after)
    await db.publish_many(topic, [Event(payload=b"", message_id=name, key="ann") for name in "de"])
    await db.publish(topic, "again", message_id="g", replace=True, after=60)
    await db.reschedule(topic, "a", after=90)


async def states(db, topic):
    stories = [await db.story(topic, name, key=key) for name, key in NAMES]
    return [one and (one.event.state, [group.state for group in one.groups]) for one in stories]


@pytest.mark.long
async def test_get_many_answers_as_get_does(db):
    await fill(db, "wide", 4)
    assert await db.get_many("wide", NAMES) == [await db.get("wide", n, key=k) for n, k in NAMES]


@pytest.mark.long
@pytest.mark.parametrize("queued", [False, True])
@pytest.mark.parametrize("partitions", [1, 4])
@pytest.mark.parametrize("key", [None, "ann"])
async def test_cancel_many_does_what_cancel_does(db, queued, partitions, key):
    names = [name for name in NAMES if name[1] == key]
    for topic in ("one", "many"):
        await fill(db, topic, partitions)
    expected = [await db.cancel("one", name, key=key, queued=queued) for name, _ in names]
    assert await db.cancel_many("many", names, queued=queued) == expected
    assert await states(db, "many") == await states(db, "one")
    assert (await db.group("many", "g")).lag == (await db.group("one", "g")).lag


async def test_home_only_finds_the_event_that_a_publish_would_meet(db):
    await db.publish("t", b"", message_id="a", key="ann")
    assert await db.get_many("t", [("a", "bob")]) == [None]
    assert (await db.get_many("t", [("a", "bob")], home_only=True))[0].key == b"ann"


async def test_events_that_exceed_one_response_all_arrive(db):
    events = [Event(payload=bytes([n]) * 700_000, message_id=str(n)) for n in range(0, 12, 2)]
    await db.publish_many("t", events)
    found = await db.get_many("t", [(str(n), None) for n in range(12)])
    assert [one.payload for one in found[::2]] == [one.payload for one in events]
    assert found[1::2] == [None] * 6


@pytest.mark.parametrize("events", [["e1"], [b"e1"], "e1", [("e1",)], [1]])
def test_a_bare_id_is_not_taken_for_an_id_and_a_key(events):
    with pytest.raises(InvalidArgument, match="pair of an id and a key"):
        check_names("t", events)
