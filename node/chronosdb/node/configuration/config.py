"""The node's settings: defaults, loading and consistency checks."""

import os
import sys
import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

import click

from chronosdb.client.runtime.log_queue import print_error, stderr_handler
from chronosdb.node.configuration.help import NodeCommand
from chronosdb.node.configuration.origins import ORIGINS, PROXY, SUBNETS, Origin, Subnet
from chronosdb.node.configuration.setting_kinds import (
    ADDRESS,
    ADDRESS_OR_NOTHING,
    ADDRESS_OR_OFF,
    BOOLEAN,
    DURATION,
    HOSTS,
    INTEGER,
    NAME_OR_NOTHING,
    NODES,
    PATH,
    PATH_OR_NOTHING,
    SIZE,
    Address,
    Nodes,
    choice,
    cpu_count_or_integer,
)
from chronosdb.node.configuration.setting_sources import (
    PREFIX,
    file_layer,
    flag_layer,
    flag_options,
    read_settings_file,
    variable_layer,
)
from chronosdb.node.configuration.settings import ConfigError, Layer, resolve, setting, settings_of
from chronosdb.node.configuration.worker_addresses import (
    FIRST_WORKER,
    WORKER_BYTES,
    WORKERS_MAX,
    client_port,
    kafka_address,
    peer_address,
    worker_name,
)
from chronosdb.wire.limits import MAX_FRAME_BYTES, MAX_PARTITIONS_PER_TOPIC
from chronosdb.wire.units import format_duration

__all__ = ["Address", "Config", "ConfigError", "load_config", "node_command", "render_config"]

ReadFile = Callable[[str], bytes]


#: Limit on a cluster's initial voters; more would only slow down commits.
_VOTERS_MAX: Final = 7
#: A node lease must span at least this many heartbeat intervals.
_HEARTBEATS_PER_LEASE: Final = 2


@dataclass(frozen=True, slots=True)
class Config:
    """Every setting of one node. Durations are milliseconds, sizes are bytes.

    Raises:
        ConfigError: the settings contradict each other.
    """

    data_dir: str = setting(
        "./chronos-data", PATH, "Directory for all of the node's data. Each node needs its own."
    )
    listen: Address = setting(
        "127.0.0.1:9000", ADDRESS, "Address for client connections. Port 0: any free port."
    )
    http: Address | None = setting(
        "127.0.0.1:8080",
        ADDRESS_OR_OFF,
        "Address for /health, /ready, /metrics, the API and the dashboard, or off.",
    )
    http_probes: Address | None = setting(
        "off",
        ADDRESS_OR_OFF,
        "A second address for /health, /ready, /in-sync and /metrics alone, or off. Probes that "
        "use it never wait behind other clients' TLS handshakes.",
    )
    http_api: Literal["auto", "on", "off"] = setting(
        "auto",
        choice("auto", "on", "off"),
        "Whether the HTTP port serves the JSON API and the dashboard. auto: only on a loopback "
        "address or with authentication. on: even if anyone on the network can then read and "
        "change events.",
    )
    http_hosts: tuple[str, ...] = setting(
        "",
        HOSTS,
        "Host names under which clients reach the API and the dashboard, besides IP addresses, "
        "localhost and the hosts in http, listen and advertise.",
    )
    http_idle_timeout_ms: int = setting(
        "2m",
        DURATION,
        "Close an HTTP connection that is idle for this long. Keep it above the idle timeout of a "
        "load balancer or proxy in front of the node.",
        low="5s",
        high="1d",
    )
    kafka_listen: Address | None = setting(
        "off",
        ADDRESS_OR_OFF,
        "Address for Kafka clients, such as 127.0.0.1:9092, or off. Needs chronosdb[kafka]. Workers "
        "use consecutive ports, starting at this one.",
    )
    kafka_advertise: Address | None = setting(
        "",
        ADDRESS_OR_NOTHING,
        "Address at which Kafka clients reach this node, if different from kafka_listen.",
    )
    kafka_auto_create: bool = setting(
        "true",
        BOOLEAN,
        "Create a topic when a Kafka client first uses it, if the client asks for that and its user "
        "may create the topic.",
    )
    kafka_partitions: int = setting(
        "1",
        INTEGER,
        "Number of partitions of a topic that a Kafka client creates without giving one.",
        low="1",
        high=str(MAX_PARTITIONS_PER_TOPIC),
    )
    insecure_i_know: bool = setting(
        "false",
        BOOLEAN,
        "Allow listening on non-loopback addresses without TLS or without authentication. Anyone "
        "on the network may then be able to read, publish and cancel any event.",
    )
    tls_cert: str = setting(
        "",
        PATH_OR_NOTHING,
        "PEM file with this node's certificate, followed by any intermediates. Turns on TLS for "
        "all ports. Changed TLS files are reloaded without a restart.",
    )
    tls_key: str = setting("", PATH_OR_NOTHING, "PEM file with the private key of tls_cert.")
    tls_ca: str = setting(
        "",
        PATH_OR_NOTHING,
        "PEM file with the CAs that issue the certificates of other nodes and of clients. Empty: "
        "verify nodes with the system's CAs, and accept no client certificates.",
    )
    tls_allow_plaintext: bool = setting(
        "false",
        BOOLEAN,
        "Also accept clients and nodes that do not use TLS, while moving a running cluster to TLS.",
    )
    admin_token_file: str = setting(
        "",
        PATH_OR_NOTHING,
        "File with the token of the built-in user admin: at least 16 random characters, identical "
        "on all nodes. Setting it makes every client authenticate; see `chronos auth`.",
    )
    allow_anonymous: bool = setting(
        "false",
        BOOLEAN,
        "Let a store that has required logins start without admin_token_file. Any client may then "
        "read and change everything.",
    )
    webhook_allow: tuple[Origin, ...] = setting(
        "",
        ORIGINS,
        "Origins that webhooks may call, such as https://api.example.com, https://*.example.com or "
        "http://127.0.0.1:*; identical on all nodes. Empty: no webhook is created or called.",
    )
    webhook_allow_net: tuple[Subnet, ...] = setting(
        "",
        SUBNETS,
        "Private and loopback networks that webhooks may call, such as 10.2.0.0/16. Without it, an "
        "origin in webhook_allow must resolve to a public address.",
    )
    webhook_ca: str = setting(
        "", PATH_OR_NOTHING, "PEM file with CAs to trust for webhooks, besides the system's."
    )
    webhook_proxy: Origin | None = setting(
        "",
        PROXY,
        "HTTP proxy for all webhook calls, such as http://proxy.internal:3128. It resolves the "
        "endpoints' names, so it must refuse the addresses that webhooks may not reach.",
    )
    webhook_proxy_auth_file: str = setting(
        "", PATH_OR_NOTHING, "File with USER:PASSWORD, if webhook_proxy needs a Basic login."
    )
    webhook_checks: bool = setting(
        "true",
        BOOLEAN,
        "Send OPTIONS without credentials to a failing webhook's URL, to tell an outage from a bad "
        "event. Turn it off if a handler checks neither the method nor who is calling.",
    )
    webhook_key_file: str = setting(
        "",
        PATH_OR_NOTHING,
        "File from which new webhook secrets are derived, so that they survive a restore: at least "
        "32 random characters, identical on all nodes. Empty: keys are kept with the metadata, but "
        "not in backups.",
    )
    node_id: str = setting(
        "",
        NAME_OR_NOTHING,
        "This node's name; with workers, the machine's. Empty: generated at the first start and kept.",
    )
    log_level: Literal["debug", "info", "warning", "error"] = setting(
        "info", choice("debug", "info", "warning", "error"), "Lowest severity to log."
    )
    log_format: Literal["text", "json"] = setting(
        "text", choice("text", "json"), "Log as plain text, or as one JSON object per line."
    )

    fsync: Literal["batch", "every_event", "periodic"] = setting(
        "batch",
        choice("batch", "every_event", "periodic"),
        "When to flush the log to disk. batch: before acking, with one fsync for all waiting "
        "requests. every_event: before acking, with one fsync per request. periodic: every "
        "fsync_interval; a power failure can lose events acked since the last fsync.",
    )
    fsync_interval_ms: int = setting(
        "50ms",
        DURATION,
        "Time between fsyncs when fsync is periodic.",
        low="1ms",
        high="1m",
    )
    async_fsync: bool = setting(
        "false",
        BOOLEAN,
        "Have the kernel sync commits in the background, which is faster than a thread and as "
        "durable. The node then answers nothing while its file system is frozen.",
    )
    segment_bytes: int = setting(
        "512MB",
        SIZE,
        "Size at which a log segment is sealed and a new one is started. A batch of events may be "
        "at most a third of this size.",
        low="1MB",
        high="64GiB",
    )
    disk_reserve_bytes: int = setting(
        "32MiB",
        SIZE,
        "Free disk space below which publishes are rejected, so that stored events can still fire "
        "and be acked.",
        key="disk_reserve",
        high="1TiB",
    )
    scrub_rate_bytes: int = setting(
        "4MiB",
        SIZE,
        "Maximum bytes per second read by the background scrub, which finds corrupt records, "
        "repairs them from replicas, and checks that every pending event has a timer. 0B: no "
        "scrub.",
        key="scrub_rate",
        high="1GiB",
    )
    scrub_interval_ms: int = setting(
        "1d",
        DURATION,
        "Time from the start of one scrub pass to the start of the next.",
        low="1s",
        high="366d",
    )

    dedup_window_ms: int = setting(
        "7d",
        DURATION,
        "How long message ids are remembered, so that a repeated publish is not stored again. The "
        "id of a pending event is remembered at least until it fires or is cancelled.",
        low="1s",
        high="3660d",
    )
    max_delay_ms: int = setting(
        "0s",
        DURATION,
        "Reject events that are due further in the future than this. 0s: no limit.",
        high="36600d",
    )
    max_pending: int = setting(
        "0",
        INTEGER,
        "Maximum pending events per partition; publishers must wait at the limit. 0: no limit.",
    )
    retention_ms: int = setting(
        "0s",
        DURATION,
        "Minimum time to keep finished events before their log segment may be deleted. Pending "
        "events are always kept. Must be at least dedup_window. 0s: keep forever.",
        high="36600d",
    )
    retention_bytes: int = setting(
        "0B",
        SIZE,
        "Log size per partition above which the oldest segments are deleted, unless they are still "
        "needed or within the dedup window. 0B: no limit.",
        high="1024TiB",
    )
    ack_timeout_ms: int = setting(
        "30s",
        DURATION,
        "Time a consumer has to ack an event before it is redelivered.",
        low="10ms",
        high="12h",
    )
    lease_grace_ms: int = setting(
        "5s",
        DURATION,
        "After a restart or failover, the longest wait for consumers to report their running events "
        "before those are delivered again. 0s: do not wait.",
        high="1h",
    )
    reconnect_grace_ms: int = setting(
        "10s",
        DURATION,
        "How long a worker keeps its running events after its connection breaks, as when a proxy "
        "restarts. A killed worker's running events wait as long. A group can override it.",
        high="1h",
    )
    max_attempts: int = setting(
        "20",
        INTEGER,
        "Number of failed deliveries after which an event moves to <topic>.dlq.",
        low="1",
        high="65535",
    )
    backoff_ms: int = setting(
        "1s", DURATION, "Delay before the first redelivery; doubles with each attempt.", high="1d"
    )
    backoff_max_ms: int = setting(
        "1h", DURATION, "Maximum delay between delivery attempts.", high="366d"
    )
    max_waiting_deliveries: int = setting(
        "2000000",
        INTEGER,
        "Maximum deliveries awaiting a retry, per group and partition. At the limit, delivery of "
        "new events pauses.",
        low="1",
    )

    checkpoint_bytes: int = setting(
        "16MiB",
        SIZE,
        "Log bytes written between checkpoints, which bounds how much a restart must replay.",
        low="64KiB",
        high="64GiB",
    )
    erasure_delay_ms: int = setting(
        "1h",
        DURATION,
        "Time after which a replica removes erased events from its files. Erasures within this time "
        "share one rewrite of each segment. Readers lose the events at once.",
        high="30d",
    )
    checkpoint_interval_ms: int = setting(
        "30s", DURATION, "Maximum time between checkpoints.", low="100ms", high="1d"
    )
    record_cache_bytes: int = setting(
        "64MiB",
        SIZE,
        "Memory for recent log records and for events that are read ahead of their delivery.",
        key="record_cache",
        high="1TiB",
    )
    tick_ms: int = setting(
        "1ms",
        DURATION,
        "Timer resolution. Events that come due within one tick share an fsync, so a coarser tick "
        "means fewer fsyncs. Events fire up to one tick late, and never early.",
        low="1ms",
        high="1m",
    )
    wheel_size: int = setting(
        "256",
        INTEGER,
        "Slots per level of the timing wheel, a power of two. With more slots, timers move between "
        "levels less often, but in smaller batches. Does not affect when events fire.",
        low="16",
        high="4096",
    )
    dedup_cache_bytes: int = setting(
        "256MiB",
        SIZE,
        "Memory limit for dedup filters (2 bytes per id). Beyond it, new ids cost disk reads.",
        key="dedup_cache",
        high="1TiB",
    )
    memory_budget_bytes: int = setting(
        "64MiB",
        SIZE,
        "Memory for the timers due soonest (16 bytes each), split evenly among this node's "
        "partitions. Later timers stay on disk. Timers due in the same millisecond load together.",
        key="memory_budget",
        low="64B",
        high="1TiB",
    )
    cursor_budget_bytes: int = setting(
        "1GiB",
        SIZE,
        "Memory for cursors: 8 KiB for each consumer group in each partition of its topic. When it "
        "runs out, new groups are refused.",
        key="cursor_budget",
        low="8KiB",
        high="1TiB",
    )
    views_write_buffer_bytes: int = setting(
        "8MiB",
        SIZE,
        "Size of each LevelDB store's in-memory write buffer.",
        key="views_write_buffer",
        low="64KiB",
        high="4GiB",
    )

    max_connections: int = setting(
        "10000",
        INTEGER,
        "Maximum concurrent client connections; further ones are refused.",
        low="1",
        high="1000000",
    )
    relay_clients: bool = setting(
        "true",
        BOOLEAN,
        "Relay a client's connection to a node that the client cannot dial, and serve the clients "
        "that other nodes relay.",
    )
    max_inflight_bytes: int = setting(
        "64MiB",
        SIZE,
        "Maximum bytes of outstanding requests per connection; at the limit the node stops reading "
        "from that connection.",
        low=f"{MAX_FRAME_BYTES}B",
        high="64GiB",
    )
    input_budget_bytes: int = setting(
        "256MiB",
        SIZE,
        "Memory for the native and Kafka requests of all connections. When it runs out, large "
        "requests wait, and clients that stop in the middle of one are disconnected.",
        key="input_budget",
        low="16MiB",
        high="1TiB",
    )
    output_budget_bytes: int = setting(
        "256MiB",
        SIZE,
        "Memory for deliveries, replays and responses that clients have not read yet. When it runs "
        "out, clients that have stopped reading are disconnected.",
        key="output_budget",
        low="16MiB",
        high="1TiB",
    )
    handshake_timeout_ms: int = setting(
        "5s",
        DURATION,
        "Time a new connection has to complete the handshake.",
        low="10ms",
        high="1h",
    )
    idle_timeout_ms: int = setting(
        "60s",
        DURATION,
        "Close a connection that is idle for this long. Clients ping every 10s.",
        low="1s",
        high="1d",
    )
    shutdown_timeout_ms: int = setting(
        "8s",
        DURATION,
        "The time limit of a stop, for handing over partitions and finishing requests and calls.",
        high="1h",
    )

    workers: int = setting(
        "1",
        cpu_count_or_integer(WORKERS_MAX, WORKER_BYTES),
        "Number of processes to spread this machine's partitions over, standalone or in a cluster. "
        "auto: one per CPU that the node may use, but at most one per 256MiB of its memory limit. "
        "Memory and connection limits apply to each.",
        low="1",
        high=str(WORKERS_MAX),
    )
    workers_port: int = setting(
        "9100",
        INTEGER,
        "Base client port for workers: worker 1 uses listen, and each further worker N uses this "
        "port plus N. 0: any free ports.",
        high="65471",
    )
    workers_http: Literal["auto", "relay", "direct"] = setting(
        "auto",
        choice("auto", "relay", "direct"),
        "How workers get HTTP requests. relay: through the supervisor, which responds with 503 if "
        "a worker crashes, but uses only one core. direct: a worker takes over each connection, "
        "which ends if it crashes. auto: direct in a cluster, relay on a standalone node.",
    )

    advertise: Address | None = setting(
        "",
        ADDRESS_OR_NOTHING,
        "Address at which clients reach this node, if different from listen. Other nodes redirect "
        "clients to it.",
    )
    initial_cluster: Nodes = setting(
        "",
        NODES,
        "Names and peer addresses of a new cluster's nodes, identical on all of them, such as "
        "n1=10.0.0.1:9001,n2=10.0.0.2:9001,n3=10.0.0.3:9001. Used at the first start of a data "
        "directory. If this and join are empty, the node is standalone.",
    )
    bootstrap: Literal["majority", "all", "never"] = setting(
        "all",
        choice("majority", "all", "never"),
        "When an empty data directory founds a cluster. majority or all: once so many nodes of "
        "initial_cluster are connected. never: the node refuses to start, also if standalone, "
        "unless it joins, so that a missing volume is noticed; create its store with --init.",
    )
    join: Nodes = setting(
        "",
        NODES,
        "Names and peer addresses of nodes in the cluster to join, after `chronos cluster add`. "
        "Used at the first start of a data directory.",
    )
    cluster_name: str = setting(
        "",
        NAME_OR_NOTHING,
        "The cluster's name, identical on all nodes; nodes reject peers from other clusters. "
        "Empty: derived from initial_cluster.",
    )
    cluster_secret_file: str = setting(
        "",
        PATH_OR_NOTHING,
        "File with the secret that authenticates nodes to each other: at least 16 random bytes, "
        "identical on all nodes. Required unless peer_listen is a loopback address.",
    )
    previous_cluster_secret_file: str = setting(
        "",
        PATH_OR_NOTHING,
        "While the cluster secret is being changed: file with the old secret, which this node "
        "still accepts and falls back to. Remove the setting once all nodes have the new secret.",
    )
    peer_listen: Address = setting(
        "127.0.0.1:9001",
        ADDRESS,
        "Address for connections from other nodes. Workers use consecutive ports, starting at this "
        "one. Unused by a standalone node without workers.",
    )
    peer_advertise: Address | None = setting(
        "", ADDRESS_OR_NOTHING, "Address at which peers reach this node, if not peer_listen."
    )
    machine: str = setting(
        "",
        NAME_OR_NOTHING,
        "The machine that this node shares with other nodes of its cluster, which then fail "
        "together. Not needed with workers, whose machine is node_id.",
    )
    rack: str = setting(
        "",
        NAME_OR_NOTHING,
        "This node's rack or failure domain. A partition's replicas are spread across racks.",
    )
    replication: int = setting(
        "0",
        INTEGER,
        "Replicas for topics without a number of their own. 0: one per machine, up to 3.",
        high="7",
    )
    voters: int = setting(
        "0",
        INTEGER,
        "Maximum number of Raft voters. 0: three, or five in a cluster of five or more machines. With "
        "fewer than three, the cluster cannot tolerate the loss of a voter.",
        high="7",
    )
    lease_ms: int = setting(
        "1s",
        DURATION,
        "How long a node may lead partitions after its last heartbeat. They fail over after 1.5 "
        "times this duration. Must be identical on all nodes.",
        low="500ms",
        high="1m",
    )
    heartbeat_interval_ms: int = setting(
        "250ms",
        DURATION,
        "Time between a node's heartbeats to the cluster controller, up to a third of lease.",
        low="20ms",
        high="10s",
    )
    replica_lag_max_ms: int = setting(
        "5s",
        DURATION,
        "How long a replica may lag behind its leader before it is removed from the in-sync set.",
        low="100ms",
        high="1h",
    )
    catch_up_bytes: int = setting(
        "64MiB",
        SIZE,
        "Maximum total bytes per second that a leader sends to new or lagging replicas. 0B: no "
        "limit.",
        key="catch_up_rate",
        high="64GiB",
    )
    auto_rebalance: bool = setting(
        "false",
        BOOLEAN,
        "Rebalance after a node has joined, and spread partitions over more machines or racks, as "
        "soon as all nodes are healthy. Set it on every node.",
    )
    require_redundancy: bool = setting(
        "false",
        BOOLEAN,
        "Report a machine or rack whose loss would stop something as a problem, which fails "
        "`chronos cluster status --check`, and not as a notice. Set it on every node.",
    )
    max_clock_skew_ms: int = setting(
        "1s",
        DURATION,
        "Maximum clock difference from the other nodes; a node that exceeds it leads no "
        "partitions.",
        low="10ms",
        high="1h",
    )
    clock_step_hold_ms: int = setting(
        "5m",
        DURATION,
        "How long to ignore a step forward of the system clock by more than max_clock_skew. If "
        "it is corrected by then, no event fires early; if it was right, events fire this late.",
        high="1d",
    )
    clock_trust_after_ms: int = setting(
        "1h",
        DURATION,
        "Uptime for which a step of the clock, or downtime, must stand before retention, the "
        "dedup window and expiry delete anything because of it.",
        high="30d",
    )
    finalize_upgrade_after_ms: int = setting(
        "1d",
        DURATION,
        "How long all cluster nodes must run a new version before its new formats are enabled, "
        "which rules out a rollback. Standalone nodes and workers enable them at startup. 0s: "
        "always wait for `chronos cluster upgrade finalize`.",
        high="365d",
    )

    @property
    def in_cluster(self) -> bool:
        """Whether the settings configure a cluster. Does not consult the data directory."""
        return bool(self.initial_cluster or self.join)

    def __post_init__(self) -> None:
        problems = list(contradictions(self))
        if problems:
            raise ConfigError(problems)


SETTINGS: Final = settings_of(Config)


def load_config(argv: Sequence[str], environ: Mapping[str, str], read_file: ReadFile) -> Config:
    """Load the configuration from command-line arguments, the environment and a TOML file.

    `read_file` reads the file that `--config` or `CHRONOS_CONFIG` names; it may raise OSError.

    Raises:
        ConfigError: a setting is unknown, malformed, out of range or contradicts another.
    """
    parser = NodeCommand("chronos-node", params=_options(), add_help_option=False)
    try:
        params = parser.make_context("chronos-node", list(argv)).params
    except click.UsageError as error:
        raise ConfigError([error.format_message()]) from None
    config, _ = resolve_config(params, environ, read_file)
    return config


def node_command(
    run: Callable[[Config], object], create_store: Callable[[Config], object] | None = None
) -> click.Command:
    """Build the `chronos-node` command, which calls `run` with the loaded configuration.

    If `create_store` is given, the flag `--init` calls that instead.
    """

    def start(*, print_config: bool, init: bool = False, **params: Any) -> None:
        try:
            config, sources = resolve_config(params, os.environ, read_settings_file)
        except ConfigError as error:
            stderr_handler()  # With its queue, a pipe that nobody reads cannot prevent the exit.
            print_error("\n".join(f"error: {problem}" for problem in error.problems))
            sys.exit(2)
        if print_config:
            click.echo(render_config(config, sources), nl=False)
        elif init and create_store is not None:
            create_store(config)
        else:
            run(config)

    show = click.Option(
        ["--print-config"], is_flag=True, help="Print the effective configuration as TOML and exit."
    )
    params = [*_options(), show]
    if create_store is not None:
        about = "Create an empty store in the data directory and exit; see --bootstrap."
        params.append(click.Option(["--init"], is_flag=True, help=about))
    command = NodeCommand("chronos-node", callback=start, params=params, help=_HELP)
    return click.version_option(package_name="chronosdb")(command)


def render_config(config: Config, sources: Mapping[str, str] | None = None) -> str:
    """Render `config` as commented TOML. `sources` maps keys to the origin of their values."""
    origin = sources or {}
    paragraphs = [_HEADER]
    for one in SETTINGS:
        line = f"{one.key} = {one.toml(getattr(config, one.field))}"
        note = f"  # from {origin[one.key]}" if one.key in origin else ""
        paragraphs.append(f"{_comment(one.about)}\n{line}{note}\n")
    return "\n".join(paragraphs)


_HELP: Final = f"""Run a ChronosDB node.

Every setting is a flag, an environment variable ({PREFIX}ACK_TIMEOUT) and a TOML key (ack_timeout).
Flags override variables, and variables override the file. Durations end in ms, s, m, h or d; sizes
in B, KB, MB, GB (powers of 1000) or KiB, MiB, GiB (powers of 1024).
"""

_HEADER: Final = f"""\
# ChronosDB node settings. Flags (--ack-timeout 30s) override environment variables
# ({PREFIX}ACK_TIMEOUT=30s), which override this file. Durations end in ms, s, m, h or d; sizes in
# B, KB, MB, GB (powers of 1000) or KiB, MiB, GiB (powers of 1024).
"""


def _options() -> list[click.Parameter]:
    file = click.Option(["--config"], metavar="FILE", help="Read settings from this TOML file.")
    optional = click.Option(
        ["--optional-config"],
        metavar="FILE",
        help="As --config, but the file may be missing if variables configure the node.",
    )
    return [file, optional, *flag_options(SETTINGS)]


def resolve_config(
    params: Mapping[str, Any], environ: Mapping[str, str], read_file: ReadFile
) -> tuple[Config, dict[str, str]]:
    """Merge parsed flags, variables and the file; return the result and each value's source."""
    variables = variable_layer(SETTINGS, environ)
    named = environ.get(f"{PREFIX}CONFIG")
    optional = params.get("optional_config")
    if optional and not params["config"] and _is_missing(optional, read_file):
        if not (variables or named):
            remedy = f"mount it, or configure the node with {PREFIX}* variables or flags"
            raise ConfigError([f"cannot read {optional}: there is no such file; {remedy}"])
        optional = None
    path = params["config"] or optional or named
    layers = flag_layer(SETTINGS, params), variables, _read_layer(path, read_file) if path else {}
    values, sources = resolve(SETTINGS, layers)
    return Config(**values), sources


def _is_missing(path: str, read_file: ReadFile) -> bool:
    try:
        read_file(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def _read_layer(path: str, read_file: ReadFile) -> Layer:
    try:
        content = read_file(path)
    except OSError as error:
        raise ConfigError([f"cannot read {path}: {error.strerror or error}"]) from None
    return file_layer(SETTINGS, content, path)


def _comment(text: str) -> str:
    return "\n".join(textwrap.wrap(text, 96, initial_indent="# ", subsequent_indent="# "))


def contradictions(config: Config) -> Iterator[str]:
    """Yield an error message for each invalid combination of settings."""
    yield from _address_problems(config)
    yield from _tls_problems(config)
    yield from _kafka_problems(config)
    yield from _duration_problems(config)
    yield from _membership_problems(config)
    if config.wheel_size.bit_count() != 1:
        yield f"wheel_size ({config.wheel_size}) must be a power of two, such as 64, 256 or 1024"
    if config.workers > 1:
        yield from _worker_problems(config)
    if config.in_cluster:
        yield from _reachability_problems(config)


def _address_problems(config: Config) -> Iterator[str]:
    addresses = (config.listen, config.http, config.http_probes, config.kafka_listen)
    exposed = [a for a in addresses if a is not None and not a.is_loopback]
    missing = " or ".join(_missing_protections(config))
    if exposed and missing and not config.insecure_i_know:
        yield (
            f"{' and '.join(map(str, exposed))} can be reached from other machines, and there is no "
            f"{missing}; generate a secure configuration with `chronos cluster init --secure`, "
            "listen on 127.0.0.1, or accept it with --insecure-i-know (insecure_i_know = true)"
        )
    if config.listen == config.http and config.listen.port != 0:
        yield f"listen and http are both {config.listen}; give http another port, or off"
    if (probes := config.http_probes) is not None:
        if config.http is None:
            yield "http_probes needs http; to serve only probes, use http with http_api=off"
        elif probes.port and addresses.count(probes) > 1:
            yield f"another listener has the address {probes}; give http_probes its own port"


def _missing_protections(config: Config) -> Iterator[str]:
    if not config.admin_token_file:
        yield "authentication (--admin-token-file)"
    if not config.tls_cert:
        yield "encryption (--tls-cert and --tls-key)"
    elif config.tls_allow_plaintext:
        yield "enforced encryption (--tls-allow-plaintext is set)"


def _tls_problems(config: Config) -> Iterator[str]:
    if bool(config.tls_cert) != bool(config.tls_key):
        yield "TLS needs both tls_cert and tls_key; they may name the same file"
    if config.tls_allow_plaintext and not config.tls_cert:
        yield "tls_allow_plaintext needs tls_cert and tls_key"


def _kafka_problems(config: Config) -> Iterator[str]:
    listen = config.kafka_listen
    advertise = config.kafka_advertise
    if listen is None:
        return
    if (advertise or listen).is_wildcard or (advertise is not None and not advertise.port):
        yield (
            f"Kafka clients cannot connect to {advertise or listen}; set kafka_advertise to the host"
            " and port at which they reach this node"
        )
    if listen.port and listen in {config.listen, config.http}:
        yield f"kafka_listen {listen} is also listen or http; give it another port, such as 9092"
    if max(listen.port, (advertise or listen).port) + config.workers > 65536:
        yield "each worker needs its own Kafka port; lower kafka_listen and kafka_advertise"


def _duration_problems(config: Config) -> Iterator[str]:
    if 0 < config.retention_ms < config.dedup_window_ms:
        yield (
            f"retention ({format_duration(config.retention_ms)}) is shorter than dedup_window "
            f"({format_duration(config.dedup_window_ms)}), but dedup needs the events; raise "
            "retention, or shorten dedup_window too"
        )
    for smaller, larger in (("backoff", "backoff_max"), ("handshake_timeout", "idle_timeout")):
        low, high = getattr(config, f"{smaller}_ms"), getattr(config, f"{larger}_ms")
        if low > high:
            yield (
                f"{smaller} ({format_duration(low)}) is longer than {larger} "
                f"({format_duration(high)}); lower {smaller} or raise {larger}"
            )
    if _HEARTBEATS_PER_LEASE * config.heartbeat_interval_ms > config.lease_ms:
        yield (
            f"lease ({format_duration(config.lease_ms)}) is shorter than {_HEARTBEATS_PER_LEASE} "
            f"times heartbeat_interval ({format_duration(config.heartbeat_interval_ms)}): one lost "
            "heartbeat would end it; raise lease or lower heartbeat_interval"
        )


def _membership_problems(config: Config) -> Iterator[str]:
    first = dict(config.initial_cluster)
    if first and config.join:
        yield ("set either initial_cluster (to create a cluster) or join (to enter one), not both")
    for key in ("initial_cluster", "join"):
        if getattr(config, key) and not config.node_id:
            yield f"a node with {key} needs a name: set node_id"
    if first and config.node_id and config.node_id not in first:
        yield (
            f"initial_cluster has no node {config.node_id!r} (node_id), only {', '.join(first)};"
            " to add a node to an existing cluster, use join instead"
        )
    if len(first) > _VOTERS_MAX:
        yield (
            f"initial_cluster has {len(first)} nodes; begin with 3 or 5, {_VOTERS_MAX} at most, and"
            " add the others later (chronos cluster add)"
        )
    if config.join and not config.cluster_name:
        yield (
            "a node with join needs the cluster's name: set cluster_name to what `chronos cluster"
            " status` shows"
        )


def _worker_problems(config: Config) -> Iterator[str]:
    if config.machine:
        yield "machine cannot be set with workers, whose machine is named by node_id; remove it"
    for key in ("peer_listen", "peer_advertise"):
        address = getattr(config, key)
        if address is not None and not 0 < address.port <= 65536 - config.workers:
            yield (
                f"{key} {address}: workers connect to each other on consecutive ports; set it to"
                " the first of them, such as 127.0.0.1:9001"
            )
    if config.listen.is_wildcard and config.advertise is None:
        yield (
            f"listen {config.listen} is not an address that clients can connect to, and workers"
            " redirect clients to each other; set advertise to a reachable address"
        )
    if config.advertise is not None and not config.workers_port:
        yield "advertise needs fixed worker ports: set workers_port to a nonzero port"
    owners: dict[int, str] = {}
    for name, port in _fixed_ports(config):
        if owners.setdefault(port, name) != name:
            yield (
                f"{owners[port]} and {name} would both listen on port {port}: change listen, http,"
                " kafka_listen, peer_listen or workers_port"
            )


def _reachability_problems(config: Config) -> Iterator[str]:
    for listen, advertise in (("listen", "advertise"), ("peer_listen", "peer_advertise")):
        address = getattr(config, listen)
        if address.is_wildcard and getattr(config, advertise) is None:
            yield (
                f"{listen} {address} is not a connectable address; set {advertise} to this node's"
                " reachable address"
            )
    for key in ("advertise", "peer_advertise"):
        address = getattr(config, key)
        if address is not None and (address.is_wildcard or not address.port):
            yield f"{key} {address} is not a connectable address; give a specific host and port"
    if config.previous_cluster_secret_file and not config.cluster_secret_file:
        yield "previous_cluster_secret_file needs cluster_secret_file, the file with the new secret"
    if not config.peer_listen.is_loopback and not config.cluster_secret_file:
        yield (
            f"peer_listen {config.peer_listen} can be reached from other machines: anyone could"
            " join the cluster; set cluster_secret_file, the same on all nodes (`openssl"
            " rand -hex 32` makes a secret), or listen on 127.0.0.1"
        )


def _fixed_ports(config: Config) -> Iterator[tuple[str, int]]:
    """Return (label, port) for each port to listen on, except those that the system chooses."""
    shared = {"http": config.http, "http_probes": config.http_probes}
    named = [(name, address.port) for name, address in shared.items() if address is not None]
    for number in range(FIRST_WORKER, FIRST_WORKER + config.workers):
        port = client_port(config.listen.port, config.workers_port, number)
        named.append((f"{worker_name(number)} (clients)", port))
        named.append(
            (f"{worker_name(number)} (peers)", peer_address(config.peer_listen, number).port)
        )
        if (kafka := kafka_address(config.kafka_listen, number)) is not None:
            named.append((f"{worker_name(number)} (kafka_listen)", kafka.port))
    return ((name, port) for name, port in named if port)
