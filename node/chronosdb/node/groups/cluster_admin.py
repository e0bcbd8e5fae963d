"""The groups of a cluster: each node answers for the partitions that it leads, one puts it together.

A change (reset, delete) first claims the group at every node, so that nobody joins it anywhere; then the
leaders change it, partition by partition, until all have; then the metadata. Each step may be
repeated. Whatever fails in the middle, claims end by themselves, and a group that is half deleted is
still listed and can be deleted again.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, TypeVar

import trio
from typing_extensions import override

from chronosdb.node.broker.broker import Broker
from chronosdb.node.groups import merge
from chronosdb.node.groups.admin import OR_FORCE, AnyGroups, refuse_consumers
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.local import LocalGroups, refuse_members
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.runtime.clock import Clock
from chronosdb.raft import GroupInfo as Known
from chronosdb.raft.machine.view import NO_LEADER
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Overloaded
from chronosdb.wire.messages import GroupInfo, GroupMove, GroupSummary

logger = logging.getLogger(__name__)

#: A claim that nobody renews or releases ends after this: a node may miss its release, and lead again soon.
#: It outlasts one round of questions to the leaders, with the renewal before the next.
_CLAIM_MS: Final = 6_000
_RENEWAL_MS: Final = 1_000
#: All partitions must have been changed in so long, whoever leads them meanwhile.
_CHANGE_S: Final = 8.0
_RETRY_S: Final = 0.2
_RELEASE_MS: Final = 1_000

A = TypeVar("A", bound=m.Message)


class GroupsEverywhere(AnyGroups):
    """Implements `AnyGroups`. Every node of a cluster has one, and any of them may be asked."""

    def __init__(
        self, broker: Broker, consumers: Consumers, here: LocalGroups, fanout: Fanout, clock: Clock
    ) -> None:
        self._broker = broker
        self._consumers = consumers
        self._here = here
        self._fanout = fanout
        self._clock = clock
        self._changes = 0
        fanout.serve(f.ListGroupParts, self._serve_parts)
        fanout.serve(m.DescribeGroup, self._serve_describe)
        fanout.serve(f.LockGroup, self._serve_claim)
        fanout.serve(f.UnlockGroup, self._serve_release)
        fanout.serve(f.ResetCursors, self._serve_move)
        fanout.serve(f.EndGroup, self._serve_end)

    @override
    async def summaries(self, topic: str) -> list[GroupSummary]:
        """What nobody answers for is counted as unknown."""
        await self._broker.lookup(lambda: self._broker.topic(topic))
        parts = _answered(await self._fanout.request_all(f.ListGroupParts(topic), f.GroupParts))
        info = self._broker.topic(topic)
        groups = self._broker.groups(topic)
        return merge.summaries(groups, info.partitions, parts.values())

    @override
    async def describe(self, topic: str, name: str) -> GroupInfo:
        """What nobody answers for is listed as unknown."""
        info = await self._known(topic, name)
        question = m.DescribeGroup(f.NO_REQUEST, topic, name)
        parts = _answered(await self._fanout.request_all(question, m.GroupReply))
        partitions = self._broker.topic(topic).partitions
        groups = {node: reply.group for node, reply in parts.items()}
        return merge.group(info, partitions, groups)

    @override
    async def reset(
        self, topic: str, name: str, to: str | int, *, dry_run: bool, force: bool
    ) -> Sequence[GroupMove]:
        await self._known(topic, name)
        if dry_run:
            return await self._move(topic, name, to, None)
        return await self._broker.run_shielded(partial(self._reset, topic, name, to, force=force))

    @override
    async def delete(self, topic: str, name: str) -> None:
        await self._known(topic, name)
        await self._broker.run_shielded(partial(self._delete, topic, name))

    @override
    async def delete_topic(self, topic: str) -> None:
        """A node that does not answer has no consumers to be asked."""
        # While others are asked it may be deleted by way of another node, and made anew.
        info = await self._broker.lookup(lambda: self._broker.topic(topic))
        parts = _answered(await self._fanout.request_all(f.ListGroupParts(topic), f.GroupParts))
        refuse_consumers(topic, merge.consumed(parts.values()))
        await self._broker.delete_topic(info)
        self._consumers.forget(topic)

    async def _reset(self, topic: str, name: str, to: str | int, *, force: bool) -> list[GroupMove]:
        async with self._claimed(topic, name, OR_FORCE, force=force) as claim:
            moves = await self._move(topic, name, to, claim)
        logger.info("group %s of topic %s begins again at %s", name, topic, to)
        return moves

    async def _delete(self, topic: str, name: str) -> None:
        async with self._claimed(topic, name, "", force=False) as claim:
            await self._in_all(
                topic,
                lambda left: f.EndGroup(topic, name, claim.token, left),
                f.GroupEnded,
                lambda reply: reply.partitions,
                claim=claim,
            )
            # The metadata may take their time, too.
            await self._claim(claim, "")
            await self._broker.delete_group(topic, name)
        logger.info("group %s of topic %s was deleted", name, topic)

    async def _move(
        self, topic: str, name: str, to: str | int, claim: f.LockGroup | None
    ) -> list[GroupMove]:
        """What moves, or without a claim would move."""
        token, dry_run = ("none", True) if claim is None else (claim.token, False)
        replies = await self._in_all(
            topic,
            lambda left: f.ResetCursors(topic, name, token, left, to, dry_run),
            m.GroupMoved,
            lambda reply: [move.partition for move in reply.moves],
            claim=claim,
        )
        moves = {move.partition: move for reply in replies for move in reply.moves}
        return [move for _, move in sorted(moves.items())]

    @asynccontextmanager
    async def _claimed(
        self, topic: str, name: str, otherwise: str, *, force: bool
    ) -> AsyncIterator[f.LockGroup]:
        """While the block runs, nobody joins the group.

        Raises:
            Conflict: it has members, and not `force`.
            Overloaded: somebody else has claimed it, or a leader does not answer.
        """
        self._changes += 1
        token = f"{self._fanout.me}/{self._clock.now_ms()}/{self._changes}"
        claim = f.LockGroup(topic, name, token, _CLAIM_MS, force)
        asked = self._fanout.nodes()
        try:
            await self._claim(claim, otherwise)
            yield claim
        finally:
            # Also who was given up since: it may lead again before the claim ends by itself.
            nodes = sorted({*asked, *self._fanout.nodes()})
            release = f.UnlockGroup(topic, name, token)
            with trio.CancelScope(shield=True):
                await self._fanout.each(nodes, release, m.Done, within_ms=_RELEASE_MS)

    async def _claim(self, claim: f.LockGroup, otherwise: str) -> None:
        leaders = self._broker.topic(claim.topic).leaders
        members: set[str] = set()
        for node, answer in (await self._fanout.request_all(claim, f.GroupLocked)).items():
            if not isinstance(answer, ChronosError):
                members.update(answer.members)
            elif isinstance(answer, Overloaded) or node in leaders:
                raise answer
        if not claim.force:
            refuse_members(claim.group, len(members), otherwise)

    async def _in_all(
        self,
        topic: str,
        question: Callable[[list[int]], m.Message],
        answer: type[A],
        done: Callable[[A], Iterable[int]],
        *,
        claim: f.LockGroup | None,
    ) -> list[A]:
        """What the leaders answer, asked until each partition is done, by its leader of then.

        Raises:
            ChronosError: one that will not pass, or the last one when time is over.
        """
        replies: list[A] = []
        left = set(range(self._broker.topic(topic).partitions))
        trouble: ChronosError = Overloaded(f"topic {topic!r} has partitions without a leader now")
        deadline_s = trio.current_time() + _CHANGE_S
        while left:
            leaders = self._broker.topic(topic).leaders
            nodes = sorted({leaders[p] for p in left} - {NO_LEADER})
            for reply in (await self._fanout.each(nodes, question(sorted(left)), answer)).values():
                if not isinstance(reply, ChronosError):
                    left.difference_update(done(reply))
                    replies.append(reply)
                elif reply.retryable:
                    trouble = reply
                else:
                    raise reply
            if left and trio.current_time() >= deadline_s:
                raise trouble
            if left:
                await trio.sleep(_RETRY_S)
            if left and claim is not None:
                await self._fanout.request_all(claim, f.GroupLocked, within_ms=_RENEWAL_MS)
        return replies

    async def _known(self, topic: str, name: str) -> Known:
        """One group, also when this node has not heard of it yet; raises NotFound."""
        return await self._broker.lookup(lambda: self._broker.group(topic, name))

    async def _serve_parts(self, _peer: str, message: f.ListGroupParts) -> f.GroupParts:
        await trio.lowlevel.checkpoint()
        return self._here.parts(message.topic)

    async def _serve_describe(self, _peer: str, message: m.DescribeGroup) -> m.GroupReply:
        await trio.lowlevel.checkpoint()
        return m.GroupReply(f.NO_REQUEST, self._here.describe(message.topic, message.group))

    async def _serve_claim(self, peer: str, message: f.LockGroup) -> f.GroupLocked:
        key = (message.topic, message.group)
        async with self._consumers.exclusive(*key):  # after whoever joins now
            members = list(self._consumers.members(*key))
            if message.force or not members:
                stays = partial(self._fanout.has_node, peer)
                self._consumers.locks.put(key, message.token, message.for_ms / 1000, stays)
        return f.GroupLocked(members)

    async def _serve_release(self, _peer: str, message: f.UnlockGroup) -> m.Done:
        await trio.lowlevel.checkpoint()
        self._consumers.locks.release((message.topic, message.group), message.token)
        return m.Done(f.NO_REQUEST)

    async def _serve_move(self, _peer: str, message: f.ResetCursors) -> m.GroupMoved:
        key = (message.topic, message.group)
        if message.dry_run:
            moves = [move for _, move in self._here.moves(*key, message.to, message.partitions)]
            return m.GroupMoved(f.NO_REQUEST, moves)
        async with self._consumers.exclusive(*key):
            self._consumers.locks.check_held(key, message.token)
            moves = await self._here.reset(*key, message.to, message.partitions)
        return m.GroupMoved(f.NO_REQUEST, moves)

    async def _serve_end(self, _peer: str, message: f.EndGroup) -> f.GroupEnded:
        key = (message.topic, message.group)
        async with self._consumers.exclusive(*key):
            self._consumers.locks.check_held(key, message.token)
            return f.GroupEnded(await self._here.end(*key, message.partitions))


def _answered(answers: dict[str, A | ChronosError]) -> dict[str, A]:
    """What nodes answered; raises the error of one if all of them failed."""
    found = {node: a for node, a in answers.items() if not isinstance(a, ChronosError)}
    if not found:
        raise next(
            (a for a in answers.values() if isinstance(a, ChronosError)),
            Overloaded("no node can be asked now; try again"),
        )
    return found
