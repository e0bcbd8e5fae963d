"""The syntax of grants, and what they allow through the client library."""

import pytest
import trio

from chronosdb.client import AuthError, InvalidArgument, NotFound
from chronosdb.node.api.auth.grants import Grant
from tests.support.secured import secured_broker, token_of


@pytest.mark.parametrize(
    "text", ["", "publish", "read:", "write:t", "read:*t", "read:t\n", "read:t/g", "operate:t"]
)
def test_invalid_grants_are_rejected(text):
    with pytest.raises(InvalidArgument, match="VERB:TOPIC"):
        Grant.parse(text)


@pytest.mark.parametrize(
    ("held", "wanted", "covers"),
    [
        ("read:orders", "read:orders", True),
        ("read:orders", "read:orders.dlq", False),
        ("read:orders", "read:orders*", False),
        ("read:shop.*", "read:shop.orders", True),
        ("read:shop.*", "read:shopping", False),
        ("read:shop.*", "read:*", False),
        ("consume:t", "consume:t/g", True),
        ("consume:t/g", "consume:t/h", False),
        ("consume:t/g", "consume:t", False),
        ("consume:t/g", "describe:t", True),
    ],
)
def test_names_and_prefixes(held, wanted, covers):
    assert Grant.parse(held).covers(Grant.parse(wanted).permission()) is covers


async def test_a_user_sees_only_its_topics(node, admin):
    await admin.create_topic("secret")
    await admin.publish("secret", b"x")
    async with node.library(token=await token_of(admin, "u", "publish:t")) as db:
        await db.publish("t", b"x")
        assert [t.name for t in await db.topics()] == ["t"]
        assert [t.name for t in (await db.stats()).topics] == ["t"]
        for name in ("secret", "absent"):
            with pytest.raises(AuthError, match=f"'u' needs .*{name}"):
                await db.publish(name, b"x")


async def test_dead_letters_need_their_own_grants(autojump_clock):
    async with secured_broker(autojump_clock, max_attempts=1) as (node, admin):
        await admin.publish("t", b"x")
        async with node.library(token=await token_of(admin, "u", "consume:t/g", "read:t")) as db:
            async with db.consume("t", group="g") as events:
                await (await anext(events)).nack()
            await trio.sleep(1)
            with pytest.raises(AuthError, match=r"t\.dlq"):
                await anext(db.dlq.list("t"))
            await admin.auth.grant("u", "read:t.dlq", "change:t.dlq")
            with pytest.raises(AuthError, match="publish:t"):
                await db.dlq.redrive("t")
            assert len([letter async for letter in db.dlq.list("t")]) == 1
            await admin.auth.grant("u", "publish:t")
            await db.dlq.redrive("t")
            assert [letter async for letter in db.dlq.list("t")] == []


async def test_a_schedule_of_another_topic_cannot_be_read_or_replaced(node, admin):
    await admin.create_topic("secret")
    await admin.schedules.put("t", topic="secret", payload=b"x", every=60)
    token = await token_of(admin, "u", "administer:t", "publish:t", "read:t")
    async with node.library(token=token) as db:
        await db.schedules.put("own", topic="t", payload=b"x", every=60)
        assert [s.name async for s in db.schedules.list()] == ["own"]
        with pytest.raises(AuthError):
            await db.schedules.get("t")
        with pytest.raises(AuthError):
            await db.schedules.put("t", topic="t", payload=b"x", every=60)
        with pytest.raises(NotFound):
            await db.schedules.delete("absent")


async def test_a_consumer_cannot_discard_dead_letters_through_the_redrive_group(node, admin):
    await admin.create_topic("t.dlq")
    async with node.library(token=await token_of(admin, "ann", "consume:t*")) as db:
        with pytest.raises(AuthError, match=r"consume:t\.dlq/chronos\.redrive"):
            async with db.consume("t.dlq", group="chronos.redrive", mode="shared"):
                pass
