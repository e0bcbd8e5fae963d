"""Loading settings from flags, variables and files, and rejecting invalid ones."""

import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.node.configuration.config import (
    SETTINGS,
    Address,
    Config,
    ConfigError,
    load_config,
    node_command,
    render_config,
)
from chronosdb.node.configuration.settings import Setting
from chronosdb.node.controller.options import ControllerOptions
from chronosdb.node.replication.options import ReplicationOptions

CONFIGS = Path(__file__).parents[3] / "configs"
BY_KEY = {one.key: one for one in SETTINGS}

#: For each setting a value that is not its default, as a user writes it.
OTHER = {
    "data_dir": "/srv/chronos",
    "listen": "[::1]:9100",
    "http": "off",
    "http_probes": "127.0.0.1:8181",
    "http_api": "off",
    "http_hosts": "a.example,b.example",
    "http_idle_timeout": "11m",
    "kafka_listen": "127.0.0.1:9092",
    "kafka_advertise": "broker.test:9092",
    "kafka_auto_create": "false",
    "kafka_partitions": "6",
    "insecure_i_know": "true",
    "tls_cert": "n1.pem",
    "tls_key": "n1.key",
    "tls_ca": "ca.pem",
    "tls_allow_plaintext": "true",
    "admin_token_file": "admin.token",
    "allow_anonymous": "true",
    "webhook_allow": "https://a.example,http://*.b.example:*",
    "webhook_allow_net": "10.2.0.0/16,fd00::/8",
    "webhook_ca": "receivers.pem",
    "webhook_proxy": "http://proxy.internal:3128",
    "webhook_proxy_auth_file": "/etc/proxy.login",
    "webhook_checks": "false",
    "webhook_key_file": "webhook.key",
    "node_id": "n1",
    "log_level": "debug",
    "log_format": "json",
    "fsync": "periodic",
    "fsync_interval": "20ms",
    "async_fsync": "true",
    "segment_bytes": "1GiB",
    "disk_reserve": "1GB",
    "scrub_rate": "1MiB",
    "scrub_interval": "7d",
    "dedup_window": "36h",
    "max_delay": "30d",
    "max_pending": "1000",
    "retention": "9d",
    "retention_bytes": "3GiB",
    "ack_timeout": "1.5s",
    "lease_grace": "2s",
    "reconnect_grace": "20s",
    "max_attempts": "7",
    "backoff": "250ms",
    "backoff_max": "2h",
    "max_waiting_deliveries": "500",
    "checkpoint_bytes": "128KiB",
    "erasure_delay": "1d",
    "checkpoint_interval": "5m",
    "record_cache": "0",
    "tick": "10ms",
    "wheel_size": "64",
    "dedup_cache": "0",
    "memory_budget": "1GiB",
    "cursor_budget": "32MiB",
    "views_write_buffer": "64KiB",
    "max_connections": "10",
    "relay_clients": "false",
    "max_inflight_bytes": "17MiB",
    "input_budget": "32MiB",
    "output_budget": "32MiB",
    "handshake_timeout": "1s",
    "idle_timeout": "2m",
    "shutdown_timeout": "0",
    "workers": "4",
    "workers_port": "9200",
    "workers_http": "direct",
    "advertise": "db1.example:9000",
    "initial_cluster": "n1=10.0.0.1:9001,n2=[fd00::2]:9001",
    "bootstrap": "never",
    "join": "n1=10.0.0.1:9001",
    "cluster_name": "blue",
    "cluster_secret_file": "/etc/chronos/secret",
    "previous_cluster_secret_file": "/etc/chronos/old-secret",
    "peer_listen": "127.0.0.1:9101",
    "peer_advertise": "db1.example:9001",
    "machine": "m1",
    "rack": "r1",
    "replication": "2",
    "voters": "1",
    "lease": "2s",
    "heartbeat_interval": "100ms",
    "replica_lag_max": "1s",
    "catch_up_rate": "1MB",
    "auto_rebalance": "true",
    "require_redundancy": "true",
    "max_clock_skew": "250ms",
    "clock_step_hold": "1m",
    "clock_trust_after": "2h",
    "finalize_upgrade_after": "0s",
}

#: Flags that some settings require.
COMPANIONS = {
    "tls_cert": ["--tls-key", "n1.key"],
    "tls_key": ["--tls-cert", "n1.pem"],
    "tls_allow_plaintext": ["--tls-cert", "n1.pem", "--tls-key", "n1.key"],
    "initial_cluster": ["--node-id", "n1"],
    "join": ["--node-id", "n4", "--cluster-name", "blue"],
}


IN_CLUSTER = ["--node-id", "n1", "--initial-cluster", "n1=a:1,n2=a:2,n3=a:3"]


def load(*argv: str, environ: dict[str, str] | None = None, **files: str) -> Config:
    """Load a configuration; the keyword `node="..."` supplies the content of node.toml."""

    def read_file(path: str) -> bytes:
        try:
            return files[path.removesuffix(".toml")].encode()
        except KeyError:
            raise FileNotFoundError(2, "No such file or directory", path) from None

    return load_config(argv, environ or {}, read_file)


def load_toml(text: str) -> Config:
    return load("--config", "node.toml", node=text)


def problem(*argv: str, environ: dict[str, str] | None = None, **files: str) -> str:
    """Return the single error that this configuration produces."""
    with pytest.raises(ConfigError) as caught:
        load(*argv, environ=environ, **files)
    assert len(caught.value.problems) == 1
    return caught.value.problems[0]


def flags(one: Setting, text: str) -> list[str]:
    return [one.flag] if one.default is False else [one.flag, text]


def in_toml(one: Setting, text: str) -> str:
    return f"{one.key} = {one.toml(one.kind.read(text))}"


def test_nothing_given_means_the_defaults() -> None:
    assert load() == Config()


def test_cluster_components_have_the_same_defaults_as_the_config() -> None:
    config = Config()
    options = ControllerOptions()
    assert options.heartbeat_interval_ms == config.heartbeat_interval_ms
    assert options.lease_ms == config.lease_ms
    assert options.max_clock_skew_ms == config.max_clock_skew_ms
    assert ReplicationOptions().lag_max_ms == config.replica_lag_max_ms


def test_the_table_of_other_values_covers_every_setting() -> None:
    assert list(OTHER) == [one.key for one in SETTINGS]


@pytest.mark.parametrize("key", OTHER)
def test_each_setting_is_a_flag_a_variable_and_a_key(key: str) -> None:
    one = BY_KEY[key]
    text = OTHER[key]
    rest = COMPANIONS.get(key, [])
    by_flag = load(*flags(one, text), *rest)
    by_variable = load(*rest, environ={one.variable("CHRONOS_"): text})
    by_key = load("--config", "node.toml", *rest, node=in_toml(one, text))
    assert by_flag == by_variable == by_key
    assert getattr(by_flag, one.field) != one.default


def test_a_flag_wins_over_a_variable_and_a_variable_over_the_file() -> None:
    file = 'ack_timeout = "1s"\nbackoff = "1ms"\nmax_attempts = 9'
    environ = {"CHRONOS_ACK_TIMEOUT": "2s", "CHRONOS_BACKOFF": "2ms", "CHRONOS_CONFIG": "node.toml"}
    config = load("--ack-timeout", "3s", environ=environ, node=file)
    assert config.ack_timeout_ms == 3000
    assert config.backoff_ms == 2
    assert config.max_attempts == 9


def test_config_flag_wins_over_its_variable() -> None:
    environ = {"CHRONOS_CONFIG": "b.toml"}
    assert load("--config", "a.toml", environ=environ, a="max_attempts = 2").max_attempts == 2


def test_a_table_is_a_prefix() -> None:
    config = load_toml('[ack]\ntimeout = "9s"\n[views.write]\nbuffer = "1MiB"')
    assert config.ack_timeout_ms == 9000
    assert config.views_write_buffer_bytes == 1024 * 1024


@pytest.mark.parametrize(
    ("argv", "says"),
    [
        (["--ack-timeout", "30"], 'ack_timeout (from --ack-timeout): "30" has no unit'),
        (
            ["--ack-timeout", "30sek"],
            'unknown unit "sek"; a duration ends in one of ms, s, m, h, d',
        ),
        (["--ack-timeout", "30MB"], 'unknown unit "MB"'),
        (["--ack-timeout", "-5s"], "is not a duration"),
        (["--ack-timeout", "0.5ms"], "is not a whole number of ms"),
        (["--ack-timeout", "9" * 400 + "s"], "is not a duration"),
        (["--ack-timeout", "1ms"], '"1ms" is too small; the minimum is 10ms'),
        (["--ack-timeout", "13h"], '"13h" is too large; the maximum is 12h'),
        (["--segment-bytes", "512mx"], 'unknown unit "mx"'),
        (["--segment-bytes", "30s"], "a size ends in one of B, KB, KiB"),
        (["--max-attempts", "0"], "the minimum is 1"),
        (["--max-attempts", "five"], '"five" is not a whole number'),
        (["--max-attempts", "5_0"], '"5_0" is not a whole number'),
        (["--fsync", "never"], '"never" is not one of: batch, every_event, periodic'),
        (["--listen", "9000"], "is not HOST:PORT"),
        (["--listen", ":9000"], 'for every address write "0.0.0.0:9000"'),
        (["--listen", "::1:9000"], "is not HOST:PORT"),
        (["--listen", "127.0.0.1:65536"], "is not a number from 0 to 65535"),
        (["--peer-advertise", "n4..lan:9001"], '"n4..lan" is not a valid host: each part'),
        (["--node-id", "a/b"], '"a/b" is not a name'),
        (["--data-dir", ""], "a path must not be empty"),
        (["--max-inflight-bytes", "1MiB"], "the minimum is 16MiB"),
        (["--initial-cluster", "a:1"], '"a:1" is not NAME=HOST:PORT'),
        (["--initial-cluster", "n1=a:1,n1=b:1"], 'node "n1" is given twice'),
        (["--initial-cluster", "n1=a"], '"a" is not HOST:PORT'),
        (["--initial-cluster", "n1=a:0"], '"a:0" is not a connectable address: give a specific'),
        (["--join", "n1=0.0.0.0:9001"], '"0.0.0.0:9001" is not a connectable address'),
        (["--ack-timout", "30s"], "--ack-timeout"),
        (["--ack-timeout"], "requires an argument"),
        (["serve"], "unexpected extra argument"),
    ],
)
def test_a_bad_flag_is_refused_by_name(argv: list[str], says: str) -> None:
    assert says in problem(*argv)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (
            "ack_timeot = 3",
            'unknown setting "ack_timeot" (from node.toml); did you mean "ack_timeout"',
        ),
        ("[ack]\ntimeot = 3", 'unknown setting "ack.timeot"'),
        ("zzz = 3", "chronos-node --help lists every setting"),
        ("ack_timeout = 30", 'ack_timeout (from node.toml): must be written like "30s", not 30'),
        ("max_attempts = true", "must be written like 20, not True"),
        ("max_attempts = 5.5", "must be written like 20, not 5.5"),
        ("max_attempts = -1", '"-1" is not a whole number'),
        ("insecure_i_know = 1", "must be written like false, not 1"),
        ("listen = ['a', 'b']", 'must be written like "127.0.0.1:9000", not'),
        ('ack_timeout = "1s"\n[ack]\ntimeout = "2s"', '"ack.timeout" is given twice'),
        ("a = ", "node.toml is not TOML"),
        ("x = " + "[" * 5000, "node.toml is not TOML"),
        ("x = " + "9" * 5000, "node.toml is not TOML"),
        ("a." * 999 + "b = 1", 'unknown setting "a.a.a.a.'),
        ("#" * (1024 * 1024 + 1), "at most 1048576 bytes are read"),
    ],
)
def test_a_bad_file_is_refused_by_name(text: str, says: str) -> None:
    assert says in problem("--config", "node.toml", node=text)


def test_wheel_size_must_be_a_power_of_two() -> None:
    assert "power of two" in problem("--wheel-size", "100")


def test_a_missing_file_is_refused() -> None:
    assert problem("--config", "no.toml") == "cannot read no.toml: No such file or directory"


@pytest.mark.parametrize(
    ("arguments", "given"),
    [
        (("--kafka-rejoin-grace", "15s"), {}),
        ((), {"environ": {"CHRONOS_KAFKA_REJOIN_GRACE": "15s"}}),
        (("--config", "node.toml"), {"node": '[kafka]\nrejoin_grace = "15s"'}),
    ],
)
def test_a_removed_setting_says_what_to_do(arguments, given) -> None:
    said = problem(*arguments, **given)
    assert said.startswith("delete ")
    assert "session timeout" in said


def test_a_misspelt_variable_is_refused() -> None:
    said = problem(environ={"CHRONOS_DATADIR": "/srv"})
    assert 'unknown setting "CHRONOS_DATADIR"' in said
    assert 'did you mean "CHRONOS_DATA_DIR"?' in said


@pytest.mark.parametrize(
    "name",
    [
        "CHRONOS_SERVER",
        "CHRONOS_PORT",
        "CHRONOS_SERVICE_HOST",
        "CHRONOS_DB_PORT_9000_TCP_ADDR",
        "PATH",
    ],
)
def test_cli_and_kubernetes_variables_are_ignored(name: str) -> None:
    assert load(environ={name: "x"}) == Config()


def test_a_service_may_be_called_chronos_workers() -> None:
    """Kubernetes then injects a variable with the same name as a setting."""
    assert load(environ={"CHRONOS_WORKERS_PORT": "tcp://10.0.0.5:80"}) == Config()
    assert load(environ={"CHRONOS_WORKERS_PORT": "9300"}).workers_port == 9300
    assert "is not a whole number" in problem(environ={"CHRONOS_WORKERS_PORT": "x"})


def test_every_unreadable_value_is_named_at_once() -> None:
    with pytest.raises(ConfigError) as caught:
        load("--ack-timeout", "1", "--max-attempts", "x")
    assert [text.split()[0] for text in caught.value.problems] == ["ack_timeout", "max_attempts"]


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "192.168.1.5", "example.org"])
@pytest.mark.parametrize("flag", ["--listen", "--http"])
def test_a_non_loopback_address_requires_the_insecure_flag(flag: str, host: str) -> None:
    assert "can be reached from other machines" in problem(flag, f"{host}:9500")
    load(flag, f"{host}:9500", "--insecure-i-know")


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.8.8", "[::1]", "localhost"])
def test_loopback_needs_no_insecure_flag(host: str) -> None:
    assert load("--listen", f"{host}:0").listen == Address(host.strip("[]"), 0)


@pytest.mark.parametrize(
    ("argv", "says"),
    [
        (["--http", "127.0.0.1:9000"], "listen and http are both 127.0.0.1:9000"),
        (["--backoff", "2h"], "backoff (2h) is longer than backoff_max (1h)"),
        (["--idle-timeout", "2s"], "handshake_timeout (5s) is longer than idle_timeout (2s)"),
        (["--lease", "500ms", "--heartbeat-interval", "300ms"], "one lost heartbeat would end it"),
        (["--initial-cluster", "n1=a:1"], "a node with initial_cluster needs a name: set node_id"),
        (["--join", "n1=a:1", "--cluster-name", "c"], "a node with join needs a name: set node_id"),
        (["--join", "n1=a:1", "--node-id", "n2"], "set cluster_name"),
        (["--initial-cluster", "n1=a:1", "--node-id", "n2"], "initial_cluster has no node 'n2'"),
        (
            [*IN_CLUSTER, "--join", "n2=a:2", "--cluster-name", "c"],
            "not both",
        ),
        (
            ["--node-id", "n1", "--initial-cluster", ",".join(f"n{n}=a:{n}" for n in range(1, 9))],
            "initial_cluster has 8 nodes; begin with 3 or 5, 7 at most",
        ),
        (
            [*IN_CLUSTER, "--peer-listen", "10.0.0.1:9001"],
            "peer_listen 10.0.0.1:9001 can be reached from other machines",
        ),
        (
            [*IN_CLUSTER, "--peer-listen", "[::]:9001", "--cluster-secret-file", "s"],
            "peer_listen [::]:9001 is not a connectable address; set peer_advertise",
        ),
        ([*IN_CLUSTER, "--peer-advertise", "a:0"], "peer_advertise a:0 is not a connectable"),
        (
            [*IN_CLUSTER, "--listen", "0.0.0.0:9000", "--insecure-i-know"],
            "listen 0.0.0.0:9000 is not a connectable address; set advertise",
        ),
    ],
)
def test_contradictions_are_refused(argv: list[str], says: str) -> None:
    assert says in problem(*argv)


@pytest.mark.parametrize("name", ["node.toml", "durable.toml", "laptop.toml"])
def test_shipped_files_load(name: str) -> None:
    text = (CONFIGS / name).read_text()
    assert tomllib.loads(text)
    assert (load_toml(text) == Config()) is (name == "node.toml")


def test_node_toml_is_the_printed_defaults() -> None:
    """configs/node.toml is what `chronos-node --print-config` prints, so it cannot go stale."""
    assert (CONFIGS / "node.toml").read_text() == render_config(Config())


@pytest.mark.long
@given(st.text(st.characters(exclude_characters="\0~", exclude_categories=["Cs"]), min_size=1))
def test_printed_configuration_reads_back(path: str) -> None:
    config = Config(data_dir=path, listen=Address("::1", 1), http=None, dedup_window_ms=90_061_001)
    assert load_toml(render_config(config)) == config


def test_the_command_runs_with_the_configuration() -> None:
    started: list[Config] = []
    result = CliRunner(env={"CHRONOS_MAX_ATTEMPTS": "3"}).invoke(node_command(started.append), [])
    assert result.exit_code == 0
    assert [config.max_attempts for config in started] == [3]


def test_the_command_prints_the_configuration_with_sources() -> None:
    started: list[Config] = []
    command = node_command(started.append)
    result = CliRunner().invoke(command, ["--print-config", "--ack-timeout", "9s"])
    assert 'ack_timeout = "9s"  # from --ack-timeout\n' in result.stdout
    assert not started


def test_the_command_refuses_with_exit_code_2() -> None:
    started: list[Config] = []
    result = CliRunner().invoke(node_command(started.append), ["--backoff", "2h"])
    assert result.exit_code == 2
    assert result.stderr.startswith("error: backoff (2h)")
    assert not started


def with_optional_file(content, **variables):
    def read(_path):
        if isinstance(content, OSError):
            raise content
        return content

    return load_config(["--optional-config", "node.toml"], variables, read)


def test_an_optional_file_is_read_beside_variables():
    assert with_optional_file(b"max_attempts = 3", CHRONOS_RACK="a").max_attempts == 3


def test_variables_can_replace_an_optional_file():
    assert with_optional_file(FileNotFoundError(), CHRONOS_RACK="a").rack == "a"


def test_an_optional_file_is_needed_without_variables():
    with pytest.raises(ConfigError, match="mount it, or configure"):
        with_optional_file(FileNotFoundError())


def test_an_unreadable_optional_file_is_not_skipped():
    with pytest.raises(ConfigError, match="cannot read node"):
        with_optional_file(PermissionError(), CHRONOS_RACK="a")


def test_the_help_shows_the_usual_options_first_and_each_setting_once():
    text = CliRunner().invoke(node_command(print), ["--help"]).output
    flags = [line.split()[0] for line in text.splitlines() if line.startswith("  --")]
    assert flags[:4] == ["--data-dir", "--listen", "--http", "--workers"]
    assert {flags.count(one.flag) for one in SETTINGS} == {1}
