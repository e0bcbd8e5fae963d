"""Webhooks through an HTTP proxy."""

import ssl

import pytest
import trio

from chronosdb.client import InvalidArgument
from chronosdb.node.configuration.config import ConfigError
from chronosdb.node.configuration.origins import ORIGINS, PROXY
from tests.support.pki import Pki
from tests.support.webhooks import URL, hooked, letters, problems, publish, read_request

PROXY_ADDRESS = "10.0.0.3"
SETTINGS = {"webhook_proxy": PROXY.read(f"http://{PROXY_ADDRESS}:3128")}
LOGIN = b"Basic YW5uOm9wZW4gc2VzYW1l"


async def log_in(node, text=b"ann:open sesame\n"):
    node.disk.write_file_atomic("/proxy.login", text)
    node.settings["webhook_proxy_auth_file"] = "/proxy.login"
    await node.restart()


async def test_http_is_forwarded_and_the_name_is_left_to_the_proxy(clock):
    async with hooked(clock, **SETTINGS) as (node, db, net):
        await log_in(node)
        net.names.clear()
        net.servers = {PROXY_ADDRESS: net.receiver.serve}
        await db.webhooks.create("t", "g", URL + "?a=1")
        await publish(db, 1)
        await net.receiver.until(1, within_s=1)
        [call] = net.receiver.calls
        assert call.target == URL + "?a=1"
        assert call.headers["host"] == "app.example"
        assert call.headers["proxy-authorization"] == LOGIN.decode()
        assert net.dialled == [PROXY_ADDRESS]


@pytest.mark.long
@pytest.mark.parametrize(("name", "error"), [("app.example", ""), ("proxy.example", "mismatch")])
async def test_https_is_tunnelled_and_verified_against_the_endpoint(clock, tmp_path, name, error):
    pki = Pki(tmp_path, name)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pki.cert, pki.key)
    asked = set()

    async def proxy(stream):
        head, _ = await read_request(stream)
        asked.add((head.method, head.target, dict(head.headers)[b"proxy-authorization"]))
        await stream.send_all(b"HTTP/1.1 200 Connection established\r\n\r\n")
        await net.receiver.serve(trio.SSLStream(stream, context, server_side=True))

    settings = SETTINGS | {
        "webhook_allow": ORIGINS.read("https://app.example"),
        "webhook_ca": pki.ca,
    }
    async with hooked(clock, **settings) as (node, db, net):
        await log_in(node)
        net.servers = {PROXY_ADDRESS: proxy}
        await db.webhooks.create("t", "g", "https://app.example/due")
        await publish(db, 1)
        await trio.sleep(1)
        assert asked == {(b"CONNECT", b"app.example:443", LOGIN)}
        assert error in (await db.webhooks.get("t", "g")).status.last_error
        seen = [(call.target, "proxy-authorization" in call.headers) for call in net.receiver.calls]
        assert seen == ([] if error else [("/due", False)])


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_a_refused_login_is_an_outage_that_names_the_setting(clock, scheme):
    async def proxy(stream):
        await read_request(stream)
        await stream.send_all(b"HTTP/1.1 407 Who\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")

    origins = ORIGINS.read(f"{scheme}://app.example")
    async with hooked(clock, webhook_allow=origins, **SETTINGS) as (_, db, net):
        net.servers = {PROXY_ADDRESS: proxy}
        await db.webhooks.create("t", "g", f"{scheme}://app.example/", max_attempts=1)
        await publish(db, 1)
        await trio.sleep(10)
        assert "407; check --webhook-proxy-auth-file" in (await problems(db))["webhook_down"]
        assert await letters(db) == {}


@pytest.mark.parametrize(
    ("url", "text"),
    [("http://app.test/", "--webhook-allow http"), ("http://10.1.2.3/", "--webhook-allow-net")],
)
async def test_origins_and_literal_addresses_are_still_checked(clock, url, text):
    origins = ORIGINS.read("http://10.1.2.3")
    async with hooked(clock, webhook_allow=origins, **SETTINGS) as (_, db, _):
        with pytest.raises(InvalidArgument, match=text):
            await db.webhooks.create("t", "g", url)


async def test_a_malformed_login_stops_the_start(clock):
    async with hooked(clock, **SETTINGS) as (node, _, _):
        with pytest.raises(ConfigError, match="USER:PASSWORD"):
            await log_in(node, b"a token")


@pytest.mark.parametrize("text", ["https://proxy", "http://ann:private@proxy", "http://p/a", "p:1"])
def test_a_proxy_is_a_plain_http_origin(text):
    with pytest.raises(ValueError, match="proxy") as refused:
        PROXY.read(text)
    assert "private" not in str(refused.value)


@pytest.mark.long
@pytest.mark.parametrize(("check", "dead"), [(500, 0), (405, 4)], ids=["proxy", "endpoint"])
async def test_a_500_uses_an_attempt_only_if_it_is_the_endpoints(clock, check, dead):
    async with hooked(clock, **SETTINGS) as (_, db, net):
        net.servers = {PROXY_ADDRESS: net.receiver.serve}
        net.receiver.respond = lambda _: 500
        net.receiver.respond_to_check = lambda _: check
        await db.webhooks.create("t", "g", URL, max_attempts=1)
        await publish(db, 4)
        await trio.sleep(30)
        assert len(await letters(db)) == dead
        assert list(await problems(db)) == ([] if dead else ["webhook_down"])
