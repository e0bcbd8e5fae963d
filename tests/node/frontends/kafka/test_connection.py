"""Authentication, authorization, limits and unsupported requests on the Kafka port."""

import struct
import sys

import pytest
import trio

from chronosdb.node.app.node import Node
from chronosdb.node.configuration.config import Address, Config, ConfigError
from chronosdb.node.frontends.kafka.schema import API_KEYS, ErrorCode
from tests.support.kafka import LISTEN, RawKafka, kafka_broker, record, request_frame
from tests.support.secured import ADMIN_TOKEN, secured_broker, token_of

DENIED = ErrorCode.topic_authorization_failed


async def logged_in(node, admin, name, *grants):
    raw = await RawKafka.connect(node)
    assert not (await raw.login(name, await token_of(admin, name, *grants))).error_code
    return raw


@pytest.mark.long
async def test_every_other_api_needs_a_login(autojump_clock):
    names = {key: name for name, key in API_KEYS.items()}
    async with secured_broker(autojump_clock, kafka_listen=LISTEN) as (node, _):
        raw = await RawKafka.connect(node)
        for api in (await raw.request("api_versions", 3)).api_keys:
            if not names[api.api_key].startswith(("sasl", "api_versions")):
                with trio.fail_after(1), pytest.raises(EOFError):
                    await (await RawKafka.connect(node)).request(
                        names[api.api_key], api.max_version
                    )
        with trio.fail_after(6), pytest.raises(EOFError):  # The handshake timeout.
            await raw.receive_frame()


@pytest.mark.parametrize(("user", "token"), [("admin", "wrong"), ("x", ADMIN_TOKEN), ("admin", "")])
async def test_a_failed_login_closes_the_connection(autojump_clock, user, token):
    async with secured_broker(autojump_clock, kafka_listen=LISTEN) as (node, _):
        raw = await RawKafka.connect(node)
        assert (await raw.login(user, token)).error_code == ErrorCode.sasl_authentication_failed
        with trio.fail_after(1), pytest.raises(EOFError):
            await raw.receive_frame()


async def test_old_clients_send_a_bare_token(autojump_clock):
    async with secured_broker(autojump_clock, kafka_listen=LISTEN) as (node, _):
        raw = await RawKafka.connect(node)
        await raw.request("sasl_handshake", 0, mechanism="PLAIN")
        await raw.send_frame(f"\0admin\0{ADMIN_TOKEN}".encode())
        assert await raw.receive_frame() == b""
        assert await raw.values() == {}


async def test_each_request_needs_its_grant(autojump_clock):
    expected = {
        "publish:other read:other": set(),
        "describe:t": {"metadata", "listed", "offsets"},
        "change:t": {"metadata", "listed", "offsets"},
        "publish:t": {"metadata", "listed", "offsets", "produce"},
        "publish:t change:t": {"metadata", "listed", "offsets", "produce", "cancel"},
        "read:t": {"metadata", "listed", "offsets", "fetch"},
        "consume:t/g": {"metadata", "listed", "offsets", "fetch"},
    }
    topics = [{"name": "t", "partitions": [{}]}]
    async with secured_broker(autojump_clock, kafka_listen=LISTEN) as (node, admin):
        for number, (grants, allowed) in enumerate(expected.items()):
            raw = await logged_in(node, admin, f"u{number}", *grants.split())
            offsets = await raw.request("list_offsets", 6, topics=topics)
            results = {
                "metadata": (await raw.request("metadata", 9, topics=topics)).topics[0],
                "offsets": offsets.topics[0].partitions[0],
                "produce": await raw.produce(record()),
                "cancel": await raw.produce(record(None, event_id="a")),
                "fetch": await raw.fetch(),
            }
            for name, result in results.items():
                assert result.error_code == (0 if name in allowed else DENIED), (grants, name)
            listing = await raw.request("metadata", 9, topics=None)
            assert bool(listing.topics) == ("listed" in allowed)


async def test_a_revocation_applies_to_a_running_long_poll(autojump_clock):
    async with secured_broker(autojump_clock, kafka_listen=LISTEN) as (node, admin):
        raw = await logged_in(node, admin, "u", "read:t")
        await admin.publish("t", b"secret", after=5)

        async def revoke():
            await trio.sleep(1)
            await admin.auth.revoke("u", "read:t")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(revoke)
            assert (await raw.fetch(wait_s=30)).error_code == DENIED
        await admin.auth.delete_user("u")
        with trio.fail_after(2), pytest.raises(EOFError):
            await raw.receive_frame()


async def test_unsupported_requests_get_errors_and_keep_the_connection(raw):
    await raw.send_frame(struct.pack(">hhih", API_KEYS["api_versions"], 99, 5, -1))
    reply = await raw.receive("api_versions", 0, 5)
    assert reply.error_code == ErrorCode.unsupported_version
    assert bool(reply.api_keys)
    await raw.send_frame(struct.pack(">hhih", 10_000, 0, 6, -1))
    assert await raw.receive_frame() == struct.pack(">ih", 6, ErrorCode.unsupported_version)
    for api in ("consumer_group_heartbeat", "list_transactions"):
        assert (await raw.request(api, 0)).error_code == ErrorCode.unsupported_version


async def test_scram_is_refused_with_the_supported_mechanism(raw):
    reply = await raw.request("sasl_handshake", 1, mechanism="SCRAM-SHA-256")
    assert reply.error_code == ErrorCode.unsupported_sasl_mechanism
    assert list(reply.mechanisms) == ["PLAIN"]


async def test_malformed_input_closes_only_its_connection(autojump_clock, caplog):
    huge_array = request_frame("metadata", 12)[:14] + b"\xff\xff\xff\xff\x0f"
    inputs = [b"\xff" * 4, (2**24 + 1).to_bytes(4), bytes(4), (19).to_bytes(4) + huge_array]
    async with kafka_broker(autojump_clock) as (node, _, healthy):
        for data in inputs:
            raw = await RawKafka.connect(node)
            await raw.stream.send_all(data)
            with trio.fail_after(1), pytest.raises(EOFError):
                await raw.receive_frame()
        assert await healthy.values() == {}
    assert "unexpected" not in caplog.text


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"kafka_listen": Address("192.0.2.1", 9092)}, "can be reached from other machines"),
        ({"kafka_listen": Address("::", 9092), "insecure_i_know": True}, "set kafka_advertise"),
        ({"kafka_listen": Address("127.0.0.1", 9101), "workers": 2}, "both listen on port 9102"),
    ],
)
def test_unsafe_or_unusable_addresses_are_refused(settings, message):
    with pytest.raises(ConfigError, match=message):
        Config(**settings)


def test_the_extra_is_needed_only_with_a_listener(monkeypatch):
    for name in [name for name in sys.modules if ".node.frontends.kafka" in name]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.delattr("chronosdb.node.frontends.kafka")
    monkeypatch.setitem(sys.modules, "kio.index", None)
    Node(Config())
    with pytest.raises(ConfigError, match="with the extra `kafka`"):
        Node(Config(kafka_listen=LISTEN))
