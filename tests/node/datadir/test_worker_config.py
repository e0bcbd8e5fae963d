"""The settings derived for each worker, and those that workers reject."""

from dataclasses import replace
from pathlib import Path

import pytest

from chronosdb.node.configuration.config import SETTINGS, Address, Config, ConfigError, load_config
from chronosdb.node.configuration.worker_addresses import client_port, worker_name, worker_number
from chronosdb.node.datadir.worker_config import arguments, config_of
from chronosdb.node.datadir.worker_identity import WorkersIdentity

THREE = Config(workers=3, data_dir="/srv/db")


def standalone(config: Config, number: int, listen: Address | None = None) -> Config:
    identity = WorkersIdentity(1, "blue", config.workers, "")
    return config_of(config, identity, number, worker_name(number), listen=listen)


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
    worker = standalone(config, number)
    assert load(*arguments(worker)) == worker
    assert worker.ack_timeout_ms == 7_000
    assert worker.log_format == "json"


@pytest.mark.parametrize("one", [s for s in SETTINGS if s.default is True], ids=lambda s: s.key)
def test_a_setting_that_is_turned_off_reaches_the_workers(one) -> None:
    worker = standalone(load("--workers", "2", one.flag, "false"), 1)
    assert getattr(load(*arguments(worker)), one.field) is False


def test_workers_share_nothing_but_the_secret() -> None:
    workers = [standalone(THREE, n) for n in (1, 2, 3)]
    assert [w.data_dir for w in workers] == [f"/srv/db/worker-{n}" for n in (1, 2, 3)]
    assert [w.listen.port for w in workers] == [9000, 9102, 9103]
    assert [w.peer_listen.port for w in workers] == [9001, 9002, 9003]
    assert {w.cluster_secret_file for w in workers} == {"/srv/db/secret"}


def test_only_worker_1_votes_and_partitions_have_one_replica() -> None:
    first, second = (standalone(THREE, n) for n in (1, 2))
    assert first.voters == 1
    assert first.replication == 1
    assert second.replication == 1
    assert first.initial_cluster
    assert second.join == first.initial_cluster


def test_a_restarted_worker_keeps_its_port() -> None:
    here = Address("127.0.0.1", 41_234)
    assert standalone(THREE, 2, listen=here).listen == here


def test_a_restarted_worker_keeps_the_configured_host() -> None:
    """The host may resolve to several addresses, of which the worker reported only one."""
    config = replace(THREE, listen=Address("localhost", 9000))
    before = Address("::1", 9000)
    assert standalone(config, 1, listen=before).listen == config.listen


def test_each_worker_advertises_its_own_port() -> None:
    config = replace(
        THREE,
        listen=Address("0.0.0.0", 9000),
        advertise=Address("db.example", 9000),
        insecure_i_know=True,
    )
    advertised = [str(standalone(config, n).advertise) for n in (1, 2, 3)]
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
        (["--machine", "m1"], "machine cannot be set"),
        (["--peer-advertise", "db:65535"], "on consecutive ports"),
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


MEMBER = (
    *("--workers", "3", "--data-dir", "/srv/db", "--node-id", "n1", "--rack", "r1"),
    *("--initial-cluster", "n1=one:9001,n2=two:9001", "--cluster-secret-file", "/etc/secret"),
    *("--peer-listen", "0.0.0.0:9001", "--peer-advertise", "one:9001"),
)


def test_the_first_worker_of_a_machine_is_the_node_that_the_settings_describe() -> None:
    config = load(*MEMBER, "--http", "off")
    identity = WorkersIdentity(2, "blue", 3, "", first="n1", machine="n1")
    assert config_of(config, identity, 1, "n1") == replace(config, workers=1, machine="n1")


def test_the_further_workers_of_a_machine_join_its_cluster() -> None:
    config = load(*MEMBER)
    identity = WorkersIdentity(2, "blue", 3, "", first="n1", machine="n1")
    worker = config_of(config, identity, 3, "n1.3")
    assert worker.join == config.initial_cluster
    assert worker.cluster_name == "blue"
    assert worker.peer_advertise == Address("one", 9003)
    assert worker.data_dir == "/srv/db/worker-3"
    assert worker.machine == "n1"
    assert worker.rack == "r1"
    assert worker.lease_ms == config.lease_ms
    assert load(*arguments(worker)) == worker


@pytest.mark.parametrize(("cpus", "workers"), [(1, 1), (12, 12), (256, 64)])
def test_auto_starts_a_worker_for_each_usable_cpu(monkeypatch, cpus: int, workers: int) -> None:
    monkeypatch.setattr("chronosdb.node.configuration.setting_kinds.usable_cpus", lambda: cpus)
    monkeypatch.setattr("chronosdb.node.configuration.setting_kinds.memory_limit", lambda: None)
    assert load("--workers", "auto").workers == workers


@pytest.mark.parametrize(("limit_mib", "workers"), [(100, 1), (1024, 4), (65_536, 32)])
def test_auto_starts_no_more_workers_than_the_memory_holds(monkeypatch, limit_mib, workers) -> None:
    kinds = "chronosdb.node.configuration.setting_kinds"
    monkeypatch.setattr(f"{kinds}.usable_cpus", lambda: 32)
    monkeypatch.setattr(f"{kinds}.memory_limit", lambda: limit_mib << 20)
    assert load("--workers", "auto").workers == workers
