"""Tokens, certificate names, failed logins and per-user limits."""

import pytest
import trio

from chronosdb.client import AuthError, Event, Overloaded
from chronosdb.node.api.access import Credentials
from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.datadir.admin_token import read_admin_token
from chronosdb.wal import OsDisk
from chronosdb.wire import messages as m
from tests.support.secured import ADMIN_TOKEN, require_login, token_of


async def whoami(node, token):
    async with node.library(token=token) as db:
        return await db.auth.whoami()


@pytest.mark.parametrize(("token", "text"), [(None, "requires auth"), ("bad", "token is wrong")])
async def test_a_bad_token_fails_at_once(node, token, text):
    with trio.fail_after(0.01), pytest.raises(AuthError, match=text):
        await whoami(node, token)


async def test_rotation_keeps_the_old_token_for_the_grace_period(node, admin):
    old = await token_of(admin, "u")
    new = (await admin.auth.rotate_token("u", grace=5)).token
    assert [await whoami(node, old), await whoami(node, new)] == ["u", "u"]
    await trio.sleep(5.1)
    assert await whoami(node, new) == "u"
    with pytest.raises(AuthError, match="expired at 2030"):
        await whoami(node, old)


async def test_only_an_assigned_certificate_name_identifies_a_user(node, admin):
    assert await token_of(admin, "u", certificate="app.example") is None
    login = node.node.service.login
    assert (await login(Credentials(certificate_name="app.example"))).principal.name == "u"
    for name in ("u", "admin"):
        with pytest.raises(AuthError, match="no user has"):
            await login(Credentials(certificate_name=name))
    with pytest.raises(AuthError, match="another user"):
        await login(Credentials(certificate_name="app.example", user="admin"))


async def test_failed_logins_are_limited_without_locking_out_others(node, admin):
    token = await token_of(admin, "u")
    login = node.node.service.login
    codes = []

    async def fail():
        with pytest.raises((AuthError, Overloaded)) as caught:
            await login(Credentials("bad", address="a"))
        codes.append(caught.value.code)

    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(fail)
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(Overloaded, match="too many failed"):
            await login(Credentials(ADMIN_TOKEN, address="a"))
        with trio.fail_after(0.01):
            for _ in range(100):
                await login(Credentials(token, address="a"))
                await login(Credentials(ADMIN_TOKEN, address="b"))
    assert codes.count("auth") in {40, 41}
    await login(Credentials(ADMIN_TOKEN, address="a"))


async def test_connections_are_limited_per_user(node, admin):
    token = await token_of(admin, "u", max_connections=1)
    async with node.library(token=token):
        with pytest.raises(Overloaded, match="max_connections=1"):
            await whoami(node, token)
    await trio.sleep(0.1)
    assert await whoami(node, token) == "u"


@pytest.mark.long
async def test_the_publish_rate_is_shared_by_a_users_connections(node, admin):
    token = await token_of(admin, "u", "publish:t", publish_rate=100)
    started_s = trio.current_time()
    for _ in range(12):
        async with node.library(token=token) as db:
            await db.publish_many("t", [Event(payload=b"x") for _ in range(50)])
    assert 4.5 <= trio.current_time() - started_s < 7


@pytest.mark.long
async def test_a_cluster_enables_authentication_node_by_node(nodes):
    await nodes.topic()
    async with nodes.library() as anyone:
        token = await token_of(anyone, "u", "publish:t")
    async with nodes.library(token=token) as db:
        for node in nodes.running:
            await node.stop()
            require_login(node)
            await node.start()
            await db.publish_many("t", [Event(payload=b"x") for _ in range(9)])
    with pytest.raises(AuthError):
        await whoami(nodes, None)


@pytest.mark.parametrize("content", [None, b"", b"short\n", b"x" * 2000])
def test_an_unusable_admin_token_file_is_a_configuration_error(tmp_path, content):
    if content is not None:
        (tmp_path / "token").write_bytes(content)
    with pytest.raises(ConfigError, match="admin_token_file"):
        read_admin_token(OsDisk(), str(tmp_path / "token"))


def test_objects_that_hold_a_token_do_not_show_it():
    assert "canary" not in repr([m.Hello(2, "client", "canary"), Credentials("canary")])
