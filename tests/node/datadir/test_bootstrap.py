"""Initialization of a data directory, and validation of the settings at later starts."""

from typing import Any

import pytest

from chronosdb.node.configuration.config import Address, Config, ConfigError
from chronosdb.node.datadir.admin_token import read_admin_token
from chronosdb.node.datadir.bootstrap import (
    bootstrap,
    bootstrap_record_path,
    cluster_id,
    read_secret,
)
from chronosdb.node.datadir.bootstrap_record import BootstrapRecord, read_bootstrap_record
from chronosdb.node.datadir.identity import Identity
from chronosdb.node.runtime.environment import Environment
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.testing.random_source import Random
from chronosdb.wal.layout import DataDir

DATA = DataDir("/data")
THREE = tuple((f"n{i}", Address(f"h{i}", 9001)) for i in (1, 2, 3))


class Host:
    """A machine whose disk persists across node starts."""

    def __init__(self, seed: int = 1) -> None:
        self.disk = MemoryDisk()
        self.env = Environment(disk=self.disk, random=Random(seed))
        for directory in (DATA.path, DATA.partitions, DATA.raft):
            self.disk.mkdir(directory)

    def start(self, **settings: Any) -> tuple[Identity, BootstrapRecord | None]:
        return bootstrap(self.env, DATA, Config(**settings))

    def refusal(self, **settings: Any) -> str:
        """Return the error for these settings, checking that the bootstrap record is unchanged."""
        before = read_bootstrap_record(self.disk, bootstrap_record_path(DATA))
        with pytest.raises(ConfigError) as caught:
            self.start(**settings)
        assert read_bootstrap_record(self.disk, bootstrap_record_path(DATA)) == before
        return str(caught.value)


def founder(node: str = "n1", **settings: Any) -> dict[str, Any]:
    return {"node_id": node, "initial_cluster": THREE, **settings}


def test_initial_voters_derive_the_same_cluster_id() -> None:
    results = [Host(seed).start(**founder(f"n{seed}")) for seed in (1, 2, 3)]
    assert len({identity.cluster_id for identity, _ in results}) == 1
    other = Config(**founder(initial_cluster=THREE[::-1]))
    assert cluster_id(other) == results[0][0].cluster_id


def test_the_first_start_records_the_other_voters() -> None:
    host = Host()
    identity, bootstrap_record = host.start(**founder("n2", cluster_name="blue"))
    assert bootstrap_record is not None
    assert identity.cluster_id == "blue"
    assert identity.node_id == "n2"
    assert bootstrap_record.node_id == "n2"
    assert bootstrap_record.joins is False
    assert bootstrap_record.peers == {"n1": "h1:9001", "n3": "h3:9001"}


def test_a_joining_node_starts_without_a_vote() -> None:
    _, bootstrap_record = Host().start(node_id="n4", join=THREE[:2], cluster_name="blue")
    assert bootstrap_record is not None
    assert bootstrap_record.joins
    assert list(bootstrap_record.peers) == ["n1", "n2"]


def test_a_later_start_needs_no_cluster_settings() -> None:
    host = Host()
    first = host.start(**founder())
    assert host.start() == first
    assert host.start(**founder()) == first


def test_a_node_without_cluster_settings_is_standalone() -> None:
    identity, bootstrap_record = Host().start(node_id="n1")
    assert bootstrap_record is None
    assert identity.node_id == "n1"


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        (founder("n2"), "belongs to node 'n1', not 'n2'"),
        (founder(cluster_name="red"), "belongs to cluster 'blue', not 'red'"),
        (founder(initial_cluster=THREE[:2]), "began with n1, n2, n3, not with n1, n2"),
    ],
)
def test_settings_that_contradict_the_bootstrap_record_are_rejected(
    settings: dict[str, Any], says: str
) -> None:
    host = Host()
    host.start(**founder(cluster_name="blue"))
    assert says in host.refusal(**settings)


def test_a_joined_node_rejects_initial_cluster() -> None:
    host = Host()
    host.start(node_id="n1", join=THREE[1:], cluster_name="blue")
    assert "joined a cluster: leave out initial_cluster" in host.refusal(**founder())


def test_a_standalone_node_must_be_the_sole_initial_voter() -> None:
    host = Host()
    host.start(node_id="n1")
    message = host.refusal(**founder())
    assert "was set up for standalone node n1" in message
    assert "chronos cluster add" in message
    assert "cannot be renamed" in host.refusal(
        node_id="n1", initial_cluster=THREE[:1], cluster_name="blue"
    )


def test_a_standalone_node_keeps_its_cluster_id_as_a_cluster() -> None:
    host = Host()
    before, _ = host.start(node_id="n1")
    identity, bootstrap_record = host.start(node_id="n1", initial_cluster=THREE[:1])
    assert identity == before
    assert bootstrap_record is not None
    assert bootstrap_record.cluster_id == before.cluster_id
    assert bootstrap_record.peers == {}


def test_a_first_start_interrupted_before_the_identity_file_is_completed() -> None:
    host = Host()
    _, bootstrap_record = host.start(**founder())
    host.disk.unlink(DATA.identity)
    identity, again = host.start(**founder())
    assert again == bootstrap_record
    assert identity.node_id == "n1"


def test_an_identity_file_from_another_cluster_is_rejected() -> None:
    one = Host(1)
    other = Host(2)
    one.start(**founder(cluster_name="blue"))
    other.start(**founder(cluster_name="red"))
    one.disk.write_file_atomic(DATA.identity, other.disk.read_file(DATA.identity))
    assert "belongs to cluster 'red', not to 'blue'" in one.refusal()


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (b'{"format":1,"cluster_id":"\xff\xfe","node_id":"a"}', "cannot be read"),
        (b"", "cannot be read"),
        (b'{"format":99,"cluster_id":"blue","node_id":"a"}', "has format 99; this version reads 1"),
    ],
)
def test_an_unreadable_identity_file_is_named_in_the_error(content: bytes, says: str) -> None:
    host = Host()
    host.disk.write_file_atomic(DATA.identity, content)
    assert f"{DATA.identity} {says}" in host.refusal()


def test_a_name_too_long_for_a_handshake_is_refused() -> None:
    assert "64 at most" in Host().refusal(**founder(cluster_name="x" * 65))


def test_the_secret_is_read_without_surrounding_white_space() -> None:
    host = Host()
    host.disk.write_file_atomic("/s", b" 0123456789abcdef\n")
    assert read_secret(host.env, Config(cluster_secret_file="/s")) == b"0123456789abcdef"
    assert read_secret(host.env, Config()) == b""


@pytest.mark.parametrize(
    ("content", "says"),
    [(None, "cannot read cluster_secret_file /s"), (b"\n", "is empty"), (b"short", "16 bytes")],
)
def test_a_secret_that_cannot_be_used_is_refused(content: bytes | None, says: str) -> None:
    host = Host()
    if content is not None:
        host.disk.write_file_atomic("/s", content)
    with pytest.raises(ConfigError, match=says):
        read_secret(host.env, Config(cluster_secret_file="/s"))


def test_a_token_that_is_given_instead_of_its_path_is_not_printed():
    with pytest.raises(ConfigError, match="takes the path of a file") as caught:
        read_admin_token(MemoryDisk(), "0123456789abcdef" * 4)
    assert "0123" not in str(caught.value)
