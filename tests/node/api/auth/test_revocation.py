"""Revocation reaches open connections, streams and schedules within a second."""

import pytest
import trio

from chronosdb.client import AuthError, Overloaded
from chronosdb.node.api.access import Credentials
from chronosdb.node.api.auth import user_policy
from chronosdb.node.api.auth.grants import Grant
from tests.support.secured import secured_broker, secured_cluster, token_of

REVOCATIONS = {
    "grant": lambda auth: auth.revoke("u", "role:r"),
    "role": lambda auth: auth.put_role("r", ["publish:t"]),
    "user": lambda auth: auth.delete_user("u"),
    "token": lambda auth: auth.rotate_token("u"),
    "expiry": lambda auth: auth.rotate_token("u", grace=0.1),
}


async def consume(db):
    async with db.consume("t", group="g") as events:
        async for event in events:
            await event.ack()


async def replay(db):
    async for _ in db.replay("t", follow=True):
        pass


@pytest.mark.long
@pytest.mark.parametrize("stream", [consume, replay])
@pytest.mark.parametrize(
    ("start", "revoked"),
    [
        *((secured_broker, name) for name in REVOCATIONS),
        (secured_cluster, "grant"),
        (secured_cluster, "user"),
    ],
)
async def test_an_open_stream_ends(autojump_clock, start, revoked, stream):
    async with start(autojump_clock) as (node, admin):
        await admin.auth.put_role("r", ["consume:t", "read:t"])
        token = await token_of(admin, "u", "role:r")

        async def revoke():
            await trio.sleep(3)
            await REVOCATIONS[revoked](admin.auth)

        async with node.library(token=token) as db, trio.open_nursery() as nursery:
            started_s = trio.current_time()
            nursery.start_soon(revoke)
            with trio.fail_after(4), pytest.raises(AuthError):
                await stream(db)
            assert trio.current_time() >= started_s + 3


async def test_a_revoked_grant_leaves_unrelated_subscriptions_open(node, admin):
    token = await token_of(admin, "u", "publish:t", "consume:t")
    async with node.library(token=token) as db, db.consume("t", group="g") as events:
        await db.publish("t", b"x")
        event = await anext(events)
        await admin.auth.revoke("u", "publish:t")
        with pytest.raises(AuthError, match="publish:t"):
            await db.publish("t", b"x")
        await event.extend(5)


async def test_a_stream_ends_even_if_its_check_was_not_cached(autojump_clock, monkeypatch):
    monkeypatch.setattr(user_policy, "_CACHED_MAX", 0)
    async with secured_broker(autojump_clock) as (node, admin):
        client = node.client()
        await client.connect(await token_of(admin, "u", "consume:t"))
        await client.subscribe("g")
        await admin.auth.revoke("u", "consume:t")
        with trio.fail_after(1):
            assert "revoked" in await client.closed()


async def test_the_checks_of_large_transactions_are_not_cached(node, admin):
    session = await node.node.service.login(Credentials(await token_of(admin, "u", "read:*")))
    needs = tuple(Grant.parse(f"read:t{n}").permission() for n in range(500))
    session.policy.authorize(session.principal, "transact", needs)
    assert session.policy._allowed == set()


@pytest.mark.long
@pytest.mark.parametrize("start", [secured_broker, secured_cluster])
async def test_the_schedules_of_a_revoked_user_are_paused(autojump_clock, start):
    async with start(autojump_clock) as (node, admin):
        token = await token_of(admin, "u", "administer:t", "publish:t")
        async with node.library(token=token) as db:
            await db.schedules.put("s", topic="t", payload=b"x", every=60)
            await trio.sleep(1)
            assert not (await admin.schedules.get("s")).paused
            await admin.auth.revoke("u", "publish:t")
            await trio.sleep(1)
            assert (await admin.schedules.get("s")).paused
            with pytest.raises(AuthError, match="needs publish"):
                await db.schedules.resume("s")
        await admin.schedules.resume("s")
        await trio.sleep(2)
        assert not (await admin.schedules.get("s")).paused


@pytest.mark.long
async def test_a_node_with_stale_metadata_does_not_expose_a_schedule(autojump_clock):
    async with secured_cluster(autojump_clock) as (nodes, admin):
        token = await token_of(admin, "u")
        leader = await nodes.raft_leader()
        follower = next(n for n in nodes.running if n is not leader)
        session = await follower.node.service.login(Credentials(token))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: admin.schedules.put("s", topic="t", payload=b"", every=60))
            while "s" not in leader.view.schedules:
                await leader.mode.metadata.changed.wait()
            assert "s" not in follower.view.schedules
            with pytest.raises(Overloaded, match="changed during"):
                await session.get_schedule("s")
