"""Startup checks on a data directory shared by workers."""

from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from chronosdb.node.configuration.config import Address, Config, ConfigError
from chronosdb.node.datadir.identity import load_or_create
from chronosdb.node.datadir.worker_identity import (
    has_workers_identity,
    is_worker,
    load_or_create_workers,
    write_workers_identity,
)
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import DataDir


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return Config(workers=3, data_dir=str(tmp_path))


ENV = Environment()


def refusal(config: Config) -> str:
    with pytest.raises(ConfigError) as refused:
        load_or_create_workers(ENV, config)
    return str(refused.value)


def test_the_identity_is_created_once_and_tracks_the_worker_count(config: Config) -> None:
    assert not has_workers_identity(ENV.disk, config.data_dir)
    identity = load_or_create_workers(ENV, config)
    write_workers_identity(ENV.disk, config.data_dir, msgspec.structs.replace(identity, workers=5))
    again = load_or_create_workers(ENV, replace(config, workers=5))
    assert again.cluster_id == identity.cluster_id
    assert again.workers == 5


def test_only_worker_directories_count_as_workers(config: Config) -> None:
    """A node mistaken for a worker could not be removed from its cluster."""
    load_or_create_workers(ENV, config)
    directories = [str(Path(config.data_dir, name)) for name in ("worker-2", "data", "workers")]
    assert [is_worker(ENV.disk, one) for one in directories] == [True, False, False]


def test_an_invalid_cluster_name_is_not_stored(config: Config) -> None:
    assert "65 characters; 64 at most" in refusal(replace(config, cluster_name=65 * "x"))
    assert (
        load_or_create_workers(ENV, replace(config, cluster_name=64 * "x")).cluster_id == 64 * "x"
    )


def test_the_secret_has_32_bytes_and_is_private(config: Config) -> None:
    load_or_create_workers(ENV, config)
    secret = Path(config.data_dir, "secret")
    assert len(bytes.fromhex(secret.read_text())) == 32
    assert secret.stat().st_mode & 0o777 == 0o600


def test_a_standalone_node_becomes_worker_1_where_it_is(config: Config) -> None:
    node = load_or_create(ENV, DataDir(config.data_dir), "", "")
    identity = load_or_create_workers(ENV, config)
    assert identity.first_name == node.node_id
    assert identity.cluster_id == node.cluster_id
    assert identity.directory_of(config.data_dir, 1) == config.data_dir
    assert is_worker(ENV.disk, config.data_dir)


def founding(config: Config, *names: str) -> Config:
    founders = tuple((name, Address("127.0.0.1", 9001 + 10 * n)) for n, name in enumerate(names))
    return replace(config, node_id=names[0], initial_cluster=founders)


def test_a_cluster_node_can_be_rolled_back_until_it_has_a_second_worker(config: Config) -> None:
    assert load_or_create_workers(ENV, founding(config, "n1", "n2")).machine == "n1"
    assert not has_workers_identity(ENV.disk, config.data_dir)


def test_a_cluster_node_stays_one_without_initial_cluster(config: Config) -> None:
    load_or_create_workers(ENV, founding(config, "n1", "n2"))
    assert load_or_create_workers(ENV, config).machine == "n1"


def test_standalone_workers_found_a_cluster_only_by_themselves(config: Config) -> None:
    before = load_or_create_workers(ENV, config)
    assert "an initial_cluster of only this machine" in refusal(founding(config, "n1", "n2"))
    assert "cannot be renamed" in refusal(replace(founding(config, "n1"), cluster_name="other"))
    assert "is the name of a worker" in refusal(founding(config, "worker-2"))
    assert load_or_create_workers(ENV, config) == before


def test_a_machine_keeps_its_name(config: Config) -> None:
    load_or_create_workers(ENV, config)
    load_or_create_workers(ENV, founding(config, "n1"))
    assert "belongs to machine 'n1'" in refusal(founding(config, "n2"))


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"replication": 3}, "replication cannot be set"),
        ({"voters": 3}, "voters cannot be set"),
        ({"peer_listen": Address("10.0.0.1", 9001)}, "over loopback"),
    ],
)
def test_standalone_workers_refuse_the_settings_of_a_cluster(config, settings, words) -> None:
    assert words in refusal(replace(config, **settings))
    assert not has_workers_identity(ENV.disk, config.data_dir)


@pytest.mark.parametrize("content", [b"", b"\xff", b'{"format": 1}', b'{"workers": "two"}'])
def test_an_unreadable_identity_file_is_named_in_the_error(config: Config, content: bytes) -> None:
    load_or_create_workers(ENV, config)
    path = Path(config.data_dir, "workers")
    path.write_bytes(content)
    assert f"{path} cannot be read" in refusal(config)


def test_a_newer_format_is_rejected(config: Config) -> None:
    load_or_create_workers(ENV, config)
    path = Path(config.data_dir, "workers")
    path.write_bytes(path.read_bytes().replace(b'"format":2', b'"format":3'))
    assert "has format 3" in refusal(config)
