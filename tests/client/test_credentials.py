"""A token is read as it was saved, and is not sent where others can read it."""

import importlib

import pytest

from chronosdb.client import ConnectionLost, InvalidArgument, TlsError, connect
from chronosdb.common.credentials import Credentials

REMOTE = "192.0.2.1:9000"


@pytest.fixture
def dialled(monkeypatch):
    """Connect without a network. Return the error, and whether a connection was attempted."""
    hosts = []

    async def refuse(host, _port):
        hosts.append(host)
        raise ConnectionRefusedError

    monkeypatch.setattr(importlib.import_module("chronosdb.client.connect"), "open_tcp", refuse)

    async def dial(address, **options):
        with pytest.raises(ConnectionLost) as raised:
            async with connect(address, stream_factory=refuse, **options):
                pass
        return raised.value, bool(hosts)

    return dial


@pytest.mark.parametrize("address", [REMOTE, "[2001:db8::1]:9000"])
async def test_a_token_does_not_leave_the_machine_without_tls(dialled, address):
    error, has_dialled = await dialled(address, token="secret-token")
    assert isinstance(error, TlsError)
    assert "tls=" in error.message
    assert not has_dialled


@pytest.mark.parametrize(
    ("address", "options"),
    [
        ("127.0.0.2:9000", {"token": "t"}),
        ("[::1]:9000", {"token": "t"}),
        ("localhost:9000", {"token": "t"}),
        (REMOTE, {"token": "t", "tls": True}),
        (REMOTE, {"token": "t", "tls": "external"}),
        (REMOTE, {}),
    ],
)
async def test_other_connections_are_made(dialled, address, options):
    _, has_dialled = await dialled(address, **options)
    assert has_dialled


def test_a_variable_says_that_a_mesh_encrypts(monkeypatch):
    monkeypatch.setenv("CHRONOS_TLS_EXTERNAL", "1")
    assert Credentials.from_environment().connect_arguments()["tls"] == "external"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_token_file_is_read_as_editors_and_shells_save_it(tmp_path, encoding):
    (tmp_path / "token").write_bytes("chr_123\r\n".encode(encoding))
    assert Credentials(str(tmp_path / "token")).connect_arguments() == {"token": "chr_123"}


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-32", "latin-1"])
def test_another_encoding_is_named_as_the_cause(tmp_path, encoding):
    (tmp_path / "token").write_bytes("chr_é".encode(encoding))
    with pytest.raises(InvalidArgument, match="UTF-8"):
        Credentials(str(tmp_path / "token")).connect_arguments()
