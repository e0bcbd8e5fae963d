"""A node with TLS, under virtual time. OpenSSL itself checks dates against the real clock."""

import shutil
import ssl
import time
from pathlib import Path

import pytest
import trio

from chronosdb.client import ConnectionLost, InvalidArgument, TlsError, connect
from chronosdb.common.tls import client_context
from chronosdb.node.configuration.config import Config, ConfigError
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.tls.node_tls import NodeTls
from tests.support.in_process import START_MS, Broker, broker
from tests.support.pki import DAY_MS

#: The age of a certificate that was issued when the node's clock started.
ISSUED_AT_START = int((time.time() * 1000 - START_MS) // DAY_MS)


def library(node: Broker, tls, host: str = "127.0.0.1"):
    return connect(f"{host}:9000", tls=tls, stream_factory=node.network.dial)


async def refusal(node: Broker, tls, host: str = "127.0.0.1") -> str:
    """Return the error of a connection, which must fail without waiting."""
    with trio.fail_after(0.01), pytest.raises(TlsError) as caught:
        async with library(node, tls, host):
            pass
    return caught.value.message


async def problems(node: Broker, tls) -> dict[str, str]:
    async with library(node, tls) as db:
        return {one.kind: one.message for one in (await db.cluster.status()).problems}


async def test_an_untrusted_ca_is_refused(autojump_clock, pki, other_pki) -> None:
    async with broker(autojump_clock, **pki.settings) as node:
        for tls in (other_pki.ca, True):
            assert "the CA that issued it" in await refusal(node, tls)


async def test_a_wrong_name_is_refused(autojump_clock, pki) -> None:
    async with broker(autojump_clock, **pki.settings) as node:
        assert "not valid for 'node'" in await refusal(node, pki.ca, "node")


async def test_an_expired_certificate_is_refused_until_renewed(autojump_clock, pki) -> None:
    pki.renew(days=1, age_days=2)
    async with broker(autojump_clock, **pki.settings) as node:
        assert "certificate has expired; renew it" in await refusal(node, pki.ca)
        pki.renew()
        await trio.sleep(1.5)
        assert await problems(node, pki.ca) == {}


async def test_plaintext_to_a_tls_port_is_refused(autojump_clock, pki) -> None:
    async with broker(autojump_clock, **pki.settings) as node:
        assert "the node requires TLS" in await refusal(node, False)


async def test_tls_to_a_plaintext_port_is_refused(autojump_clock, pki) -> None:
    async with broker(autojump_clock) as node:
        assert "does not use TLS" in await refusal(node, pki.ca)


async def test_a_foreign_client_certificate_is_refused(autojump_clock, pki, other_pki) -> None:
    async with broker(autojump_clock, **pki.settings) as node:
        text = await refusal(node, other_pki.client("admin", trusting=pki.ca))
        assert "rejected this client's TLS certificate: unknown ca" in text


async def test_a_node_certificate_is_no_client_certificate(autojump_clock, pki) -> None:
    async with broker(autojump_clock, **pki.settings) as node:
        assert "rejected" in await refusal(node, client_context(pki.ca, pki.cert, pki.key))


@pytest.mark.long
async def test_a_stalled_handshake_holds_a_slot_until_its_timeout(autojump_clock, pki) -> None:
    async with broker(autojump_clock, max_connections=1, **pki.settings) as node:
        stalled = await node.network.connect()
        await stalled.send_all(b"\x16\x03")
        with pytest.raises(ConnectionLost, match="max_connections"):
            await problems(node, pki.ca)
        with trio.fail_after(6):
            assert await stalled.receive_some() == b""
        await trio.sleep(0.1)
        assert await problems(node, pki.ca) == {}


@pytest.mark.parametrize("fault", ["another certificate", "has expired", "No such file", "PEM"])
async def test_unusable_new_files_keep_the_old_certificate(
    autojump_clock, pki, other_pki, fault: str
) -> None:
    async with broker(autojump_clock, **pki.settings) as node:
        {
            "another certificate": lambda: shutil.copy(other_pki.key, pki.key),
            "has expired": lambda: pki.renew(days=1, age_days=2),
            "No such file": Path(pki.cert).unlink,
            "PEM": lambda: shutil.copy(pki.token_file, pki.cert),
        }[fault]()
        await trio.sleep(1.5)
        assert fault in (await problems(node, pki.ca))["certificate_not_reloaded"]
        pki.renew()
        await trio.sleep(1.5)
        assert await problems(node, pki.ca) == {}


@pytest.mark.parametrize(
    ("days", "left", "kinds"),
    [
        (730, 35, []),
        (730, 25, ["certificate_expiring"]),
        (30, 10, []),
        (30, 3, ["certificate_expiring"]),
        (30, -2, ["certificate_invalid"]),
        (30, 35, ["certificate_invalid"]),
    ],
)
async def test_expiry_is_reported(autojump_clock, pki, days, left, kinds) -> None:
    pki.renew(days=days, age_days=ISSUED_AT_START + days - left)
    unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE
    async with broker(autojump_clock, **pki.settings) as node:
        assert list(await problems(node, unverified)) == kinds


@pytest.mark.parametrize("setting", ["tls_cert", "tls_key", "tls_ca"])
def test_an_unusable_file_is_named_at_startup(pki, setting: str) -> None:
    for path in (pki.token_file, f"{pki.directory}/missing"):
        with pytest.raises(ConfigError, match=path):
            NodeTls(Environment(), Config(**pki.settings | {setting: path}))


@pytest.mark.parametrize("tls", ["", 1, "/missing/ca.pem", ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)])
async def test_a_bad_tls_argument_never_means_plaintext(autojump_clock, tls) -> None:
    async with broker(autojump_clock) as node:
        with pytest.raises(InvalidArgument):
            await problems(node, tls)


async def test_a_mounted_file_that_was_replaced_is_reported(autojump_clock, pki) -> None:
    async with await trio.open_file(pki.cert) as file:
        # Like a bind mount, this path follows the inode.
        settings = pki.settings | {"tls_cert": f"/proc/self/fd/{file.fileno()}"}
        async with broker(autojump_clock, **settings) as node:
            await trio.Path(pki.cert).unlink()
            await trio.sleep(1.5)
            found = await problems(node, pki.ca)
            assert "restart the container" in found["certificate_not_reloaded"]


def test_a_key_that_is_given_instead_of_its_path_is_not_printed(pki) -> None:
    settings = pki.settings | {"tls_key": Path(pki.key).read_text()}
    with pytest.raises(ConfigError, match="take a path") as caught:
        NodeTls(Environment(), Config(**settings))
    assert "BEGIN" not in str(caught.value)
