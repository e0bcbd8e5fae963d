"""The bootstrap record, the peer list, the cluster secret and peer addresses."""

import pytest

from chronosdb.node.configuration.secret import check_secret
from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.datadir.bootstrap_record import (
    BootstrapRecord,
    read_bootstrap_record,
    write_bootstrap_record,
)
from chronosdb.node.peers.membership import PeerInfo, peers_of, read_peer_list, write_peer_list
from chronosdb.node.runtime.network.addresses import split_address
from chronosdb.raft import NodeInfo, NodeState
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.testing.random_source import Random


def _write(
    disk: MemoryDisk, *, peers: dict[str, str], joins: bool = False, seed: int = 1
) -> BootstrapRecord:
    disk.mkdir("/d")
    return write_bootstrap_record(
        disk,
        "/d/charter",
        Random(seed),
        cluster_id="c1",
        node_id="a",
        address="a:1",
        peers=peers,
        joins=joins,
    )


def test_the_record_is_written_once_and_survives_a_power_cut(disk) -> None:
    written = _write(disk, peers={"b": "b:1"})
    disk.crash()
    assert read_bootstrap_record(disk, "/d/charter") == written
    with pytest.raises(ConfigError, match="set up before"):
        _write(disk, peers={"b": "b:1"})


def test_each_directory_gets_its_own_id() -> None:
    assert (
        _write(MemoryDisk(), peers={}).directory_id
        != _write(MemoryDisk(), peers={}, seed=2).directory_id
    )


@pytest.mark.parametrize(
    ("peers", "joins", "says"),
    [({"a": "x:1"}, False, "its own peer"), ({}, True, "needs the address of an existing node")],
)
def test_an_invalid_record_is_not_written(
    disk, peers: dict[str, str], joins: bool, says: str
) -> None:
    with pytest.raises(ConfigError, match=says):
        _write(disk, peers=peers, joins=joins)
    assert read_bootstrap_record(disk, "/d/charter") is None


def test_the_peer_list_survives_a_power_cut(disk) -> None:
    disk.mkdir("/d")
    assert read_peer_list(disk, "/d/roster") == {}
    members = {"b": PeerInfo("b:1", "x"), "c": PeerInfo("c:1", "y", removed=True)}
    write_peer_list(disk, "/d/roster", members)
    disk.crash()
    assert read_peer_list(disk, "/d/roster") == members


def test_the_metadata_overrides_the_stored_peer_list() -> None:
    known = {"b": PeerInfo("b:1"), "c": PeerInfo("c:1", "old")}
    nodes = {
        "b": NodeInfo("b", "", 0, "b:2", directory_id="x"),
        "c": NodeInfo("c", "", 0, state=NodeState.LEFT),
        "d": NodeInfo("d", "", 0, "d:1"),
    }
    assert peers_of(known, nodes) == {
        "b": PeerInfo("b:2", "x"),
        "c": PeerInfo("c:1", "old", removed=True),
        "d": PeerInfo("d:1"),
    }


@pytest.mark.parametrize(
    "data", [b"", b"{}", b"\xff", b'{"format": 9}', b'{"format": 9, "members": {}}']
)
def test_a_corrupt_record_or_peer_list_is_rejected(disk, data: bytes) -> None:
    disk.mkdir("/d")
    disk.write_file_atomic("/d/file", data)
    for read in (read_bootstrap_record, read_peer_list):
        with pytest.raises(ConfigError, match="/d/file"):
            read(disk, "/d/file")


@pytest.mark.parametrize(
    ("host", "secret", "says"),
    [
        ("0.0.0.0", b"", "listening for peers on 0.0.0.0 needs a cluster secret"),
        ("::", b"", "needs a cluster secret"),
        ("10.1.2.3", b"", "or listen on 127.0.0.1"),
        ("10.1.2.3", b"short", "must have 16 bytes or more"),
        ("127.0.0.1", b"short", "must have 16 bytes or more"),
    ],
)
def test_a_missing_or_short_secret_is_rejected(host: str, secret: bytes, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        check_secret(host, secret)


@pytest.mark.parametrize(
    ("host", "secret"),
    [("127.0.0.1", b""), ("::1", b""), ("localhost", b""), ("0.0.0.0", b"x" * 16)],
)
def test_loopback_or_a_long_secret_is_accepted(host: str, secret: bytes) -> None:
    check_secret(host, secret)


@pytest.mark.parametrize(
    ("address", "expected"), [("h:1", ("h", 1)), ("[::1]:9001", ("::1", 9001))]
)
def test_an_address_is_a_host_and_a_port(address: str, expected: tuple[str, int]) -> None:
    assert split_address(address) == expected


@pytest.mark.parametrize("address", ["", "h", ":1", "h:", "h:x", "h:¹"])
def test_a_malformed_address_raises_os_error(address: str) -> None:
    """Addresses come from the metadata, so callers treat this like any network error."""
    with pytest.raises(OSError, match="is not a host:port"):
        split_address(address)
