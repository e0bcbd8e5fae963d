"""The parameters and the result of a load."""

import statistics
from dataclasses import dataclass
from typing import Final

#: A publish must succeed within this time after a fault ends (I16).
HEALED_MS: Final = 10_000
#: The node's settings that the checker needs.
SETTINGS: Final = {
    "dedup_window_ms": 7 * 86_400_000,
    "max_attempts": 5,
    "ack_timeout_ms": 2000,
    "lease_grace_ms": 5000,
}
#: More in a standalone node indicates a leak, since its caches and buffers hold about 100 MiB.
_MEMORY_MIB_MAX: Final = 400
#: For each node: preallocated files, and an event's share of the log, index and views.
_DISK_BYTES_FIXED: Final = 32 * 2**20
_DISK_BYTES_PER_EVENT: Final = 1500
_DISK_BYTES_FOR_KEYS: Final = 128 * 2**20


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of a run."""

    #: The run lasts at least this long, and injects at least `count` faults.
    seconds: float
    seed: int
    #: The target number of events published per second.
    rate: float
    #: The mean time from a recovery to the next fault.
    every_s: float
    nodes: int = 3
    faults: tuple[str, ...] = ()
    count: int = 1
    #: The retention time and dedup window; 0 keeps everything.
    retention_s: float = 0.0
    node_options: tuple[str, ...] = ()
    healed_ms: int = HEALED_MS
    #: Whether a cluster uses TLS and authentication.
    secure: bool = False
    #: Whether keys are erased, a topic is compacted and a webhook is called, beside the rest.
    keys: bool = False

    @property
    def horizon_ms(self) -> int:
        """The maximum delay until an ordinary event is due."""
        return round(1000 * min(45, max(4, self.seconds / 3)))

    @property
    def options(self) -> tuple[str, ...]:
        """The nodes' flags: segments roll, checkpoints run and retries end between faults."""
        checkpoint_ms = round(1000 * min(2, max(0.1, self.every_s / 3)))
        return (
            *("--http", "off"),
            *("--checkpoint-interval", f"{checkpoint_ms}ms"),
            *("--segment-bytes", "1MB" if self.rate < 1000 else "32MB"),
            *("--ack-timeout", "2s"),
            *("--backoff", "100ms"),
            *("--backoff-max", "1s"),
            *(("--async-fsync",) if self.seed % 2 else ()),
            *("--max-attempts", str(SETTINGS["max_attempts"])),
            *self.node_options,
        )

    @property
    def topic_settings(self) -> dict[str, int]:
        settings = {"replication": self.nodes} if self.nodes > 1 else {}
        if retention_ms := round(1000 * self.retention_s):
            settings |= {"dedup_window_ms": retention_ms, "retention_ms": retention_ms}
        return settings


@dataclass(frozen=True, slots=True)
class Result:
    """The statistics of a run, and the checker's findings."""

    plan: Plan
    seconds: float
    counts: dict[str, int]
    #: From each fault to the next acked publish to all partitions, by kind of fault.
    outages_s: dict[str, list[float]]
    #: Each node's peak, and its growth per minute.
    memory_mib: dict[str, tuple[int, float]]
    disk_bytes: int
    judged: dict[str, dict[str, int]]
    broken: dict[str, int]
    #: Failures that the checker cannot see.
    problems: list[str]

    @property
    def excesses(self) -> list[str]:
        """The resource limits that the nodes exceeded."""
        found = []
        nodes = self.plan.nodes
        if nodes == 1 and self.memory_mib["n1"][0] > _MEMORY_MIB_MAX:
            found.append(f"the node took over {_MEMORY_MIB_MAX} MiB of memory")
        allowed = _DISK_BYTES_FIXED + _DISK_BYTES_PER_EVENT * self.counts.get("published", 0)
        allowed += _DISK_BYTES_FOR_KEYS * self.plan.keys
        if self.disk_bytes > nodes * allowed:
            found.append(f"the nodes took over {allowed // 2**20} MiB of disk each")
        return found

    @property
    def kept(self) -> bool:
        """Whether the run passed."""
        return not (self.broken or self.problems or self.excesses)

    def summary(self) -> str:
        """Format the result as a few lines of text."""
        done = ", ".join(f"{count:,} {name}" for name, count in self.counts.items())
        outages = "; ".join(
            f"{len(all_s)} {fault}: {statistics.median(all_s):.2f} s, {max(all_s)} s"
            for fault, all_s in sorted(self.outages_s.items())
        )
        memory = ", ".join(
            f"{name} {peak} MiB ({growth:+}/min)"
            for name, (peak, growth) in self.memory_mib.items()
        )
        return (
            "".join(f"BROKEN {text}\n" for text in (*self.problems, *self.excesses))
            + f"from a fault to the next acked publish, median and longest: {outages}\n"
            f"peak memory: {memory}; disk {self.disk_bytes / 2**20:.1f} MiB\n"
            f"{'no violations' if self.kept else 'FAILED'}: seed {self.plan.seed},"
            f" {self.seconds:.0f} s; {done}"
        )
