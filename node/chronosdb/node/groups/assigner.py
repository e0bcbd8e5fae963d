"""Assignment of ordered groups' partitions to their members, run by the Raft leader.

Every node reports the consumers connected to it, and each new assignment is one Raft write. A new
Raft leader assigns nothing until all nodes have reported or timed out; otherwise it would take
partitions from members it has not seen yet. Without a Raft leader, assignments do not change.
"""

import logging
from collections.abc import Callable, Collection
from typing import Final

import trio

from chronosdb.node.groups.balancing import balance_partitions
from chronosdb.node.groups.registry import EXPIRY_S, MemberRegistry
from chronosdb.node.groups.reports import (
    METHOD,
    GroupKey,
    Report,
    ReportStatus,
    decode_report,
    encode_status,
)
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers.rpc import RpcEndpoint
from chronosdb.node.runtime.clocks.ticks import next_tick_s, wait_until
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.raft import GroupInfo, NodeState, PutAssignment, TopicInfo
from chronosdb.raft.limits import COMMAND_BYTES_MAX
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.unreadable import UNREADABLE

logger = logging.getLogger(__name__)

#: Membership changes are batched for this long, so a burst of joins costs only a few commands.
_BATCH_S: Final = 0.1
#: Interval between checks for expired reports and grace periods.
_POLL_S: Final = 0.5
_CONCURRENT_COMMANDS: Final = 16
#: Space for member names in one command; the remainder holds one owner index per partition.
_NAMES_BYTES: Final = COMMAND_BYTES_MAX - 4 * 1024

#: The inputs that determine a group's assignment.
_Inputs = tuple[frozenset[str], GroupInfo, tuple[str, ...], tuple[tuple[str, frozenset[str]], ...]]


class Assigner:
    """Assigns partitions to consumer group members while this node is the active Raft leader."""

    def __init__(
        self, metadata: Metadata, calls: RpcEndpoint, is_active: Callable[[], bool]
    ) -> None:
        self._metadata = metadata
        self._is_active = is_active
        self._registry = MemberRegistry()
        #: When this node became active; None while inactive.
        self._since_s: float | None = None
        #: Per group, the inputs for which the current assignment was last verified.
        self._verified: dict[GroupKey, _Inputs] = {}
        self._commands = trio.CapacityLimiter(_CONCURRENT_COMMANDS)
        self._wake = Signal()
        calls.serve(METHOD, self._serve)

    def take(self, node: str, report: Report) -> ReportStatus:
        """Record a node's report of the consumer group members connected to it."""
        if not self._is_active():
            return ReportStatus.NOT_LEADER
        status = self._registry.take(node, report, trio.current_time())
        if self._registry.changed:
            self._wake.set()
        return status

    async def run(self) -> None:
        """Keep assignments up to date until cancelled."""
        while True:
            await wait_until(next_tick_s(_POLL_S), self._wake)
            if not self._is_active():
                self._since_s = None
                self._registry = MemberRegistry()
                self._verified.clear()
                continue
            try:
                await self._rebalance()
            except ChronosError as error:
                logger.info("cannot assign partitions to group members, will retry: %s", error)
            await trio.sleep(_BATCH_S)

    async def _rebalance(self) -> None:
        """Reassign a group's partitions when its members or their connections to leaders change."""
        if self._since_s is None:
            await self._metadata.read()  # Load the previous leader's assignments.
            self._since_s = trio.current_time()
        now_s = trio.current_time()
        nodes = self._metadata.view.nodes
        inactive = {NodeState.FENCED, NodeState.LEFT}
        gone = [name for name, node in nodes.items() if node.state in inactive]
        self._registry.expire_reports(now_s, gone)
        self._registry.changed.clear()
        if (
            not self._registry.has_reports_from(nodes.keys() - gone)
            and now_s - self._since_s < EXPIRY_S
        ):
            return
        groups = self._registry.groups()
        for key in sorted(self._verified.keys() - set(groups)):
            del self._verified[key]
        async with trio.open_nursery() as nursery:
            for key in groups:
                command = self._command(key, now_s)
                if command is not None:
                    nursery.start_soon(self._submit, command)

    def _command(self, key: GroupKey, now_s: float) -> PutAssignment | None:
        """Return the Raft command that reassigns a group's partitions, or None if not needed."""
        view = self._metadata.view
        topic = view.topics.get(key[0])
        group = view.groups.get(key)
        if topic is None or group is None or group.mode != "ordered":
            return None
        members = _members_that_fit(self._registry.members(key), {*group.owners})
        late = self._registry.missing(key, set(topic.leaders) - {""}, now_s)
        reach = tuple((node, frozenset(names)) for node, names in sorted(late.items()))
        inputs = (frozenset(members), group, topic.leaders, reach)
        if self._verified.get(key) == inputs:
            return None
        current = dict(enumerate(group.owners))
        balanced = balance_partitions(topic.leaders, members, current, late)
        if balanced == current:
            self._verified[key] = inputs
            return None
        return _assignment(topic, group, balanced)

    async def _submit(self, command: PutAssignment) -> None:
        async with self._commands:
            try:
                await self._metadata.submit(command)
            except ChronosError as error:
                # The group was deleted, leadership changed, or the next pass retries.
                logger.info(
                    "cannot rebalance group %s of topic %s: %s", command.group, command.topic, error
                )
            else:
                logger.info(
                    "group %s of topic %s: partitions assigned to %d members",
                    command.group,
                    command.topic,
                    len(command.members),
                )

    async def _serve(self, peer: str, body: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        try:
            report = decode_report(body)
        except UNREADABLE as error:
            logger.warning("node %s sent a malformed member report: %s", peer, error)
            return encode_status(ReportStatus.NOT_LEADER)
        return encode_status(self.take(peer, report))


def _members_that_fit(members: Collection[str], owners: Collection[str]) -> set[str]:
    """Return the group members whose names fit within the size limit of one Raft command.

    Members that already own partitions are preferred. Those left out get no partitions.
    """
    free_bytes = _NAMES_BYTES
    named = set()
    for member in sorted(members, key=lambda name: (name not in owners, name)):
        free_bytes -= len(member.encode()) + 3  # Including the length prefix.
        if free_bytes < 0:
            break
        named.add(member)
    return named


def _assignment(topic: TopicInfo, group: GroupInfo, balanced: dict[int, str]) -> PutAssignment:
    members = tuple(sorted(set(balanced.values())))
    number = {name: i for i, name in enumerate(members)}
    owners = tuple(number[balanced[p]] for p in range(topic.partitions))
    return PutAssignment(topic.name, group.group, group.generation, members, owners)
