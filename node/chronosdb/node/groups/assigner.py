"""Gives the partitions of ordered groups to members, on the node that leads the metadata.

Every node reports the members attached to it; the assignment is one command of the metadata for each
group whose members have changed. Nobody assigns before all nodes have reported, or had the time to: whoever
begins to lead would else take partitions from members that it has not heard of yet. While nobody
leads, assignments stay as they are.
"""

from __future__ import annotations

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
from chronosdb.node.runtime.clock import Signal
from chronosdb.raft import GroupInfo, NodeState, PutAssignment, TopicInfo
from chronosdb.raft.limits import COMMAND_BYTES_MAX
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.unreadable import UNREADABLE

logger = logging.getLogger(__name__)

#: Changes of members gather for so long: a hundred members that come at once cost a few commands.
_GATHER_S: Final = 0.1
#: Silence, and patience that has run out, are noticed within so long.
_LOOK_S: Final = 0.5
#: Commands on their way at one time.
_AT_ONCE: Final = 16
#: The names of members in one command; the rest is for a number for each partition.
_NAMES_BYTES: Final = COMMAND_BYTES_MAX - 4 * 1024

#: All that the assignment of a group follows from.
_Facts = tuple[frozenset[str], GroupInfo, tuple[str, ...], tuple[tuple[str, frozenset[str]], ...]]


class Assigner:
    """Assigns while `acts()`: while this node leads the metadata, and has a lease."""

    def __init__(self, metadata: Metadata, calls: RpcEndpoint, acts: Callable[[], bool]) -> None:
        self._metadata = metadata
        self._acts = acts
        self._register = MemberRegistry()
        #: Since when this node acts; None: it does not.
        self._since_s: float | None = None
        #: By group, what its present assignment was found right for.
        self._right: dict[GroupKey, _Facts] = {}
        self._commands = trio.CapacityLimiter(_AT_ONCE)
        self._wake = Signal()
        calls.serve(METHOD, self._serve)

    def take(self, node: str, report: Report) -> ReportStatus:
        """A node's members, as it says."""
        if not self._acts():
            return ReportStatus.NOT_MINE
        reception = self._register.take(node, report, trio.current_time())
        if self._register.changed:
            self._wake.set()
        return reception

    async def run(self) -> None:
        """Assign, for ever."""
        while True:
            with trio.move_on_after(_LOOK_S):
                await self._wake.wait()
            if not self._acts():
                self._since_s = None
                self._register = MemberRegistry()
                self._right.clear()
                continue
            try:
                await self._look()
            except ChronosError as error:
                logger.info("members are not assigned now: %s", error)
            await trio.sleep(_GATHER_S)

    async def _look(self) -> None:
        """Assign every group whose members, or their reach, have changed."""
        if self._since_s is None:
            await self._metadata.read()  # What an earlier leader assigned.
            self._since_s = trio.current_time()
        now_s = trio.current_time()
        nodes = self._metadata.view.nodes
        silenced = {NodeState.FENCED, NodeState.LEFT}
        gone = [name for name, node in nodes.items() if node.state in silenced]
        self._register.expire_reports(now_s, gone)
        self._register.changed.clear()
        if not self._register.heard_of(nodes.keys() - gone) and now_s - self._since_s < EXPIRY_S:
            return
        groups = self._register.groups()
        for key in sorted(self._right.keys() - set(groups)):
            del self._right[key]
        async with trio.open_nursery() as nursery:
            for key in groups:
                command = self._command(key, now_s)
                if command is not None:
                    nursery.start_soon(self._submit, command)

    def _command(self, key: GroupKey, now_s: float) -> PutAssignment | None:
        """What makes the assignment of a group right; None: it is, or there is no such group yet."""
        view = self._metadata.view
        topic, group = view.topics.get(key[0]), view.groups.get(key)
        if topic is None or group is None or group.mode != "ordered":
            return None
        members = _nameable(self._register.members(key), {*group.owners})
        late = self._register.missing(key, set(topic.leaders) - {""}, now_s)
        reach = tuple((node, frozenset(names)) for node, names in sorted(late.items()))
        facts = (frozenset(members), group, topic.leaders, reach)
        if self._right.get(key) == facts:
            return None
        current = dict(enumerate(group.owners))
        shares = balance_partitions(topic.leaders, members, current, late)
        if shares == current:
            self._right[key] = facts
            return None
        return _assignment(topic, group, shares)

    async def _submit(self, command: PutAssignment) -> None:
        async with self._commands:
            try:
                await self._metadata.submit(command)
            except ChronosError as error:
                # The group is gone, or somebody else leads now. Else the next look tries again.
                logger.info("group %s of %s: %s", command.group, command.topic, error)
            else:
                logger.info(
                    "group %s of topic %s: its partitions are with %d members",
                    command.group,
                    command.topic,
                    len(command.members),
                )

    async def _serve(self, peer: str, body: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        try:
            report = decode_report(body)
        except UNREADABLE as error:
            logger.warning("node %s reports its members in bytes that say nothing: %s", peer, error)
            return encode_status(ReportStatus.NOT_MINE)
        return encode_status(self.take(peer, report))


def _nameable(members: Collection[str], owners: Collection[str]) -> set[str]:
    """As many members as one command can name, `owners` first; the others wait until one of them goes."""
    room, named = _NAMES_BYTES, set()
    for member in sorted(members, key=lambda name: (name not in owners, name)):
        room -= len(member.encode()) + 3  # with its length
        if room < 0:
            break
        named.add(member)
    return named


def _assignment(topic: TopicInfo, group: GroupInfo, shares: dict[int, str]) -> PutAssignment:
    members = tuple(sorted(set(shares.values())))
    number = {name: i for i, name in enumerate(members)}
    owners = tuple(number[shares[p]] for p in range(topic.partitions))
    return PutAssignment(topic.name, group.group, group.generation, members, owners)
