"""The rules for destinations, against names and addresses that exist only in memory."""

import pytest
import trio

from chronosdb.client import InvalidArgument, NotFound
from chronosdb.node.api.webhooks.destinations import Destinations
from chronosdb.node.configuration.config import Address, Config
from chronosdb.node.configuration.origins import ORIGINS, SUBNETS, Origin
from tests.support.http_api import Api
from tests.support.webhooks import ADDRESS, URL, Internet, hooked, problems, publish

PUBLIC = ["93.184.216.34", "2606:2800:220:1::1", "64:ff9b::5db8:d822"]
PRIVATE = [
    "127.0.0.1",
    "10.1.2.3",
    "172.16.0.1",
    "192.168.0.1",
    "100.64.0.1",
    "192.0.0.9",
    "240.0.0.1",
    "::1",
    "fd00::1",
    "fec0::1",
    "2001::1",
    "::10.1.2.3",
    "64:ff9b:1::a01:203",
    "::ffff:10.1.2.3",
    "64:ff9b::10.1.2.3",
    "2002:a01:203::1",
]
NEVER = [
    "169.254.1.1",
    "fe80::1",
    "fe80::1%2",
    "::ffff:169.254.1.1",
    "64:ff9b::169.254.1.1",
    "0.0.0.0",
    "::",
    "224.0.0.1",
    "ff0e::1",
    "100.100.100.200",
    "fd00:ec2::254",
    "2002:a9fe:101::1",
]


async def allowed(*addresses, subnets="", port=443, own=()):
    """Return the usable addresses of a name that resolves to these. Nothing can be dialled."""
    net = Internet(None)
    net.names = {"app.example": list(addresses), "n2": ["10.0.0.2"]}
    config = Config(
        webhook_allow=ORIGINS.read("https://*:*"), webhook_allow_net=SUBNETS.read(subnets)
    )
    return await Destinations(config, net, lambda: own).addresses(
        Origin("https", "app.example", port)
    )


@pytest.mark.parametrize("address", PUBLIC)
async def test_a_public_address_needs_no_network_setting(address):
    assert await allowed(address) == [address]


@pytest.mark.parametrize("address", PRIVATE)
async def test_a_private_address_needs_the_network_that_its_refusal_names(address):
    with pytest.raises(InvalidArgument, match="--webhook-allow-net") as raised:
        await allowed(address, subnets="198.51.100.0/24")
    named = raised.value.message.partition("--webhook-allow-net ")[2].partition(",")[0]
    assert await allowed(address, subnets=named)


@pytest.mark.parametrize("address", NEVER)
async def test_no_setting_allows_some_addresses(address):
    with pytest.raises(InvalidArgument, match="no setting allows"):
        await allowed(address, subnets="0.0.0.0/0,::/0")


async def test_only_the_allowed_addresses_of_a_name_are_used():
    assert await allowed("10.1.2.3", PUBLIC[0], "::1") == [PUBLIC[0]]


@pytest.mark.parametrize(
    ("address", "port", "refused"),
    [
        ("10.0.0.2", 9000, True),
        ("::ffff:10.0.0.2", 9000, True),
        ("127.0.0.9", 8080, True),
        ("10.0.0.2", 9002, False),
        ("10.0.0.3", 9000, False),
    ],
)
async def test_the_ports_of_the_cluster_are_refused(address, port, refused):
    own = [Address("n2", 9000), Address("0.0.0.0", 8080), Address("unknown", 9000)]
    check = allowed(address, subnets="0.0.0.0/0", port=port, own=own)
    if refused:
        with pytest.raises(InvalidArgument, match="a port of this cluster"):
            await check
    else:
        assert await check


@pytest.mark.parametrize(
    ("settings", "url", "text"),
    [
        ({"webhook_allow": ()}, URL, "--webhook-allow http://app.example$"),
        ({}, "https://app.example/", "--webhook-allow https://app.example$"),
        ({"webhook_allow_net": ()}, URL, "--webhook-allow-net 192.0.2.1/32"),
        ({}, "http://me:word@app.example/", "password"),
        (
            {
                "webhook_allow": ORIGINS.read("http://*:*"),
                "webhook_allow_net": SUBNETS.read("127.0.0.1"),
            },
            "http://127.0.0.1:9000/",
            "a port of this cluster",
        ),
    ],
)
async def test_a_refused_webhook_leaves_nothing_behind(clock, settings, url, text):
    async with hooked(clock, **settings) as (_, db, net):
        with pytest.raises(InvalidArgument, match=text):
            await db.webhooks.create("t", "g", url)
        with pytest.raises(NotFound):
            await db.webhooks.get("t", "g")
        assert await db.groups("t") == []
        assert net.dialled == []


async def test_an_update_is_checked_too(db):
    await db.webhooks.create("t", "g", URL)
    with pytest.raises(InvalidArgument, match="--webhook-allow"):
        await db.webhooks.update("t", "g", url="http://app.test/", concurrency=1)
    assert (await db.webhooks.get("t", "g")).concurrency == 16


async def test_a_name_that_moves_to_a_private_address_is_not_dialled(db, net):
    await db.webhooks.create("t", "g", URL)
    net.names["app.example"] = ["10.1.2.3"]
    await publish(db, 1)
    await trio.sleep(10)
    assert net.dialled == []
    assert "--webhook-allow-net 10.1.2.3/32" in (await problems(db))["webhook_down"]

    net.names["app.example"] = ["10.1.2.3", "192.0.2.7", ADDRESS]
    await net.receiver.until(1)
    assert net.dialled == ["192.0.2.7", ADDRESS]


async def test_a_redirect_is_not_followed(db, net):
    net.receiver.respond = lambda _: (307, {"location": "/elsewhere"})
    await db.webhooks.create("t", "g", URL)
    await publish(db, 1)
    await trio.sleep(1)
    assert [call.target for call in net.receiver.calls] == ["/due"]
    assert "not followed" in (await db.webhooks.get("t", "g")).status.last_error


@pytest.mark.parametrize("origins", ["", "http://other.example"])
async def test_a_webhook_stops_when_its_origin_is_no_longer_listed(node, db, net, origins):
    await db.webhooks.create("t", "g", URL)
    node.settings["webhook_allow"] = ORIGINS.read(origins)
    await node.restart()
    await publish(db, 1)
    await trio.sleep(5)
    assert net.dialled == []
    assert "--webhook-allow http://app.example" in (await problems(db))["webhook_stopped"]


async def test_the_api_refuses_a_request_from_a_webhook(node, db, net):
    await db.webhooks.create("t", "g", URL)
    await publish(db, 1)
    await net.receiver.until(1)
    agent = {"user-agent": net.receiver.calls[0].headers["user-agent"]}
    assert (await Api(node).send("GET", "/topics", headers=agent)).status_code == 403
