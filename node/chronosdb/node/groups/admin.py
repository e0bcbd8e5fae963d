"""Group administration: list, describe, reset and delete groups, and delete topics.

Any node accepts a request. It asks every node about the partitions that it leads and merges the
responses; a standalone node asks only itself.

A reset or deletion first locks the group against joins. The leaders then write one GROUP record per
partition, which replaces the group's state there. The metadata changes last, so a half-deleted
group is still listed and can be deleted again. Every step is idempotent.

In a cluster the lock is held on every node and expires; competing requests get `Overloaded`. On a
standalone node it is a local mutex: competing requests wait, and nothing times out.
"""

import logging
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from chronosdb.node.broker.broker import Broker
from chronosdb.node.groups import merge
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.controls import controls_of, in_force
from chronosdb.node.groups.kafka.coordinator import Coordinator
from chronosdb.node.groups.kafka.values import MODE as KAFKA_MODE
from chronosdb.node.groups.leaders import request_leaders
from chronosdb.node.groups.local import LocalGroups
from chronosdb.node.groups.reports import GroupKey
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.raft import GroupInfo
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, NotFound, Overloaded
from chronosdb.wire.letters import SUFFIX

logger = logging.getLogger(__name__)

#: A group lock expires after this time, because a node may miss the unlock request. It outlasts
#: one round of requests to the leaders plus the renewal that follows.
_LOCK_TTL_MS: Final = 6_000
_RENEW_TIMEOUT_MS: Final = 1_000
_UNLOCK_TIMEOUT_MS: Final = 1_000
#: Time allowed for changing all partitions, including failovers.
_CHANGE_TIMEOUT_S: Final = 8.0
_FORCE_HINT: Final = ", or use force to redeliver events to them"


class GroupAdmin:
    """Administrative operations on consumer groups, standalone or across a cluster."""

    def __init__(
        self,
        broker: Broker,
        consumers: Consumers,
        coordinator: Coordinator,
        fanout: Fanout,
        clock: Clock,
    ) -> None:
        self._broker = broker
        self._consumers = consumers
        self._local = LocalGroups(broker, consumers, coordinator, clock)
        self._fanout = fanout
        self._clock = clock
        self._locks_taken = 0
        fanout.serve(f.ListGroupParts, self._serve_parts)
        fanout.serve(m.DescribeGroup, self._serve_describe)
        fanout.serve(f.LockGroup, self._serve_lock)
        fanout.serve(f.UnlockGroup, self._serve_unlock)
        fanout.serve(f.ResetCursors, self._serve_reset)
        fanout.serve(f.EndGroup, self._serve_end)
        fanout.serve(m.EvictMember, self._serve_evict)

    async def summaries(self, topic: str) -> list[m.GroupSummary]:
        """List a topic's consumer groups with their members and lag, sorted by name.

        Partitions whose leader is unreachable are reported as unknown.

        Raises:
            NotFound: no such topic.
        """
        await self._broker.lookup(lambda: self._broker.topic(topic))
        parts = await self._collect(f.ListGroupParts(topic), f.GroupParts)
        partitions = self._broker.topic(topic).partitions
        groups = [in_force(info, self._broker.all_groups) for info in self._broker.groups(topic)]
        return merge.summaries(groups, partitions, parts.values())

    async def describe(self, topic: str, name: str) -> m.GroupInfo:
        """Describe a group. Partitions with no reachable leader are listed as unknown.

        Raises:
            NotFound: no such topic or group.
            ChronosError: no node could describe it, for example because of a corrupt record.
        """
        info = in_force(await self._lookup(topic, name), self._broker.all_groups)
        replies = await self._collect(m.DescribeGroup(f.NO_REQUEST, topic, name), m.GroupReply)
        parts = {node: reply.group for node, reply in replies.items()}
        if not self._fanout.has_peers:  # Keep the member ids, which merging would renumber.
            part = parts[self._fanout.me]
            controls = controls_of(info)
            return replace(part, mode=info.mode, created_ms=info.created_ms, controls=controls)
        return merge.group(info, self._broker.topic(topic).partitions, parts)

    async def reset(
        self, topic: str, name: str, to: str | int, *, dry_run: bool, force: bool
    ) -> Sequence[m.GroupMove]:
        """Reset a group's cursors to "earliest", "latest" or the first event fired since a time.

        Raises:
            NotFound: no such topic or group.
            Conflict: the group has members and `force` is false.
            Overloaded: a partition has no leader, or another request has locked the group.
        """
        await self._lookup(topic, name)
        if dry_run:
            return await self._reset_cursors(topic, name, to, None)
        return await self._broker.run_shielded(partial(self._reset, topic, name, to, force=force))

    async def delete(self, topic: str, name: str) -> None:
        """Delete a group and its progress.

        Raises:
            NotFound: no such topic or group.
            Conflict: the group has members.
            Overloaded: a partition has no leader, or another request has locked the group.
        """
        await self._lookup(topic, name)
        await self._broker.run_shielded(partial(self._delete, topic, name))

    async def evict(self, topic: str, name: str, member: str) -> None:
        """Disconnect a member from every reachable node, so that its events go to other members.

        Raises:
            NotFound: no such topic, group or member.
        """
        await self._lookup(topic, name)
        request = m.EvictMember(f.NO_REQUEST, topic, name, member)
        replies = (await self._fanout.request_all(request, m.Done)).values()
        errors = [reply for reply in replies if isinstance(reply, ChronosError)]
        if errors and len(errors) == len(replies):
            raise next((error for error in errors if not isinstance(error, NotFound)), errors[0])
        logger.info("member %r was evicted from group %s of topic %s", member, name, topic)

    async def _serve_evict(self, _peer: str, request: m.EvictMember) -> m.Done:
        await trio.lowlevel.checkpoint()
        if not self._consumers.evict(request.topic, request.group, request.member):
            raise NotFound(
                f"group {request.group!r} has no connected member {request.member!r}; `chronos group show"
                f" {request.topic} {request.group}` lists the names"
            )
        return m.Done(f.NO_REQUEST)

    async def delete_topic(self, topic: str, *, despite_kafka: bool = False) -> None:
        """Delete a topic with its groups and events.

        Raises:
            NotFound: no such topic.
            Conflict: the topic is protected, or has consumers on a reachable node. With
                `despite_kafka`, only native ones count.
            Overloaded: its transactions have not reached all other topics yet.
        """
        source = topic.removesuffix(SUFFIX)
        if source != topic and self._is_protected(source):
            raise Conflict(
                f"topic {source!r} is protected, and so are its dead letters; to delete them, purge"
                " them or first clear its setting `protected`"
            )
        check = partial(self._check_no_consumers, topic, despite_kafka=despite_kafka)
        if not self._fanout.has_peers:
            await self._broker.run_shielded(
                partial(self._delete_topic_blocking_joins, topic, check)
            )
            return
        # Resolve the id first: another node may delete and recreate the topic during the requests.
        info = await self._broker.lookup(lambda: self._broker.topic(topic))
        parts = await self._collect(f.ListGroupParts(topic), f.GroupParts)
        check(merge.consumed(parts.values()))
        if any(part.relaying for part in parts.values()):
            raise _still_relaying(topic)
        await self._broker.delete_topic(info)
        self._consumers.forget(topic)

    async def _delete_topic_blocking_joins(
        self, topic: str, check: Callable[[Sequence[str]], None]
    ) -> None:
        names = [info.group for info in self._broker.groups(topic)]
        check([n for n in names if self._local.member_names(topic, n)])
        if self._broker.relay.is_relaying(topic):
            raise _still_relaying(topic)
        with self._consumers.closed(topic):
            await self._broker.delete_topic(self._broker.topic(topic))

    def _check_no_consumers(
        self, topic: str, groups: Sequence[str], *, despite_kafka: bool
    ) -> None:
        if despite_kafka:
            kafka = {info.group for info in self._broker.groups(topic) if info.mode == KAFKA_MODE}
            groups = [name for name in groups if name not in kafka]
        if groups:
            also = "protected, and " if self._is_protected(topic) else ""
            raise Conflict(
                f"topic {topic!r} is {also}being consumed by group {', '.join(groups[:5])}: stop the"
                " consumers first"
            )

    def _is_protected(self, topic: str) -> bool:
        with suppress(NotFound):
            return bool(self._broker.topic(topic).settings.get("protected"))
        return False

    async def _reset(
        self, topic: str, name: str, to: str | int, *, force: bool
    ) -> list[m.GroupMove]:
        hint = _FORCE_HINT
        if self._broker.group(topic, name).mode == KAFKA_MODE:
            force = False
            hint = ", because Kafka consumers would commit over the reset"
        async with self._locked(topic, name, force=force, hint=hint) as lock:
            moves = await self._reset_cursors(topic, name, to, lock)
        logger.info("group %s of topic %s was reset to %s", name, topic, to)
        return moves

    async def _delete(self, topic: str, name: str) -> None:
        async with self._locked(topic, name, force=False) as lock:
            await self._request_leaders(
                topic,
                lambda left: f.EndGroup(topic, name, lock.lock_id, left),
                f.GroupEnded,
                lambda reply: reply.partitions,
                lock=lock,
            )
            if self._fanout.has_peers:
                await self._lock_nodes(lock)  # Renew: the metadata commit may be slow too.
            await self._broker.delete_group(topic, name)
        logger.info("group %s of topic %s was deleted", name, topic)

    async def _reset_cursors(
        self, topic: str, name: str, to: str | int, lock: f.LockGroup | None
    ) -> list[m.GroupMove]:
        """Reset a group's cursor in every partition. If `lock` is None, only preview the result."""
        lock_id, dry_run = ("none", True) if lock is None else (lock.lock_id, False)
        replies = await self._request_leaders(
            topic,
            lambda left: f.ResetCursors(topic, name, lock_id, left, to, dry_run),
            m.GroupMoved,
            lambda reply: [move.partition for move in reply.moves],
            lock=lock,
        )
        moves = {move.partition: move for reply in replies for move in reply.moves}
        return [move for _, move in sorted(moves.items())]

    @asynccontextmanager
    async def _locked(
        self, topic: str, name: str, *, force: bool, hint: str = ""
    ) -> AsyncIterator[f.LockGroup]:
        """Lock a group against joins and other changes on every node.

        Raises:
            Conflict: the group has members and `force` is false; `hint` is appended to the error.
            ChronosError: another request holds the lock, or a partition leader is unreachable.
        """
        self._locks_taken += 1
        lock_id = f"{self._fanout.me}/{self._clock.now_ms()}/{self._locks_taken}"
        lock = f.LockGroup(topic, name, lock_id, _LOCK_TTL_MS, force)
        if not self._fanout.has_peers:
            async with self._consumers.changing.exclusive((topic, name)):
                self._broker.group(topic, name)  # The previous holder may have deleted the group.
                _check_no_members(lock, len(self._local.member_names(topic, name)), hint)
                yield lock
            return
        locked_nodes = self._fanout.nodes()
        try:
            await self._lock_nodes(lock, hint)
            yield lock
        finally:
            # Include nodes fenced meanwhile: they may lead again before the lock expires.
            nodes = sorted({*locked_nodes, *self._fanout.nodes()})
            unlock = f.UnlockGroup(topic, name, lock_id)
            with trio.CancelScope(shield=True):
                await self._fanout.each(nodes, unlock, m.Done, within_ms=_UNLOCK_TIMEOUT_MS)

    async def _lock_nodes(self, lock: f.LockGroup, hint: str = "") -> None:
        leaders = self._broker.topic(lock.topic).leaders
        members: set[str] = set()
        for node, reply in (await self._fanout.request_all(lock, f.GroupLocked)).items():
            if not isinstance(reply, ChronosError):
                members.update(reply.members)
            elif isinstance(reply, Overloaded) or node in leaders:
                raise reply
        _check_no_members(lock, len(members), hint)

    @asynccontextmanager
    async def _under_lock(self, key: GroupKey, lock_id: str) -> AsyncIterator[None]:
        """Block joins to a consumer group on this node during the group's reset or deletion.

        Raises Overloaded if the group lock identified by `lock_id` has expired.
        """
        if not self._fanout.has_peers:  # `_locked` already holds the mutex.
            yield
            return
        async with self._consumers.changing.exclusive(key):
            self._consumers.locks.check_held(key, lock_id)
            yield

    async def _request_leaders[R: m.Message](
        self,
        topic: str,
        request: Callable[[list[int]], m.Message],
        response: type[R],
        done: Callable[[R], Iterable[int]],
        *,
        lock: f.LockGroup | None,
    ) -> list[R]:
        """Send a request to the leaders of all partitions, renewing `lock` between attempts."""

        async def renew() -> None:
            if lock is not None:
                await self._fanout.request_all(lock, f.GroupLocked, within_ms=_RENEW_TIMEOUT_MS)

        replies: list[R] = []
        covered = 0
        # A split may add partitions meanwhile, which have copied the group as it was before.
        while covered < (count := self._broker.topic(topic).partitions):
            replies += await request_leaders(
                self._fanout,
                partial(self._broker.topic, topic),
                request,
                response,
                done,
                partitions=range(covered, count),
                timeout_s=_CHANGE_TIMEOUT_S,
                before_retry=renew,
            )
            covered = count
        return replies

    async def _collect[R: m.Message](self, request: m.Message, response: type[R]) -> dict[str, R]:
        """Send a request to all nodes and return the responses; raise only if all of them fail."""
        replies = await self._fanout.request_all(request, response)
        found = {node: r for node, r in replies.items() if not isinstance(r, ChronosError)}
        if not found:
            raise next(
                (r for r in replies.values() if isinstance(r, ChronosError)),
                Overloaded("no node is available; try again"),
            )
        return found

    async def _lookup(self, topic: str, name: str) -> GroupInfo:
        return await self._broker.lookup(lambda: self._broker.group(topic, name))

    async def _serve_parts(self, _peer: str, message: f.ListGroupParts) -> f.GroupParts:
        await trio.lowlevel.checkpoint()
        return self._local.parts(message.topic)

    async def _serve_describe(self, _peer: str, message: m.DescribeGroup) -> m.GroupReply:
        await trio.lowlevel.checkpoint()
        return m.GroupReply(f.NO_REQUEST, self._local.describe(message.topic, message.group))

    async def _serve_lock(self, peer: str, message: f.LockGroup) -> f.GroupLocked:
        key = (message.topic, message.group)
        async with self._consumers.changing.exclusive(key):  # Wait for joins in progress.
            members = self._local.member_names(*key)
            if message.force or not members:
                owner_exists = partial(self._fanout.has_node, peer)
                self._consumers.locks.put(key, message.lock_id, message.for_ms / 1000, owner_exists)
        return f.GroupLocked(members)

    async def _serve_unlock(self, _peer: str, message: f.UnlockGroup) -> m.Done:
        await trio.lowlevel.checkpoint()
        self._consumers.locks.release((message.topic, message.group), message.lock_id)
        return m.Done(f.NO_REQUEST)

    async def _serve_reset(self, _peer: str, message: f.ResetCursors) -> m.GroupMoved:
        key = (message.topic, message.group)
        if message.dry_run:
            moves = [move for _, move in self._local.moves(*key, message.to, message.partitions)]
        else:
            async with self._under_lock(key, message.lock_id):
                moves = await self._local.reset(*key, message.to, message.partitions)
        return m.GroupMoved(f.NO_REQUEST, moves)

    async def _serve_end(self, _peer: str, message: f.EndGroup) -> f.GroupEnded:
        key = (message.topic, message.group)
        async with self._under_lock(key, message.lock_id):
            return f.GroupEnded(await self._local.end(*key, message.partitions))


def _check_no_members(lock: f.LockGroup, count: int, hint: str) -> None:
    if count and not lock.force:
        raise Conflict(f"group {lock.group!r} has members now ({count}): stop them first{hint}")


def _still_relaying(topic: str) -> Overloaded:
    return Overloaded(
        f"cannot delete topic {topic!r} yet: effects of its committed transactions still wait for"
        " other topics; try again when those accept writes"
    )
