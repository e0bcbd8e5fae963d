"""Operations on fired events: their outcomes, their retries, and their withdrawal."""

from __future__ import annotations

from typing import cast

from chronosdb.node.api import events
from chronosdb.node.api.access import Action
from chronosdb.node.api.backend import Backend
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import on_topic
from chronosdb.node.broker.router import SCAN
from chronosdb.node.partition.partition import Partition
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.wire import messages as m
from chronosdb.wire.messages.stories import WithdrawPlace
from chronosdb.wire.routing import Outcome


class StoryOperations(BaseSession):
    """The `Session` methods that explain, hasten and withdraw fired events."""

    @operation(Action.READ, on_topic, m.GetStory)
    async def get_story(
        self, topic: str, partition: int, message_id: bytes, *, partitions: int = 0
    ) -> m.StoryReply:
        """Look up an event by message id, with its outcome in each group."""
        request = m.GetStory(NO_REQUEST, topic, partition, message_id, partitions)
        return await self._on_leader(request)

    @operation(Action.READ, on_topic, m.ListGroupEvents)
    async def list_group_events(
        self,
        topic: str,
        partition: int,
        group: str,
        *,
        state: str | None,
        position: int,
        limit: int,
    ) -> m.GroupEventsPage:
        """Return a page of a group's "running" or "retrying" events, or of both."""
        request = m.ListGroupEvents(NO_REQUEST, topic, partition, group, state, position, limit)
        return await self._on_leader(request)

    @operation(Action.CHANGE, on_topic, m.RetryNow, audited=True)
    async def retry_now(
        self, topic: str, partition: int, group: str, *, ids: list[bytes] | None, position: int = 0
    ) -> m.RetriedNow:
        """Make a group's waiting retries due: those of `ids`, or a page of all."""
        return await self._on_leader(m.RetryNow(NO_REQUEST, topic, partition, group, ids, position))

    @operation(Action.CHANGE, on_topic, m.Withdraw)
    async def withdraw(
        self,
        topic: str,
        partition: int,
        message_id: bytes,
        *,
        partitions: int = 0,
        key: bytes | None = None,
    ) -> Outcome:
        """Cancel an event, or withdraw it from the groups that have not started it."""
        self._require(m.Withdraw)
        request = m.Withdraw(NO_REQUEST, topic, partition, message_id, partitions, key)
        return cast("Outcome", (await self._on_leader(request)).outcome)

    @operation(Action.CHANGE, on_topic, m.WithdrawRetries)
    async def withdraw_retries(
        self,
        topic: str,
        partition: int,
        message_id: bytes,
        *,
        partitions: int = 0,
        key: bytes | None = None,
    ) -> Outcome:
        """Do what `withdraw` does, and also stop the event's waiting retries."""
        self._require(m.WithdrawRetries)
        request = m.WithdrawRetries(NO_REQUEST, topic, partition, message_id, partitions, key)
        return cast("Outcome", (await self._on_leader(request)).outcome)

    @operation(Action.CHANGE, on_topic, m.WithdrawWhere, audited=True)
    async def withdraw_where(
        self,
        topic: str,
        partition: int,
        *,
        start_ms: int,
        end_ms: int,
        key: bytes | None = None,
        after: WithdrawPlace | None = None,
        limit: int,
        dry_run: bool = False,
        cancel_id: str | None = None,
    ) -> m.WithdrawnWhere:
        """Cancel or withdraw up to `limit` events due in [start_ms, end_ms)."""
        self._require(m.WithdrawWhere)
        request = m.WithdrawWhere(
            NO_REQUEST, topic, partition, start_ms, end_ms, key, after, limit, dry_run, cancel_id
        )
        return await self._on_leader(request)

    @operation(Action.CHANGE, on_topic, m.WithdrawRetriesWhere, audited=True)
    async def withdraw_retries_where(
        self,
        topic: str,
        partition: int,
        *,
        start_ms: int,
        end_ms: int,
        key: bytes | None = None,
        after: WithdrawPlace | None = None,
        limit: int,
        dry_run: bool = False,
        cancel_id: str | None = None,
    ) -> m.WithdrawnWhere:
        """Do what `withdraw_where` does, and also stop the waiting retries of those events."""
        self._require(m.WithdrawRetriesWhere)
        request = m.WithdrawRetriesWhere(
            NO_REQUEST, topic, partition, start_ms, end_ms, key, after, limit, dry_run, cancel_id
        )
        return await self._on_leader(request)


def serve(backend: Backend) -> None:
    """Register the handler that looks up stories on a partition's leader."""

    async def tell(leader: Partition, request: m.GetStory) -> m.StoryReply:
        found = await leader.read(leader.find, request.message_id)
        if found is None:
            return m.StoryReply(NO_REQUEST, events.NO_EVENT)
        event = events.encode_event(leader, found, await leader.events.one(found.offset))
        return await backend.stories.tell(leader, found, event)

    backend.broker.router.serve(m.GetStory, tell, SCAN)
