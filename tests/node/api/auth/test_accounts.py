"""Administration of users and roles, and its audit records."""

import json

import pytest
import trio

from chronosdb.client import AuthError, Conflict, InvalidArgument, NotFound
from chronosdb.node.api.access import Credentials
from chronosdb.raft.offline import decode_view, encode_view
from tests.support.secured import ADMIN_TOKEN, secured_broker, secured_cluster, token_of


def audit_records(caplog):
    return [json.loads(r.message) for r in caplog.records if r.name == "chronosdb.audit"]


async def test_mistakes_are_rejected_and_change_nothing(admin):
    auth = admin.auth
    await auth.put_role("r", ["read:t"])
    user = (await auth.create_user("u", ["role:r"], certificate="c")).user
    for error, call in [
        (Conflict, auth.create_user("u")),
        (Conflict, auth.create_user("v", certificate="c")),
        (Conflict, auth.delete_role("r")),
        (NotFound, auth.grant("u", "role:absent")),
        (NotFound, auth.revoke("u", "role:r", "read:t")),
        (NotFound, auth.delete_user("absent")),
        (InvalidArgument, auth.create_user("admin")),
        (InvalidArgument, auth.create_user("v", expires_after=0)),
        (InvalidArgument, auth.put_role("r", ["role:admin"])),
        (InvalidArgument, auth.grant("u", *(f"read:{n}" for n in range(9000)))),
    ]:
        with pytest.raises(error):
            await call
    assert await auth.users() == [user]
    assert (await auth.can("u", "read:t")).through == "role:r"
    assert not await auth.can("u", "publish:t")


async def test_retried_requests_take_effect_once(node):
    session = await node.node.service.login(Credentials(ADMIN_TOKEN))
    for call in (
        lambda: session.create_user("u", [], token_hash=b"a" * 32),
        lambda: session.rotate_token("u", b"b" * 32, grace_ms=5000),
    ):
        first = await call()
        await trio.sleep(1)
        assert await call() == first


@pytest.mark.long
async def test_concurrent_grants_are_all_kept_across_a_failover(autojump_clock):
    grants = [f"read:{n}" for n in range(5)]
    async with secured_cluster(autojump_clock) as (nodes, admin):
        await admin.auth.create_user("u")
        async with trio.open_nursery() as nursery:
            for grant in grants:
                nursery.start_soon(admin.auth.grant, "u", grant)
        await (await nodes.raft_leader()).kill()
        assert [user.grants for user in await admin.auth.users()] == [grants]


async def test_large_listings_are_paged(autojump_clock):
    grants = [f"read:{n:0200}" for n in range(100)]
    async with secured_broker(autojump_clock) as (_, admin):
        for name in "edcba":
            await admin.auth.create_user(name, grants)
            await admin.auth.put_role(name, grants)
        for listing in (await admin.auth.users(), await admin.auth.roles()):
            assert [one.name for one in listing] == list("abcde")


async def test_snapshots_keep_accounts_and_schedule_owners(node, admin):
    await admin.auth.create_user("u")
    await admin.schedules.put("s", topic="t", payload=b"", every=60)
    view = node.node.mode.metadata.view
    copy = decode_view(encode_view(view), "test")
    assert copy.accounts == view.accounts
    assert copy.schedules["s"].owner == "admin"


async def test_changes_and_denials_are_audited(autojump_clock, caplog):
    async with secured_broker(autojump_clock) as (node, admin):
        async with node.library(token=await token_of(admin, "u", "read:t")) as db:
            with pytest.raises(AuthError):
                await db.delete_topic("t")
        topic, user, denial = audit_records(caplog)
    assert topic["user"] == "admin"
    assert topic["operation"] == "create_topic"
    assert topic["outcome"] == "ok"
    assert user["arguments"]["grants"] == ["read:t"]
    assert user["arguments"]["token_hash"] == "(omitted)"
    assert denial["event"] == "denied"
    assert denial["user"] == "u"
    assert denial["needs"] == "administer:t"


async def test_an_erasure_is_audited_with_its_key(autojump_clock, caplog):
    async with secured_broker(autojump_clock) as (_, admin):
        await admin.erase("t", key=b"ann\n\xff")
    assert audit_records(caplog)[-1]["arguments"]["key"] == "ann\n\\xff"


async def test_repeated_denials_are_counted_but_not_all_logged(node, admin, caplog):
    session = await node.node.service.login(Credentials(await token_of(admin, "u")))
    caplog.clear()
    for pause_s in [0] * 299 + [1]:
        await trio.sleep(pause_s)
        with pytest.raises(AuthError):
            await session.delete_topic("t")
    records = audit_records(caplog)
    assert len(records) == 300 - records[-1]["skipped"] < 210
