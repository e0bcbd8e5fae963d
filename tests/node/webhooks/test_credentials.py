"""A webhook's own headers and secret, and where their values never appear."""

import base64

import pytest
import trio

from chronosdb.client import InvalidArgument
from chronosdb.node.api.access import ANONYMOUS
from chronosdb.wire import messages as m
from tests.node.backup.support import Vault, files
from tests.support.http_api import Api
from tests.support.in_process import broker
from tests.support.secured import ADMIN_TOKEN, require_login
from tests.support.webhooks import ALLOW, URL, hooked, internet, problems, publish

RAW = b"the endpoint's own secret, 32 B."
SECRET = "whsec_" + base64.b64encode(RAW).decode()
HEADERS = {"Authorization": "Bearer private-token", "X-Api-Key": "private-key"}


async def call_of(db, net):
    await db.publish("t", b"{}")
    await trio.sleep(1)
    return net.receiver.calls[-1]


@pytest.mark.long
async def test_headers_and_a_given_secret_outlast_rotations_updates_and_restarts(node, db, net):
    issued = await db.webhooks.create("t", "g", URL, headers=HEADERS, secret=SECRET)
    assert issued.secret == SECRET
    assert issued.webhook.header_names == ("authorization", "x-api-key")
    generated = (await db.webhooks.rotate("t", "g", overlap="1m")).secret
    await db.webhooks.update("t", "g", url=URL + "/moved", timeout=5)
    await node.restart()
    call = await call_of(db, net)
    assert call.headers["authorization"] == HEADERS["Authorization"]
    assert call.is_signed_with(SECRET) is True
    assert call.is_signed_with(generated) is True

    await db.webhooks.update("t", "g", headers={"X-Api-Key": "new"})
    await trio.sleep(60)
    call = await call_of(db, net)
    assert "authorization" not in call.headers
    assert call.headers["x-api-key"] == "new"
    assert call.is_signed_with(SECRET) is False
    assert call.is_signed_with(generated) is True


async def test_headers_do_not_follow_the_url_to_another_origin(db):
    await db.webhooks.create("t", "g", URL, headers=HEADERS)
    with pytest.raises(InvalidArgument, match="--no-headers"):
        await db.webhooks.update("t", "g", url="http://other.example/")
    changed = await db.webhooks.update("t", "g", url="http://other.example/", headers={})
    assert changed.header_names == ()


@pytest.mark.parametrize(
    ("given", "text"),
    [
        *(
            ({"headers": {name: "private"}}, "cannot be replaced")
            for name in ("Webhook-Signature", "webhook_id", "Content-Length", "Host", "User-Agent")
        ),
        ({"headers": {"a": "private\r\nb: c"}}, "printable ASCII"),
        ({"headers": {"a: private": "b"}}, "a header's name"),
        ({"headers": {"a": "private", "A": "private"}}, "given twice"),
        ({"headers": {"a": "private" * 600}}, "4096 bytes"),
        ({"secret": "whsec_private"}, "base64 of 24 to 64 bytes"),
    ],
)
async def test_bad_credentials_are_refused_at_each_entrance_and_not_quoted(clock, given, text):
    async with hooked(clock) as (node, db, _):
        with pytest.raises(InvalidArgument, match=text) as by_client:
            await db.webhooks.create("t", "g", URL, **given)
        with pytest.raises(InvalidArgument, match=text) as by_node:
            await node.node.service.session(ANONYMOUS).create_webhook(
                "t",
                "g",
                settings=m.WebhookSettings(URL),
                token=bytes(16),
                credentials=m.WebhookCredentials(**given),
            )
        by_http = await Api(node).post("/topics/t/groups/g/webhook", 400, url=URL, **given)
        assert text in by_http["detail"]
        assert "private" not in f"{by_client.value} {by_node.value} {by_http}"
        assert await db.groups("t") == []


async def test_the_http_api_takes_credentials(node, db, net):
    api = Api(node)
    path = "/topics/t/groups/g/webhook"
    await api.post(path, url=URL, headers={"A": "1"})
    await api.send("PATCH", path, json={"headers": HEADERS})
    await api.post(f"{path}/rotate", secret=SECRET)
    call = await call_of(db, net)
    assert call.headers["x-api-key"] == "private-key"
    assert call.is_signed_with(SECRET) is True
    assert (await api.get(path))["header_names"] == ["authorization", "x-api-key"]


async def test_their_values_are_in_no_log_listing_or_backup(clock, caplog):
    caplog.set_level("DEBUG")
    async with internet() as net, broker(clock, start=False, **ALLOW) as node:
        net.attach(node)
        require_login(node)
        await node.start()
        async with node.library(token=ADMIN_TOKEN) as db:
            await db.create_topic("t")
            net.receiver.respond = lambda _: 401
            issued = await db.webhooks.create("t", "g", URL, headers=HEADERS, secret=SECRET)
            await publish(db, 9)
            await trio.sleep(1)
            await (vault := Vault()).create(db)
            held = node.node.service.webhook_targets.local()
            texts = map(repr, (issued, held, await db.webhooks.list(), await problems(db)))
            places = [*map(str.encode, (*texts, caplog.text)), *files(vault.disk).values()]
    assert "create_webhook" in caplog.text
    for value in (b"private", RAW, SECRET[6:].encode()):
        assert not any(value in place for place in places)


async def test_a_restored_webhook_waits_for_its_secret_and_its_headers(clock):
    async with hooked(clock) as (_, db, _):
        await db.webhooks.create("t", "g", URL, headers=HEADERS, secret=SECRET)
        await publish(db, 1, after=10)
        await (vault := Vault()).create(db)
    async with internet() as net, broker(clock, start=False, seed=9, **ALLOW) as node:
        net.attach(node)
        vault.restore(node)
        await node.start()
        async with node.library() as db:
            assert "--secret-file" in (await problems(db))["webhook_stopped"]
            await db.webhooks.rotate("t", "g", secret=SECRET)
            await trio.sleep(11)
            assert "authorization, x-api-key" in (await problems(db))["webhook_stopped"]
            assert not net.receiver.calls
            await db.webhooks.update("t", "g", headers=HEADERS)
            await net.receiver.until(1, within_s=1)
            [call] = net.receiver.calls
            assert call.headers["x-api-key"] == "private-key"
            assert call.is_signed_with(SECRET) is True
