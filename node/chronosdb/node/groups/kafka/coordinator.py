"""Chooses each Kafka group's coordinator, and runs the groups that this node coordinates.

The coordinator is a function of the group's name and the unfenced nodes, and serves only while it
holds a node lease. Membership is in memory: when the coordinator changes, the members join again
and resume from their committed offsets.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from hashlib import blake2b
from typing import Final, TypeVar

import trio

from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.kafka.membership import Membership, join_bytes
from chronosdb.node.groups.kafka.values import (
    MODE,
    Assignment,
    Caller,
    Description,
    GroupError,
    Join,
    Joined,
    MemberInfo,
    Reason,
    State,
)
from chronosdb.node.metadata.feature_gate import require_level
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.random_source import RandomSource
from chronosdb.raft import FeatureLevel, NodeState
from chronosdb.wire.errors import Overloaded

logger = logging.getLogger(__name__)

#: The memory limit of all groups on one node.
MEMORY_BYTES_MAX: Final = 256 * 1024 * 1024
_TICK_S: Final = 0.5
#: The time that a previous coordinator's members get to arrive: Kafka's heartbeat interval.
_TAKEOVER_S: Final = 3.0

T = TypeVar("T", Joined, Assignment)


class Coordinator:
    """The Kafka groups of this node. Requests for another node's group raise GroupError."""

    def __init__(
        self,
        metadata: Metadata,
        fanout: Fanout,
        consumers: Consumers,
        has_lease: Callable[[], bool],
        random: RandomSource,
    ) -> None:
        self._metadata = metadata
        self._fanout = fanout
        self._consumers = consumers
        self._has_lease = has_lease
        self._random = random
        self._groups: dict[str, Membership] = {}
        self._created = Signal()
        #: An upper bound of the groups' memory, recounted when it reaches the limit.
        self._nbytes = 0
        self._takeover_ends_s = 0.0

    async def run(self) -> None:
        """Expire members, and discard unused and reassigned groups, until cancelled."""
        while True:
            await self._created.wait()
            while self._groups:
                await trio.sleep(_TICK_S)
                now_s = trio.current_time()
                nodes = self._nodes()
                for name, group in list(self._groups.items()):
                    if group.is_unused or _choose(name, nodes) != self._fanout.me:
                        self._groups.pop(name).close()
                    else:
                        group.expire(now_s)

    def node_of(self, name: str) -> str:
        """Return the node that coordinates a group, or "" if all nodes are fenced."""
        return _choose(name, self._nodes())

    async def join(self, name: str, request: Join) -> Joined:
        """Join a group, and wait for its next generation."""
        require_level(self._metadata.view, FeatureLevel.V1, "a Kafka consumer group")
        for topic in sorted(request.topics):
            self._check_joinable(topic, name)
        group = self._group(name, request.caller)
        self._reserve(join_bytes(request))
        self._groups[name] = group
        self._created.set()
        new_id = f"{request.client_id[:128]}-{self._random.randbytes(16).hex()}"
        return await _response(group, partial(group.join, request, new_id))

    async def sync(
        self, name: str, caller: Caller, assignments: Mapping[str, Assignment]
    ) -> Assignment:
        """Wait for the caller's assignment. Only the leader's `assignments` are used."""
        group = self._group(name, caller)
        self._reserve(sum(len(assignment.data) for assignment in assignments.values()))
        return await _response(group, partial(group.sync, caller, assignments))

    def heartbeat(self, name: str, caller: Caller) -> None:
        """Extend a member's session."""
        self._group(name, caller).heartbeat(caller, trio.current_time())

    def leave(self, name: str, caller: Caller) -> None:
        """Remove a member from a group."""
        self._group(name).leave(caller, trio.current_time())

    def check_commit(self, name: str, caller: Caller, *, transactional: bool = False) -> None:
        """Raise GroupError unless the caller may commit the group's offsets now."""
        self._group(name, caller).check_commit(
            caller, trio.current_time(), transactional=transactional
        )

    def subscribed_topics(self, name: str) -> Iterable[str]:
        """Return the topics of a group's members on this node."""
        return self._groups[name].topics if name in self._groups else ()

    def has_members(self, name: str) -> bool:
        """Return whether a group has members on this node."""
        return name in self._groups and self._groups[name].state is not State.EMPTY

    def members(self, topic: str, name: str) -> list[MemberInfo]:
        """Return a group's members on this node that subscribe to `topic`."""
        members = self._groups[name].members() if name in self._groups else []
        return [member for member in members if topic in member.topics]

    def generation(self, name: str) -> int:
        """Return a group's generation, or 0 if it is not active on this node."""
        return self._groups[name].generation if name in self._groups else 0

    def describe(self, name: str) -> Description:
        """Describe a group, which need not exist."""
        view = self._metadata.view
        infos = (view.groups.get((topic, name)) for topic in view.topics)
        return self._describe(name, [info.topic for info in infos if info and info.mode == MODE])

    def describe_all(self) -> list[Description]:
        """Describe the groups that this node coordinates, sorted by name."""
        topics: dict[str, list[str]] = {name: [] for name in self._groups}
        for info in self._metadata.view.groups.values():
            if info.mode == MODE:
                topics.setdefault(info.group, []).append(info.topic)
        nodes = self._nodes()
        names = sorted(name for name in topics if _choose(name, nodes) == self._fanout.me)
        return [self._describe(name, topics[name]) for name in names]

    def _describe(self, name: str, topics: list[str]) -> Description:
        group = self._group(name)
        return Description(
            name, group.state, group.protocol_type, group.protocol, group.members(), sorted(topics)
        )

    def _nodes(self) -> list[str]:
        if not self._fanout.has_peers:
            return [self._fanout.me]
        serving = (NodeState.ALIVE, NodeState.DRAINING)
        return [name for name, node in self._metadata.view.nodes.items() if node.state in serving]

    def _group(self, name: str, caller: Caller | None = None) -> Membership:
        """Return a group, or a temporary empty one if it is not active."""
        if not self._has_lease() or self.node_of(name) != self._fanout.me:
            raise GroupError(Reason.NOT_COORDINATOR)
        if name in self._groups:
            return self._groups[name]
        if caller is not None and caller.member_id:
            # The group had another coordinator. Its other members may still be consuming.
            self._takeover_ends_s = trio.current_time() + _TAKEOVER_S
        return Membership(self._takeover_ends_s)

    def _check_joinable(self, topic: str, name: str) -> None:
        info = self._metadata.view.groups.get((topic, name))
        if info is not None and info.mode != MODE:
            logger.warning(  # The response to a join has no room for a message.
                "a Kafka client cannot join the native group %s of topic %s: use another group.id",
                name,
                topic,
            )
            raise GroupError(Reason.INCONSISTENT_GROUP_PROTOCOL)
        self._consumers.check_unlocked((topic, name))

    def _reserve(self, nbytes: int) -> None:
        if self._nbytes + nbytes > MEMORY_BYTES_MAX:
            self._nbytes = sum(group.nbytes for group in self._groups.values())
            if self._nbytes + nbytes > MEMORY_BYTES_MAX:
                raise Overloaded("this node has no memory left for Kafka group members")
        self._nbytes += nbytes


def _choose(name: str, nodes: Iterable[str]) -> str:
    """Pick a node by rendezvous hashing, so that a node's failure moves only its own groups."""
    return max(nodes, key=lambda node: blake2b(f"{node} {name}".encode()).digest(), default="")


async def _response(
    group: Membership, send: Callable[[float, Callable[[T | GroupError], None]], None]
) -> T:
    """Send a request to a group and await the response. Cancellation withdraws the request."""
    response: Future[T | GroupError] = Future()
    send(trio.current_time(), response.set)
    try:
        result = await response.get()
    finally:
        if not response.is_set:
            group.abandon(response.set, trio.current_time())
    if isinstance(result, GroupError):
        raise result
    return result
