"""The operation that publishes an event on the conditions of a guard."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from chronosdb.node.api import events
from chronosdb.node.api.access import Action, Permission
from chronosdb.node.api.base_session import BaseSession, Done, Work
from chronosdb.node.api.operation import client_error, operation
from chronosdb.node.api.resources import on_its_topic, on_topic
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.partition.writing.guarded import guard_failed
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.node.runtime.disk.loop_reads import ReadNeeded, try_read
from chronosdb.wal import WalError
from chronosdb.wire import EventBatch, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, InvalidArgument, NotFound, NotLeader, Overloaded
from chronosdb.wire.meta import decode_meta

_CONCURRENT_LOOKUPS: Final = 16


def _also(session: object, request: m.ReuseIds, **_: object) -> tuple[Permission, ...]:
    """Return the permissions to replace an event, and to learn what the guard reveals."""
    assert request.guard is not None
    topics = dict.fromkeys([request.topic, *(topic for topic, _ in request.guard.absent)])
    reads = (Permission(Action.READ, on_topic(session, topic)) for topic in topics)
    return Permission(Action.CHANGE, on_topic(session, request.topic)), *reads


class GuardedOperations(BaseSession):
    """The `Session` method that serves a `ReuseIds` with a guard."""

    @operation(Action.PUBLISH, on_its_topic, m.ReuseIds, _also)
    def submit_guarded(self, request: m.ReuseIds, *, done: Done[m.Published]) -> Work | None:
        """Queue a guarded replacement for a partition that this node leads; see `submit_publish`."""
        request.check()
        guard = request.guard
        assert guard is not None
        batch = EventBatch(request.batch)
        if batch.count != 1:
            raise InvalidArgument(f"a guarded replacement has one event, not {batch.count}")
        batch.check_limits()
        self.policy.charge(1)
        headers = None if guard.headers is None else decode_meta(guard.headers)
        target = request.topic, request.partition, request.partitions

        def submit(leader: Partition) -> None:
            outcome = partial(events.report_placement, done)
            leader.publish_guarded(batch, outcome, request.acks, request.token, headers)

        unchecked = self._check_at_once(guard.absent, batch.key(0))
        if not unchecked and not self._broker.unopened(request.topic, request.partition):
            submit(self._broker.partition(*target))
            return None

        async def check_and_submit() -> None:
            try:
                await run_each(unchecked, self._check, _CONCURRENT_LOOKUPS)
                submit(await self._partition(*target))
            except (ChronosError, WalError) as error:
                done(client_error(error))

        return check_and_submit

    def _check_at_once(self, absent: Sequence[tuple[str, bytes]], key: bytes | None) -> list[m.Get]:
        """Raise Conflict if one of some ids is pending. Return the look-ups that have to wait."""
        unchecked = []
        for topic, message_id in absent:
            try:
                index = partition_for(key, message_id, self._broker.topic(topic).partitions)
            except NotFound:
                continue
            try:
                found = try_read(self._broker.partition(topic, index).find, message_id)
            except NotLeader, Overloaded, ReadNeeded:
                unchecked.append(m.Get(NO_REQUEST, topic, index, message_id))
                continue
            if found is not None and found.state is EventState.PENDING:
                raise guard_failed(topic, message_id)
        return unchecked

    async def _check(self, request: m.Get) -> None:
        with suppress(NotFound):
            if (await self._router.call(request)).state == "pending":
                raise guard_failed(request.topic, request.message_id)
