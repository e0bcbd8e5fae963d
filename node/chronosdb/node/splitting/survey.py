"""Judges a split by what the nodes report about it (no I/O)."""

from collections.abc import Mapping
from typing import Final, final

from chronosdb.node.peers.split_messages import CopyReport, LeaderReport, SplitSurvey
from chronosdb.node.replication.quorum import default_min_insync, fewest_machines
from chronosdb.raft import NO_LEADER, ClusterView, CommitSplit, TopicInfo
from chronosdb.raft.machine.by_machine import MachineOf, by_machine, machine_count
from chronosdb.wire.units import format_bytes

#: A copy that lacks no more than this is complete within a moment of the last write.
NEAR_BYTES: Final = 1024 * 1024


@final
class Survey:
    """The responses of the nodes that could be reached, at one moment of a topic's split.

    Each method whose name ends in `obstacle` says why the next step cannot be taken yet, or returns
    an empty string.
    """

    def __init__(
        self,
        topic: TopicInfo,
        responses: Mapping[str, SplitSurvey],
        machine_of: MachineOf,
        *,
        standalone: bool,
    ) -> None:
        self._machine_of = machine_of
        self._topic = topic
        self._responses = responses
        self._is_standalone = standalone
        version = 0 if topic.running_split is None else topic.running_split.version
        #: The responses of the nodes that know the split's present phase.
        self._current = {node: one for node, one in responses.items() if one.version == version}
        self._copies: dict[tuple[str, int], CopyReport] = {
            (node, copy.partition): copy
            for node, one in self._current.items()
            for copy in one.copies
        }
        self._leaders: dict[int, LeaderReport] = {
            leader.partition: leader
            for one in self._current.values()
            for leader in one.leaders
            if standalone or leader.epoch == topic.epochs[leader.partition]
        }

    def progress(self, target: int) -> tuple[int, int]:
        """Return the bytes that were copied, and their total, for a split into `target` partitions."""
        copies = [copy for one in self._responses.values() for copy in one.copies]
        total = sum(copy.log_bytes for copy in copies)
        missing = sum(copy.missing_bytes for copy in copies)
        children = target // self._topic.partitions - 1
        return children * (total - missing), children * total

    def space_problem(self, target: int) -> str:
        """Say which machine lacks the disk space for a split into `target` partitions, if any."""
        children = target // self._topic.partitions - 1
        for machine, nodes in by_machine(self._responses, self._machine_of).items():
            reports = [self._responses[node] for node in nodes]
            needed = children * sum(copy.disk_bytes for one in reports for copy in one.copies)
            spare = min(one.spare_bytes for one in reports)
            if needed > spare:
                who = f"machine {machine}" if nodes[1:] else f"node {nodes[0]}"
                return (
                    f"{who} needs up to {format_bytes(needed)} for the copies, but has"
                    f" {format_bytes(spare)} beyond its disk reserve; free or add disk"
                    " space, or split into fewer partitions"
                )
        return ""

    def is_served(self) -> bool:
        """Tell whether every partition of the topic has a leader that serves it."""
        served = {index for one in self._responses.values() for index in one.served}
        return len(served) >= self._topic.partitions

    def failure(self) -> str:
        """Say why a node cannot go on, if one cannot."""
        failures = (
            f"node {node} {one.failure}" for node, one in self._current.items() if one.failure
        )
        return next(failures, "")

    def copy_obstacle(self) -> str:
        """Tell whether the copies are so nearly complete that deliveries may be held."""
        if self._topic.targets:
            return "replicas of the topic are being moved"
        for index in range(self._topic.partitions):
            copies = [self._copies.get((node, index)) for node in self._running_replicas(index)]
            if not self._has_enough_replicas(index):
                return f"too few replicas of partition {index} are running and in sync"
            if any(copy is None or copy.missing_bytes > NEAR_BYTES for copy in copies):
                return f"partition {index} is being copied"
        return self.unknown_leases()

    def unknown_leases(self) -> str:
        """Say which group may hold leases of a former leader. Only time ends those."""
        return next(filter(None, (one.unknown_leases for one in self._current.values())), "")

    def drain_obstacle(self) -> str:
        """Say why the topic cannot be sealed yet, or return ""."""
        for index in range(self._topic.partitions):
            if (leader := self._leaders.get(index)) is None:
                return f"partition {index} has no leader"
            if leader.obstacle:
                return f"in partition {index}, {leader.obstacle}"
        return ""

    def effects_obstacle(self, view: ClusterView) -> str:
        """Tell whether no partition of the whole cluster has effects for the topic any more."""
        for topic in () if self._is_standalone else view.topics.values():
            for index, leader in enumerate(topic.leaders):
                if leader == NO_LEADER or leader not in self._current:
                    return f"partition {index} of topic {topic.name!r} has no leader that responds"
        return next((one.effects for one in self._current.values() if one.effects), "")

    def commit(self) -> CommitSplit | None:
        """Return the command that completes the split, if all logs are sealed and copied."""
        topic = self._topic
        assert topic.split is not None
        indices = range(topic.partitions)
        ends = [leader.end for i in indices if (leader := self._leaders.get(i)) and leader.end]
        if len(ends) < topic.partitions:
            return None
        ready = set[str]()
        for index, (lsn, _, _) in enumerate(ends):
            nodes = self._running_replicas(index)
            copies = [self._copies.get((node, index)) for node in nodes]
            is_copied = all(copy is not None and copy.durable_lsn == lsn for copy in copies)
            if not is_copied or not self._has_enough_replicas(index):
                return None
            ready.update(nodes)
        lsns, offsets, positions = zip(*ends, strict=True)
        return CommitSplit(
            topic.name,
            topic.split.version,
            topic.versions,
            lsns,
            offsets,
            positions,
            ready=tuple(sorted(ready)),
            elects=not self._is_standalone,
        )

    def _running_replicas(self, index: int) -> list[str]:
        """Return the in-sync replicas of a partition whose nodes have responded."""
        if self._is_standalone:
            return list(self._responses)
        return [node for node in self._topic.isrs[index] if node in self._responses]

    def _has_enough_replicas(self, index: int) -> bool:
        """Tell whether the running replicas' copies make a new partition as safe as promised."""
        settings = self._topic.settings
        least = settings.get("min_insync") or default_min_insync(settings.get("replication", 1))
        isr = self._topic.isrs[index]
        running = self._running_replicas(index)
        machines = machine_count(running, self._machine_of)
        is_spread = machines >= fewest_machines(least, isr, self._machine_of)
        return is_spread and len(running) >= max(1, min(least, len(isr)))
