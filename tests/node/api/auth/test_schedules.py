"""Schedules are no way round the grants, even when requests race or fail midway."""

from unittest.mock import patch

import pytest
import trio
from msgspec.structs import replace

from chronosdb.client import AuthError, Overloaded
from chronosdb.node.api.access import Credentials
from chronosdb.node.schedules.leadership import GRACE_S
from tests.node.api.request_table import SPEC
from tests.support.secured import ADMIN_TOKEN, secured_broker, secured_cluster, token_of

pytestmark = pytest.mark.long

OWN = replace(SPEC, topic="t")
SECRET = replace(SPEC, topic="secret")
CHANGES = {
    "put": lambda session: session.put_schedule("s", spec=OWN),
    "resume": lambda session: session.pause_schedule("s", paused=False),
    "pause": lambda session: session.pause_schedule("s", paused=True),
    "trigger": lambda session: session.trigger_schedule("s", token=bytes(16)),
    "delete": lambda session: session.delete_schedule("s"),
}


async def leader_and_receiver(nodes):
    """Return the Raft leader, and a node that forwards to it if there is one."""
    if not hasattr(nodes, "raft_leader"):
        return nodes.node, nodes.node
    leader = await nodes.raft_leader()
    return leader.node, next(n for n in nodes.running if n is not leader).node


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("start", [secured_broker, secured_cluster])
async def test_a_schedule_created_meanwhile_cannot_be_changed(autojump_clock, start, change):
    async with start(autojump_clock) as (nodes, admin):
        await admin.create_topic("secret")
        token = await token_of(admin, "u", "administer:t", "publish:t")
        leader, receiver = await leader_and_receiver(nodes)
        owner = await leader.service.login(Credentials(ADMIN_TOKEN))
        user = await receiver.service.login(Credentials(token))
        paused = change == "resume"
        await trio.sleep(GRACE_S)
        # Holding the lock queues the creation, and then the user's change behind it.
        async with (
            trio.open_nursery() as nursery,
            leader.service._backend.schedules.scheduler.changing,
        ):
            nursery.start_soon(lambda: owner.put_schedule("s", spec=SECRET, paused=paused))
            await trio.sleep(1)
            nursery.start_soon(refused, CHANGES[change], user)
            await trio.sleep(1)
        await trio.sleep(1)
        with pytest.raises(AuthError):
            await CHANGES[change](user)
        info = leader.mode.metadata.view.schedules["s"]
        assert info.topic == "secret"
        assert info.paused == paused
        assert info.owner == "admin"


async def refused(change, session):
    with pytest.raises(Overloaded, match="changed during the request"):
        await change(session)


@pytest.mark.parametrize("start", [secured_broker, secured_cluster])
async def test_no_version_of_the_metadata_has_a_schedule_without_an_owner(autojump_clock, start):
    async with start(autojump_clock) as (nodes, admin), trio.open_nursery() as nursery:
        leader, receiver = await leader_and_receiver(nodes)
        metadata = leader.mode.metadata
        seen = []

        async def watch():
            while True:
                await metadata.changed.wait()
                seen.extend((s.owner, s.paused) for s in metadata.view.schedules.values())

        nursery.start_soon(watch)
        for name, change in (("a", "put"), ("b", "pause"), ("c", "resume"), ("d", "resume")):
            token = await token_of(admin, name, "administer:t", "publish:t")
            await CHANGES[change](await receiver.service.login(Credentials(token)))
        await trio.sleep(0.1)
        nursery.cancel_scope.cancel()
        assert list(dict.fromkeys(seen)) == [("a", False), ("a", True), ("c", False), ("d", False)]


@pytest.mark.parametrize("start", [secured_broker, secured_cluster])
async def test_resuming_needs_permission_to_publish(autojump_clock, start):
    async with start(autojump_clock) as (nodes, admin):
        await admin.schedules.put("s", topic="t", payload=b"x", every=60)
        async with nodes.library(token=await token_of(admin, "u", "administer:t")) as db:
            await db.schedules.pause("s")
            with pytest.raises(AuthError, match="needs publish"):
                await db.schedules.resume("s")
            with pytest.raises(AuthError, match="needs publish"):
                await db.schedules.put("s", topic="t", payload=b"y", every=60, paused=False)
            assert (await db.schedules.get("s")).paused
            await admin.auth.grant("u", "publish:t")
            assert not (await db.schedules.resume("s")).paused


async def test_a_revoked_schedule_publishes_nothing_while_it_cannot_be_paused(node, admin):
    async with node.library(token=await token_of(admin, "u", "administer:t", "publish:t")) as db:
        await db.schedules.put("s", topic="t", payload=b"x", every=10)
    schedules = node.node.service._backend.schedules
    with patch.object(schedules, "pause", side_effect=Overloaded("the disk is full")):
        await admin.auth.delete_user("u")
        revoked_ms = node.now_ms
        await trio.sleep(60)
    await trio.sleep(5)
    assert (await admin.schedules.get("s")).paused
    assert [e async for e in admin.replay("t") if e.schedule_ts > revoked_ms + 5000] == []
