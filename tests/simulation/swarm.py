"""Swarm testing: each seed chooses its own settings, workload and fault kinds.

A seed omits most faults and takes some settings to extremes. Mixing everything would hide bugs that
need, for example, tiny segments and no crashes.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Final

from chronosdb.node.schedules.schedule import LEAD_MS
from chronosdb.testing.random_source import Random

#: The mean number of seconds between faults of each kind, in runs that enable it.
FAULTS: Final[Mapping[str, float]] = {
    "power cut": 15,
    "crash in a call": 12,
    "kill": 12,
    "restart": 20,
    "views lost": 25,
    "disk error": 20,
    "disk full": 20,
    "disk slow": 12,
    "connection broken": 4,
    "link blocked": 12,
    "link slow": 12,
    "machine stalled": 15,
    "process stopped": 15,
    "clock stepped": 12,
    "clock drifts": 15,
    "client gone": 10,
}
#: Additional faults for clusters.
CLUSTER_FAULTS: Final[Mapping[str, float]] = {
    "power cut of all": 40,
    "kill of all": 40,
    "nodes partitioned": 10,
    "link between nodes slow": 12,
}
#: Loss of synced data on one node. Used only if min_insync is at least 2.
BAD_DISK_FAULTS: Final[Mapping[str, float]] = {
    "files truncated": 30,
    "files rolled back": 30,
    "journal damaged": 30,
}
#: Replaces BAD_DISK_FAULTS in some runs, because files with bad sectors cannot be copied.
MEDIA_FAULTS: Final[Mapping[str, float]] = {"log corrupted": 4}
#: This fault lasts up to 13 s even in short runs, so only every fifth seed has it.
SICK_DISK: Final = "disk sick"
#: Slow reads or a CPU limit. It lasts 12 s even in short runs, so only every eleventh seed has it.
SLOW_NODE: Final = "node slow"
#: Every third standalone seed has it, unless it syncs periodically.
SHORT_LOG: Final = "log shortened"
#: One of `peer_faults.py`. A third of the clusters have it, and every 17th has no other fault.
PEER_FAULT: Final = "peer fault"
#: Runs shorter than the first limit are compressed, and further below the second. See `_brief`.
BRIEF_S: Final = 30.0
VERY_BRIEF_S: Final = 20.0
#: Faults that are disabled with periodic fsync, where they may lose acknowledged events.
LOSING: Final = frozenset({"power cut", "crash in a call", "disk error"})


@dataclass(frozen=True, slots=True)
class Swarm:
    """The settings, workload and faults of one run."""

    nodes: int
    #: The number of disks that must hold every acknowledged or delivered event.
    copies: int
    #: Node settings, by `Config` field name.
    settings: Mapping[str, Any]
    #: Topic settings.
    topic: Mapping[str, Any]
    partitions: int
    #: The name, mode and member count of each group.
    groups: tuple[tuple[str, str, int], ...]
    publishers: int
    #: The number of recurring schedules, and how far ahead their events are published.
    planners: int
    lead_ms: int
    #: The mean time between operator actions; 0 disables the operator.
    operated_s: float
    #: The mean time between one publisher's requests.
    pause_s: float
    batch_max: int
    payload_max: int
    credits: int
    #: The maximum delay until an ordinary event is due.
    horizon_ms: int
    #: The fractions of deliveries that are nacked, and that are ignored.
    nacked: float
    dropped: float
    #: The fraction of events with an expiry time.
    expiring: float
    #: The fraction of events that are due within 400 days, long after the run.
    distant: float
    #: The fraction of publishes that use acks="leader".
    hasty: float
    #: The enabled fault kinds, with the mean seconds between faults.
    faults: Mapping[str, float]
    #: The longest fault, and the largest clock step in either direction.
    fault_max_s: float
    step_max_ms: float
    #: The maximum duration of a disk call in a worker thread.
    disk_s: float
    short_reads: float
    #: The one-way latency that the final delivery deadlines allow for.
    latency_s: float
    #: Whether to run the slow final checks of delivery latency and rebuilt views.
    thorough: bool
    #: Whether a transactional pipeline runs beside the other clients.
    transactions: bool
    #: Whether a client withdraws due events, and consumers are slow enough to leave it some.
    withdrawals: bool
    #: Whether an operator pauses and limits the groups; see `steered`.
    controls: bool = False
    #: Whether keys are erased, a topic is compacted and a webhook is called, beside the rest.
    keys: bool = False
    #: Whether events are also pulled over HTTP, posted to a webhook and fetched through Kafka.
    entrances: bool = False
    #: Whether a topic is split again and again, beside the rest.
    splits: bool = False
    #: Whether further topics come and go.
    removals: bool = False
    #: Whether the run is one of `mishaps.py` instead.
    mishaps: bool = False
    #: Whether the run is one of `domains.py` instead.
    machines: bool = False
    #: Whether the cost of each peer fault is measured; see `only_peer_faults`.
    probed: bool = False
    #: The fraction of batches on which consumers work for seconds, while their leases are renewed.
    long_jobs: float = 0.0
    #: The share of a core that nodes appear to use. It makes chores rest, and heavy steps queue.
    cpu_load: float = 0.0


def swarm(seed: int, nodes: int, trouble_s: float) -> Swarm:
    """Derive the configuration of a run from its seed."""
    long = steered(_long(seed, nodes), seed) if seed % 13 == 12 else _long(seed, nodes)
    share = min(1.0, trouble_s / VERY_BRIEF_S)
    config = long if trouble_s >= BRIEF_S else _brief(seed, long, share)
    return only_peer_faults(config, trouble_s) if nodes > 1 and seed % 17 == 13 else config


def only_peer_faults(config: Swarm, trouble_s: float) -> Swarm:
    """Remove all other faults, and restore the defaults for which the times of a failover hold."""
    defaults = {"lease_ms", "heartbeat_interval_ms", "replica_lag_max_ms"}
    settings = {name: value for name, value in config.settings.items() if name not in defaults}
    return replace(
        config,
        settings=settings | {"segment_bytes": 16 << 20},  # The largest event must fit.
        faults={PEER_FAULT: trouble_s / 20},
        operated_s=0.0,
        disk_s=min(config.disk_s, 0.005),
        cpu_load=0.0,
        probed=True,
    )


def steered(config: Swarm, seed: int) -> Swarm:
    """Add an operator who pauses and limits the groups, and make most shared groups fair."""
    modes = {"shared": "fair"} if seed % 4 else {}
    groups = tuple((name, modes.get(mode, mode), size) for name, mode, size in config.groups)
    if seed % 3 == 1:  # Only here can the checker see every turn.
        groups = (("g0", "fair", 1), *groups[1:])
        config = replace(config, expiring=0, credits=1, batch_max=max(config.batch_max, 5))
    return replace(config, groups=groups, controls=True)


def _brief(seed: int, long: Swarm, share: float) -> Swarm:
    """Compress a configuration: three times as many faults per second, and shorter timeouts.

    For a run that lasts `share` of the short-run limit, durations also shrink by the square root of
    `share`. Only that share of seeds runs the slow final checks, whose cost is fixed.
    """
    pace = share**0.5
    longest_ms = {
        # Clients ping a cluster every three seconds, and a standalone node every ten.
        "idle_timeout_ms": 4_000 if long.nodes > 1 else 12_000,
        "ack_timeout_ms": pace * 2_000,
        "backoff_ms": pace * 1_000,
        "backoff_max_ms": pace * 1_000,
        "shutdown_timeout_ms": pace * 2_000,
        "lease_ms": pace * 2_000,
    }
    of_long = long.settings
    shorter = {
        name: min(round(ms), of_long[name]) for name, ms in longest_ms.items() if name in of_long
    }
    if share < 1 and long.nodes > 1:
        # Heartbeats dominate idle time, so send as few as the lease allows.
        shorter["heartbeat_interval_ms"] = shorter["lease_ms"] // 4
    thorough = Random(f"{seed} thorough").random() < share
    return replace(
        long,
        settings={**of_long, **shorter, "handshake_timeout_ms": round(pace * 3_000)},
        planners=long.planners if thorough else 0,
        lead_ms=long.lead_ms if thorough else 0,
        operated_s=pace * long.operated_s / 3,
        pause_s=long.pause_s / 2,
        horizon_ms=min(long.horizon_ms, round(pace * 5_000)),
        faults={kind: pace * every / 3 for kind, every in long.faults.items()},
        fault_max_s=pace * 3,
        step_max_ms=5_000,
        thorough=thorough,
    )


def _long(seed: int, nodes: int) -> Swarm:
    r = Random(f"{seed} swarm")
    pause_s, batch_max = r.choice(((0.4, 1), (0.8, 5), (5, 40)))
    publishers = r.choice((1, 1, 2, 3))
    settings = _settings(r)
    payload_max = r.choice((0, 20, 300, 2000))
    if batch_max * payload_max > settings["segment_bytes"] / 4:
        payload_max = 20  # A batch must fit in a segment.
    # Separate generators let options be added without changing a seed's other choices.
    more = Random(f"{seed} more")
    settings |= _memory_and_time_settings(seed)
    if more.random() < 0.15 and nodes == 1:
        settings |= {"fsync": "periodic", "fsync_interval_ms": more.choice((5, 200, 2_000))}
    topic = _topic(more)
    operated_s = 0.0
    hasty = 0.0
    if nodes > 1:
        together = Random(f"{seed} cluster")
        settings |= _cluster_settings(together) | {"auto_rebalance": seed % 5 < 2}
        topic |= _replication(together, nodes)
        if nodes >= 3 and Random(f"{seed} disks").random() < 0.1:
            topic["min_insync"] = 3
        operated_s = together.choice((0.0, 0.0, 2.0, 6.0))
        hasty = Random(f"{seed} haste").choice((0.0, 0.0, 0.3))
    return Swarm(
        nodes=nodes,
        copies=topic.get("min_insync", 1) // 2 + 1,
        settings=settings,
        topic=topic,
        partitions=r.choice((1, 1, 2, 4)),
        groups=_groups(r, keyed=seed % 3 == 0),
        publishers=publishers,
        planners=more.choice((0, 0, 1, 2)),
        lead_ms=LEAD_MS,
        operated_s=operated_s,
        # Keep the total publish rate independent of the number of publishers.
        pause_s=pause_s * publishers,
        batch_max=batch_max,
        payload_max=payload_max,
        credits=r.choice((1, 3, 16, 256)),
        horizon_ms=r.choice((100, 5_000, 40_000)),
        nacked=r.choice((0, 0, 0.05, 0.3)),
        dropped=r.choice((0, 0, 0.05, 0.2)),
        expiring=more.choice((0, 0, 0.1, 0.5)),
        distant=0.5 if seed % 7 == 5 else 0.03,
        hasty=hasty,
        faults=_faults(r, nodes, may_lose=settings["fsync"] == "periodic")
        | _bad_disk_faults(seed, topic)
        | ({PEER_FAULT: 6} if nodes > 1 and Random(f"{seed} firewall").random() < 1 / 3 else {})
        | _seeded_faults(seed, may_shorten=nodes == 1 and settings["fsync"] != "periodic"),
        fault_max_s=inf,
        step_max_ms=inf,
        disk_s=r.choice((0, 0.0002, 0.005, 0.08)),
        short_reads=r.choice((0, 0, 0.1, 0.7)),
        latency_s=r.choice((0.0001, 0.002, 0.05)),
        thorough=True,
        transactions=seed % 4 == 3,
        withdrawals=seed % 7 == 4,
        long_jobs=Random(f"{seed} jobs").choice((0, 0.1, 0.7)),
        cpu_load=Random(f"{seed} cpu").choice((0.3, 1, 1)) if seed % 20 >= 15 else 0.0,
    )


def _memory_and_time_settings(seed: int) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    # Keep a few timers in memory, a few seconds' worth, or all of them.
    settings["dedup_cache_bytes"] = Random(f"{seed} filters").choice((0, 1024, 64 << 20))
    settings["memory_budget_bytes"] = Random(f"{seed} wheel").choice((64, 512, 4096, 64 << 20))
    timing = Random(f"{seed} tick")
    settings["tick_ms"] = timing.choice((1, 1, 7, 100))
    settings["wheel_size"] = timing.choice((16, 128, 256, 4096))
    # Expired events are settled only after this, which the end of a run waits for.
    settings["clock_trust_after_ms"] = Random(f"{seed} trust").choice((0, 3_000))
    return settings


def _settings(r: Random) -> dict[str, Any]:
    backoff_ms = r.choice((0, 50, 1000))
    return {
        "fsync": r.choice(("batch", "batch", "batch", "every_event")),
        "segment_bytes": r.choice((32 * 1024, 128 * 1024, 1024 * 1024)),
        "disk_reserve_bytes": r.choice((64 * 1024, 1024 * 1024)),
        "dedup_window_ms": r.choice((5_000, 30_000, 7 * 86_400_000)),
        "ack_timeout_ms": r.choice((300, 2_000, 8_000)),
        "max_attempts": r.choice((2, 5, 1000)),
        "backoff_ms": backoff_ms,
        "backoff_max_ms": max(backoff_ms, r.choice((100, 3_000))),
        "checkpoint_bytes": r.choice((4 * 1024, 64 * 1024, 64 * 1024 * 1024)),
        "checkpoint_interval_ms": r.choice((200, 3_000, 30_000)),
        "record_cache_bytes": r.choice((0, 16 * 1024, 64 * 1024 * 1024)),
        "idle_timeout_ms": r.choice((12_000, 20_000)),
        "shutdown_timeout_ms": r.choice((500, 8_000)),
        "scrub_rate_bytes": 4 * 1024 * 1024,
        "scrub_interval_ms": 3_000,
        "lease_grace_ms": 5_000,
    }


def _topic(r: Random) -> dict[str, Any]:
    """Choose between unlimited retention and deleting as soon as the dedup window allows."""
    kinds: tuple[dict[str, Any], ...] = (
        {},
        {},
        {"retention_ms": 5_000, "dedup_window_ms": 5_000},
        {"retention_bytes": 50_000, "dedup_window_ms": 5_000},
    )
    return r.choice(kinds)


def _groups(r: Random, *, keyed: bool) -> tuple[tuple[str, str, int], ...]:
    shared = "keyed" if keyed else "shared"
    kinds = (("ordered", 1), ("ordered", 2), (shared, 1), (shared, 3))
    return tuple(
        (f"g{number}", mode, members)
        for number, (mode, members) in enumerate(r.sample(kinds, r.choice((1, 2))))
    )


def _cluster_settings(r: Random) -> dict[str, Any]:
    return {
        "lease_ms": r.choice((500, 1_000, 1_000, 2_000)),
        "heartbeat_interval_ms": r.choice((100, 250)),
        "replica_lag_max_ms": r.choice((500, 5_000)),
    }


def _replication(r: Random, nodes: int) -> dict[str, Any]:
    """Choose replication settings. acks="leader" can lose events, so it is set per publish."""
    return {
        "replication": min(3, nodes),
        "min_insync": r.choice((1, 2, 2, 2)),
        "acks": r.choice(("quorum", "quorum", "quorum", "all")),
    }


def _faults(r: Random, nodes: int, *, may_lose: bool) -> dict[str, float]:
    share = r.choice((0, 0.2, 0.4, 0.7))
    kinds = {**FAULTS, **CLUSTER_FAULTS} if nodes > 1 else FAULTS
    faults = {
        kind: every * r.choice((0.5, 1, 2)) for kind, every in kinds.items() if r.random() < share
    }
    return {kind: every for kind, every in faults.items() if not (may_lose and kind in LOSING)}


def _seeded_faults(seed: int, *, may_shorten: bool) -> dict[str, float]:
    faults = {
        SICK_DISK: seed % 5 == 3,
        SLOW_NODE: seed % 11 == 5,
        SHORT_LOG: may_shorten and seed % 3 == 2,
    }
    return {kind: 12 for kind, is_enabled in faults.items() if is_enabled}


def _bad_disk_faults(seed: int, topic: Mapping[str, Any]) -> dict[str, float]:
    if topic.get("min_insync", 1) < 2:
        return {}
    if Random(f"{seed} media faults").random() < 0.3:
        return dict(MEDIA_FAULTS)
    r = Random(f"{seed} bad disk faults")
    return {kind: every for kind, every in BAD_DISK_FAULTS.items() if r.random() < 0.5}
