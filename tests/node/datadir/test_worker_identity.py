"""Startup checks on a data directory shared by workers."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from chronosdb.node.configuration.config import Address, Config, ConfigError
from chronosdb.node.datadir.identity import load_or_create
from chronosdb.node.datadir.worker_identity import (
    has_workers_identity,
    is_worker,
    load_or_create_workers,
    retired,
    write_worker_count,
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
    write_worker_count(ENV.disk, config.data_dir, identity, 5)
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


def test_the_directory_of_one_process_is_not_for_workers(config: Config) -> None:
    load_or_create(ENV, DataDir(config.data_dir), "", "")
    assert "was set up for one process" in refusal(config)
    assert not has_workers_identity(ENV.disk, config.data_dir)


@pytest.mark.parametrize("workers", [1, 2])
def test_a_worker_with_partitions_cannot_be_left_out(config: Config, workers: int) -> None:
    load_or_create_workers(ENV, config)
    Path(config.data_dir, "worker-3", "partitions", "orders-1-0").mkdir(parents=True)
    assert "start 3 workers (workers = 3)" in refusal(replace(config, workers=workers))


def test_a_worker_that_was_drained_may_be_left_out(config: Config) -> None:
    load_or_create_workers(ENV, config)
    Path(config.data_dir, "worker-3", "partitions").mkdir(parents=True)
    fewer = replace(config, workers=2)
    load_or_create_workers(ENV, fewer)
    assert retired(ENV.disk, fewer) == [3]


def test_the_peer_address_cannot_change(config: Config) -> None:
    load_or_create_workers(ENV, config)
    elsewhere = replace(config, peer_listen=Address("127.0.0.1", 9501))
    assert "set peer_listen to 127.0.0.1:9001" in refusal(elsewhere)


@pytest.mark.parametrize("content", [b"", b"\xff", b'{"format": 1}', b'{"workers": "two"}'])
def test_an_unreadable_identity_file_is_named_in_the_error(config: Config, content: bytes) -> None:
    load_or_create_workers(ENV, config)
    path = Path(config.data_dir, "workers")
    path.write_bytes(content)
    assert f"{path} cannot be read" in refusal(config)


def test_a_newer_format_is_rejected(config: Config) -> None:
    load_or_create_workers(ENV, config)
    path = Path(config.data_dir, "workers")
    path.write_bytes(path.read_bytes().replace(b'"format":1', b'"format":2'))
    assert "has format 2" in refusal(config)
