"""Chooses each Kafka group's coordinator, and runs the groups that this node coordinates.

The coordinator is a function of the group's name and the unfenced nodes, and serves only while it
holds a node lease. Membership is in memory, and a coordinator that stops or is replaced passes it
on. After a crash, the members join again and resume from their committed offsets.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from hashlib import blake2b
from typing import Final

import msgspec
import trio

from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.kafka.membership import TAKEOVER_S, Membership, join_bytes
from chronosdb.node.groups.kafka.transfers import TRANSFER_S, Transfers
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
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.random_source import RandomSource
from chronosdb.raft import NodeState
from chronosdb.wire.errors import Overloaded

logger = logging.getLogger(__name__)

#: The memory limit of all groups on one node.
MEMORY_BYTES_MAX: Final = 256 * 1024 * 1024
_TICK_S: Final = 0.5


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
        self._transfers = Transfers(fanout, self._take_offer)
        #: Until when the groups of this node may still be on their way back to it.
        self._returning_until_s = 0.0

    async def run(self) -> None:
        """Expire members, discard unused groups and pass on reassigned ones, until cancelled."""
        async with trio.open_nursery() as nursery:
            if self._fanout.has_peers:
                nursery.start_soon(self._follow_nodes, nursery)
            await self._expire()

    async def _expire(self) -> None:
        while True:
            await self._created.wait()
            while self._groups:
                await trio.sleep(_TICK_S)
                now_s = trio.current_time()
                is_serving = self._has_lease()
                for name, group in list(self._groups.items()):
                    if not is_serving:
                        group.renew_sessions(now_s)
                    if group.is_unused:
                        self._groups.pop(name).close()
                    else:
                        group.expire(now_s)

    async def _follow_nodes(self, nursery: trio.Nursery) -> None:
        me = self._fanout.me
        known = self._nodes()
        while True:
            changed = self._metadata.changed
            if (nodes := self._nodes()) == known:
                await changed.wait()
                continue
            if me in nodes and me not in known:
                self._returning_until_s = trio.current_time() + TRANSFER_S
            known = nodes
            for name in self._transfers.offered():
                self._take_offer(name)
            moved = {name: node for name in self._groups if (node := _choose(name, nodes)) != me}
            encoded = self._remove(moved)
            offers = {name: (data, [moved[name]]) for name, data in encoded.items() if moved[name]}
            if offers:
                nursery.start_soon(self._transfers.send, offers)

    def give_up(self) -> dict[str, bytes]:
        """Remove all groups, and return them for `restore`. The Kafka port must be closed."""
        return self._remove(list(self._groups))

    def restore(self, groups: Mapping[str, bytes]) -> None:
        """Continue the groups that this node had before a restart, unless they have moved."""
        for name, data in groups.items():
            if self.node_of(name) == self._fanout.me:
                self._continue(name, data)

    async def hand_over(self) -> None:
        """Pass all groups to the nodes that will coordinate them once this one has left."""
        groups = self.give_up()
        await self._transfers.send(
            {name: (data, self._successors(name)) for name, data in groups.items()}
        )

    def _successors(self, name: str) -> list[str]:
        """Return a group's next coordinators, if this node stops alone or with its machine."""
        known = self._metadata.view.nodes
        me = self._fanout.me
        others = [node for node in self._nodes() if node != me]
        away = [node for node in others if known[node].machine_name != known[me].machine_name]
        return sorted({_choose(name, others), _choose(name, away)} - {""})

    def _remove(self, names: Iterable[str]) -> dict[str, bytes]:
        """Discard groups, and return those that have members in encoded form."""
        return {name: data for name in names if (data := self._groups.pop(name).hand_over())}

    def _take_offer(self, name: str) -> None:
        if self.node_of(name) != self._fanout.me:
            return  # The offer stays until its sender has left.
        if (offer := self._transfers.take(name)) is not None and name not in self._groups:
            self._continue(name, offer)

    def _continue(self, name: str, data: bytes) -> None:
        try:
            group = Membership.decode(data, trio.current_time())
            self._reserve(group.nbytes)
        except (msgspec.DecodeError, Overloaded) as error:
            logger.warning("the members of Kafka group %r have to join again: %s", name, error)
        else:
            self._groups[name] = group
            self._created.set()

    def node_of(self, name: str) -> str:
        """Return the node that coordinates a group, or "" if all nodes are fenced."""
        return _choose(name, self._nodes())

    async def join(self, name: str, request: Join) -> Joined:
        """Join a group, and wait for its next generation."""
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
        self._take_offer(name)
        if name in self._groups:
            return self._groups[name]
        if caller is not None and caller.member_id:
            if trio.current_time() < self._returning_until_s:
                raise GroupError(Reason.NOT_COORDINATOR)  # The member asks again.
            # The group had another coordinator. Its other members may still be consuming.
            self._takeover_ends_s = trio.current_time() + TAKEOVER_S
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


async def _response[T: (Joined, Assignment)](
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
