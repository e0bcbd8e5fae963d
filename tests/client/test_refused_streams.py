"""Generated streams, of which real nodes refuse some events. The others keep their order (I6)."""

from collections import defaultdict
from random import Random

import anyio
import pytest

from chronosdb.client import ChronosError, Conflict, Event, InvalidArgument, Overloaded
from chronosdb.node.api.access import Policy
from tests.support.in_cluster import cluster

pytestmark = pytest.mark.long

CAUSES = ("invalid", "taken", "full", "overload")
EVENTS = 120


def overload(monkeypatch, is_refused):
    """Let nodes refuse publishes on arrival, as they do above a user's rate."""

    def charge(_policy, _events):
        if is_refused():
            raise Overloaded("slow down")

    monkeypatch.setattr(Policy, "charge", charge)


def stream(random, causes):
    """Yield the arguments of each send, and the class of its error or None."""
    has_large = random.random() < 0.3  # Then a batch takes several requests.
    for number in range(EVENTS):
        size = 600_000 if has_large and random.random() < 0.1 else 0
        send = {"payload": bytes(size), "message_id": f"e{number}", "key": random.choice("abc")}
        cause = random.choice(causes) if random.random() < 0.08 else None
        # A full topic still takes events that are due.
        after = "9d" if cause == "invalid" else random.choice(["1s", None])
        yield send | {"after": after}, {"invalid": InvalidArgument, "taken": Conflict}.get(cause)


async def judge(db, random, causes, monkeypatch):
    limit = random.choice([3, 10]) if "full" in causes else 0
    await db.create_topic("t", random.choice([1, 2]), max_delay_ms=86_400_000, max_pending=limit)
    sends = list(stream(random, causes))
    for send, error in sends:
        if error is Conflict:
            await db.publish("t", b"other", message_id=send["message_id"], key=send["key"])
    if "overload" in causes:
        overload(monkeypatch, lambda: random.random() < 0.15)
    handles = []
    async with db.publisher("t", max_batch=random.choice([1, 4, 15])) as publisher:
        for send, _ in sends:
            handles.append(await publisher.send(**send))
            if random.random() < 0.05:
                await anyio.sleep(random.choice([0.001, 0.01, 0.5]))
    offsets = defaultdict(list)
    errors = []
    for handle in handles:
        try:
            result = await handle
        except ChronosError as error:
            errors.append(type(error))
        else:
            errors.append(None)
            offsets[result.partition].append(result.offset)
    assert errors == [error for _, error in sends]
    assert offsets == {partition: sorted(set(found)) for partition, found in offsets.items()}


@pytest.mark.parametrize(
    "seed", [*range(8), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(8, 24))]
)
async def test_a_publisher_keeps_its_order(clock, monkeypatch, seed):
    random = Random(seed)
    causes = CAUSES[seed : seed + 1] or random.sample(CAUSES, random.randint(2, 4))
    async with cluster(clock, seed=seed) as nodes, nodes.library() as db:
        await judge(db, random, causes, monkeypatch)


async def test_a_large_publish_many_keeps_its_order(clock, monkeypatch):
    async with cluster(clock, "n1") as nodes, nodes.library() as db:
        await db.create_topic("t", 1)
        await db.publish("t", b"")
        refusals = iter([False, True])
        overload(monkeypatch, lambda: next(refusals, False))
        results = await db.publish_many("t", [Event(payload=bytes(600_000))] * 20)
    assert [result.offset for result in results] == list(range(1, 21))


async def test_a_batch_is_tried_behind_one_that_never_finds_room(clock):
    async with cluster(clock) as nodes, nodes.library() as db:
        await db.create_topic("t", 1, max_pending=1)
        await db.publish("t", b"", after="1d")
        async with db.publisher("t", max_batch=1) as publisher:
            *timers, due = [await publisher.send(b"", after=one) for one in ("1d", "1d", None)]
        for timer in timers:
            with pytest.raises(Overloaded, match="max_pending"):
                await timer
        assert (await due).offset == 1
