"""The settings derived for each worker, and those that workers reject."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from chronosdb.node.configuration.config import SETTINGS, Address, Config, ConfigError, load_config
from chronosdb.node.configuration.worker_addresses import client_port, worker_name, worker_number
from chronosdb.node.datadir.worker_config import arguments, config_of

THREE = Config(workers=3, data_dir="/srv/db")


def load(*flags: str) -> Config:
    return load_config(flags, {}, lambda path: Path(path).read_bytes())


@pytest.mark.parametrize("number", [1, 2, 3])
def test_worker_settings_round_trip_through_flags(number: int) -> None:
    config = load(
        *("--workers", "3"),
        *("--data-dir", "/srv/my db"),
        *("--log-format", "json"),
        *("--ack-timeout", "7s"),
        *("--listen", "[::1]:9000"),
        *("--http", "off"),
    )
    worker = config_of(config, number, cluster_id="blue")
    assert load(*arguments(worker)) == worker
    assert worker.ack_timeout_ms == 7_000
    assert worker.log_format == "json"


@pytest.mark.parametrize("one", [s for s in SETTINGS if s.default is True], ids=lambda s: s.key)
def test_a_setting_that_is_turned_off_reaches_the_workers(one) -> None:
    worker = config_of(load("--workers", "2", one.flag, "false"), 1, cluster_id="blue")
    assert getattr(load(*arguments(worker)), one.field) is False


def test_workers_share_nothing_but_the_secret() -> None:
    workers = [config_of(THREE, n, cluster_id="blue") for n in (1, 2, 3)]
    assert [w.data_dir for w in workers] == [f"/srv/db/worker-{n}" for n in (1, 2, 3)]
    assert [w.listen.port for w in workers] == [9000, 9102, 9103]
    assert [w.peer_listen.port for w in workers] == [9001, 9002, 9003]
    assert {w.cluster_secret_file for w in workers} == {"/srv/db/secret"}


def test_only_worker_1_votes_and_partitions_have_one_replica() -> None:
    first, second = (config_of(THREE, n, cluster_id="blue") for n in (1, 2))
    assert first.voters == 1
    assert first.replication == 1
    assert second.replication == 1
    assert first.initial_cluster
    assert second.join == first.initial_cluster


def test_a_restarted_worker_keeps_its_port() -> None:
    here = Address("127.0.0.1", 41_234)
    assert config_of(THREE, 2, cluster_id="blue", listen=here).listen == here


def test_a_restarted_worker_keeps_the_configured_host() -> None:
    """The host may resolve to several addresses, of which the worker reported only one."""
    config = replace(THREE, listen=Address("localhost", 9000))
    before = Address("::1", 9000)
    assert config_of(config, 1, cluster_id="blue", listen=before).listen == config.listen


def test_each_worker_advertises_its_own_port() -> None:
    config = replace(
        THREE,
        listen=Address("0.0.0.0", 9000),
        advertise=Address("db.example", 9000),
        insecure_i_know=True,
    )
    advertised = [str(config_of(config, n, cluster_id="blue").advertise) for n in (1, 2, 3)]
    assert advertised == ["db.example:9000", "db.example:9102", "db.example:9103"]


def test_port_zero_stays_zero_for_every_worker() -> None:
    assert client_port(THREE.listen.port, 0, 3) == 0


def test_worker_names_round_trip() -> None:
    assert worker_number(worker_name(12)) == 12
    assert [worker_number(name) for name in ("secret", "worker-", "worker-x", "worker-²")] == [
        None
    ] * 4


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (["--initial-cluster", "a=10.0.0.1:9001", "--node-id", "a"], "node_id, initial_cluster"),
        (["--replication", "3"], "replication cannot be set"),
        (["--rack", "r1"], "rack cannot be set"),
        (["--peer-listen", "127.0.0.1:0"], "on consecutive ports"),
        (["--peer-listen", "127.0.0.1:9000"], "would both listen on port 9000"),
        (
            ["--http", "127.0.0.1:9102"],
            "http and worker-2 (clients) would both listen on port 9102",
        ),
        (["--listen", "0.0.0.0:9000", "--insecure-i-know"], "set advertise"),
        (["--advertise", "db:9000", "--workers-port", "0"], "set workers_port"),
    ],
)
def test_settings_incompatible_with_workers_are_rejected(flags: list[str], words: str) -> None:
    with pytest.raises(ConfigError) as refused:
        load("--workers", "2", *flags)
    assert any(words in problem for problem in refused.value.problems)
