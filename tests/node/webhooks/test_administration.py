"""Creating, changing and deleting webhooks; their owners; and where their secrets never appear."""

import base64

import pytest
import trio

from chronosdb.client import AuthError, Conflict, InvalidArgument, NotFound
from chronosdb.node.api.access import ANONYMOUS
from chronosdb.node.configuration.config import ConfigError
from chronosdb.wire import messages as m
from tests.node.backup.support import Vault, files
from tests.support.http_api import Api
from tests.support.in_process import broker
from tests.support.secured import ADMIN_TOKEN, require_login, token_of
from tests.support.webhooks import ALLOW, URL, Receiver, hang, hooked, internet, problems, publish

KEY = b"0123456789abcdef" * 2


async def test_the_http_api_manages_a_webhook(node, db, net):
    api = Api(node)
    path = "/topics/t/groups/g/webhook"
    await api.post(path, 400, url=URL, concurrency=0)
    await api.post("/topics/none/groups/g/webhook", 404, url=URL)
    created = await api.post(path, url=URL, mode="keyed", timeout="5s", concurrency=3)
    await api.post(path, 409, url=URL)
    rotated = await api.post(path + "/rotate", overlap=60)
    changed = await api.patch(path, url=URL + "/2", max_attempts=7, rate=2.5)
    kept = {"mode": "keyed", "timeout_ms": 5000, "concurrency": 3}
    assert changed.items() >= (kept | {"max_attempts": 7, "rate": 2.5}).items()

    await publish(db, 1)
    await net.receiver.until(1)
    (call,) = net.receiver.calls
    assert call.target == "/due/2"
    assert all(call.is_signed_with(one["secret"]) for one in (created, rotated))
    shown = await api.get(path)
    assert shown["status"]["delivered"] == 1
    assert "secret" not in shown
    assert await api.get("/webhooks") == {"webhooks": [shown], "enabled": True}
    assert (await api.get("/webhooks", topic="u"))["webhooks"] == []
    await api.delete(path, 204)
    await api.get(path, 404)


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"concurrency": 1001}, "concurrency"),
        ({"timeout": 0}, "timeout"),
        ({"rate": -1}, "rate"),
        ({"rate": float("nan")}, "rate"),
        ({"max_attempts": 0}, "max_attempts"),
        ({"backoff": "1d"}, "backoff_max"),
        ({"mode": "ordered"}, "'keyed' or 'fair'"),
    ],
)
async def test_a_bad_setting_creates_nothing(db, settings, text):
    with pytest.raises(InvalidArgument, match=text):
        await db.webhooks.create("t", "g", URL, **settings)
    assert await db.groups("t") == []


async def test_a_webhook_continues_an_existing_group_unless_it_is_ordered(db, net):
    await publish(db, 1, "old")
    await trio.sleep(1)
    await db.create_group("t", "g", mode="keyed", start="latest")
    await db.update_group("t", "g", max_attempts=3)
    await publish(db, 1)
    one = (await db.webhooks.create("t", "g", URL)).webhook
    await trio.sleep(1)
    assert one.mode == "keyed"
    assert one.max_attempts == 3
    assert net.receiver.accepted == ["e0"]
    await db.create_group("t", "ordered", mode="ordered")
    with pytest.raises(Conflict, match="ordered"):
        await db.webhooks.create("t", "ordered", URL)


async def test_only_the_repetition_of_a_request_gets_its_secret_again(node):
    session = node.node.service.session(ANONYMOUS)
    settings = m.WebhookSettings(URL)
    for call, arguments in (
        (session.create_webhook, {"settings": settings, "token": b"a" * 16}),
        (session.rotate_webhook, {"overlap_ms": 0, "token": b"b" * 16}),
    ):
        assert len({(await call("t", "g", **arguments)).secret for _ in range(2)}) == 1
    with pytest.raises(Conflict, match="webhook rotate"):
        await session.create_webhook("t", "g", settings=settings, token=b"c" * 16)


async def test_a_new_url_ends_the_wait_for_the_old_one(db, net):
    new = Receiver()
    net.names["new.example"] = ["192.0.2.2"]
    net.servers["192.0.2.2"] = new.serve
    net.receiver.respond = lambda _: (503, {"retry-after": 999})
    await db.webhooks.create("t", "g", URL)
    await publish(db, 1)
    await trio.sleep(1)
    await db.webhooks.update("t", "g", url="http://new.example/")
    await publish(db, 1, "later")
    await new.until(1, within_s=1)


@pytest.mark.parametrize("keep_group", [False, True])
async def test_a_deleted_webhook_makes_no_more_calls(db, net, keep_group):
    net.receiver.respond = hang
    await db.webhooks.create("t", "g", URL, concurrency=1)
    await publish(db, 2)
    for delete in (db.delete_group("t", "g"), db.delete_topic("t")):
        with pytest.raises(Conflict, match="chronos webhook delete t g"):
            await delete
    await db.webhooks.delete("t", "g", keep_group=keep_group)
    await trio.sleep(60)
    assert len(net.receiver.calls) == 1
    assert [(g.members, g.lag) for g in await db.groups("t")] == [(0, 2)] * keep_group
    with pytest.raises(NotFound):
        await db.webhooks.delete("t", "g")


async def test_a_webhook_stays_within_the_grants_of_its_owner(clock):
    async with internet() as net, broker(clock, start=False, **ALLOW) as node:
        net.attach(node)
        require_login(node)
        await node.start()
        async with node.library(token=ADMIN_TOKEN) as admin:
            await admin.create_topic("t")
            token = await token_of(admin, "ann", "administer:t", "consume:t/g")
            async with node.library(token=token) as ann:
                assert (await ann.webhooks.create("t", "g", URL)).webhook.owner == "ann"
                with pytest.raises(AuthError, match="consume:t/other"):
                    await ann.webhooks.create("t", "other", URL)
            for grant, urls in (("publish:t", ["http://app.example/..."]), ("publish:u", [])):
                async with node.library(token=await token_of(admin, grant[-1], grant)) as db:
                    assert [one.url for one in await db.webhooks.list()] == urls

            await admin.auth.revoke("ann", "consume:t/g")
            await publish(admin, 1)
            await trio.sleep(5)
            assert not net.receiver.calls
            assert "its owner 'ann'" in (await problems(admin))["webhook_stopped"]
            await admin.webhooks.update("t", "g", url=URL)
            await net.receiver.until(1, within_s=1)


def give_key(node, key):
    node.disk.write_file_atomic("/webhook.key", key)
    node.settings["webhook_key_file"] = "/webhook.key"


@pytest.mark.long
@pytest.mark.parametrize(("key", "restored_key"), [(None, None), (KEY, KEY), (KEY, KEY[::-1])])
async def test_a_restored_webhook_needs_its_key_file_or_a_rotation(clock, key, restored_key):
    vault = Vault()
    async with hooked(clock) as (node, db, net):
        if key:
            give_key(node, key)
            await node.restart()
        secret = (await db.webhooks.create("t", "g", URL)).secret
        await publish(db, 1, after=60)
        await vault.create(db)
        stored_key = node.node.mode.metadata.view.webhooks["t", "g"].keys
        assert not any((key or stored_key) in content for content in files(vault.disk).values())
    async with internet() as net, broker(clock, start=False, seed=9, **ALLOW) as node:
        net.attach(node)
        if restored_key:
            give_key(node, restored_key)
        assert "webhook" in vault.restore(node).warnings[0]
        await node.start()
        async with node.library() as db:
            await trio.sleep(61)
            if not key or key != restored_key:
                assert not net.receiver.calls
                assert "chronos webhook rotate t g" in (await problems(db))["webhook_stopped"]
                secret = (await db.webhooks.rotate("t", "g")).secret
            await net.receiver.until(1, within_s=1)
            assert net.receiver.calls[0].is_signed_with(secret)


async def test_a_key_file_may_be_added_later_but_must_be_long_enough(node, db, net):
    secrets = [(await db.webhooks.create("t", "g", URL)).secret]
    give_key(node, KEY[1:])
    with pytest.raises(ConfigError, match="at least 32"):
        await node.restart()
    give_key(node, KEY)
    await node.start()
    secrets.append((await db.webhooks.rotate("t", "g")).secret)
    await publish(db, 1)
    await net.receiver.until(1)
    assert all(map(net.receiver.calls[0].is_signed_with, secrets))


async def test_a_secret_is_in_no_file_log_or_listing(clock, caplog):
    caplog.set_level("DEBUG")
    async with hooked(clock) as (node, db, net):
        net.receiver.respond = lambda _: 503
        issued = [await db.webhooks.create("t", "g", URL + "?token=private")]
        issued.append(await db.webhooks.rotate("t", "g"))
        await publish(db, 1)
        await trio.sleep(10)
        await (vault := Vault()).create(db)
        texts = [
            caplog.text,
            repr(issued),
            repr(await db.webhooks.list()),
            repr(await problems(db)),
        ]
        places = [*map(str.encode, texts), *files(node.disk).values(), *files(vault.disk).values()]
        for text in (one.secret.removeprefix("whsec_") for one in issued):
            assert not any(text.encode() in p or base64.b64decode(text) in p for p in places)
        assert "private" not in caplog.text + texts[-1]


async def test_a_webhook_can_be_stopped_on_a_full_disk(node, db):
    await db.webhooks.create("t", "g", URL)
    node.leave_free(100_000)
    await db.webhooks.rotate("t", "g", overlap=0)
    await db.webhooks.delete("t", "g", keep_group=True)
    assert await db.webhooks.list() == []
    node.leave_free(10**9)
