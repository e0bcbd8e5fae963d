"""The context of one API request, and helpers for running operations on many partitions."""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import trio

from chronosdb.common.bulk import FEW_PARTITIONS, may_hold
from chronosdb.common.id_walk import IdWalk
from chronosdb.node.api.access import Action, Kind, Permission, Resource
from chronosdb.node.api.service import Service, Session
from chronosdb.node.runtime.clocks.backoff import Backoff
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.life_cycle import FAILOVER_WAIT_S
from chronosdb.node.runtime.resources.gc_tuning import drop_frames
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, NotFound, Overloaded
from chronosdb.wire.event import check_message_id

#: After this time, listings and bulk changes return a partial result.
_WORK_S: Final = FAILOVER_WAIT_S
_CONCURRENT_PARTITIONS: Final = 16
_WAITERS_MAX: Final = 10_000


class Waiters:
    """The requests that wait for a job's end. They have a limit apart from that of other requests."""

    count = 0


class Call:
    """One authenticated request."""

    def __init__(
        self, name: str, session: Session, env: Environment, service: Service, waiters: Waiters
    ) -> None:
        self._waiters = waiters
        self.session = session
        self.login_required = service.requires_login
        self._service = service
        self.now_ms = env.clock.cluster_ms
        self.random = env.random
        #: The header `chronos-warning` of a successful response, unless it is empty.
        self.warning = ""
        self._name = name
        self._checked: tuple[Action, str, str] | None = None
        #: The topic whose `partitions` were last asked for, and their count.
        self._topic = ""
        self.partition_count = 0
        self._life = env.life
        self._finish_at_s = trio.current_time() + _WORK_S

    @property
    def is_stopping(self) -> bool:
        """Whether the node is stopping, and so ends its long polls."""
        return self._life.is_stopping

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count this request as a waiter, or raise Overloaded. Its time for work then begins anew."""
        waiters = self._waiters
        if waiters.count >= _WAITERS_MAX:
            raise Overloaded(f"{_WAITERS_MAX} HTTP requests already wait for jobs; try again")
        waiters.count += 1
        try:
            yield
        finally:
            waiters.count -= 1
            self._finish_at_s = trio.current_time() + _WORK_S

    @property
    def has_time(self) -> bool:
        """Whether a listing or bulk change may go on. If not, it returns a partial result."""
        return self._may_retry and not self._life.is_closing

    @property
    def _may_retry(self) -> bool:
        return trio.current_time() < self._finish_at_s

    def require(self, action: Action, topic: str, group: str = "") -> None:
        """Check a permission before any work, so that an error names the grant that is needed."""
        if (action, topic, group) != self._checked:
            need = Permission(action, Resource(Kind.GROUP if group else Kind.TOPIC, topic, group))
            self.session.policy.authorize(self.session.principal, self._name, (need,))
            self._checked = action, topic, group

    async def partitions(self, action: Action, topic: str) -> range:
        """Return the partition numbers of a topic on which the caller is about to act."""
        self.require(action, topic)
        self._topic = topic
        self.partition_count = 0
        await self._count()
        return range(self.partition_count)

    async def holding(self, key: bytes | None, partitions: Sequence[int]) -> Sequence[int]:
        """Return those of the topic's `partitions` that may have a key, and always its home."""
        count = self.partition_count
        if not key or not FEW_PARTITIONS < len(partitions) == count:
            return partitions
        absent = await self.retry(self.session.locate_key, self._topic, key, count)
        return may_hold(key, range(count), absent)

    async def was_split(self) -> bool:
        """Update `partition_count`, and tell whether a split has changed it."""
        before = self.partition_count
        if before:
            await self._count()
        return self.partition_count > before

    async def _count(self) -> None:
        self.partition_count = await self.retry(self.session.count_partitions, self._topic)

    async def routed[T](
        self, action: Action, topic: str, work: Callable[[range], Awaitable[T]]
    ) -> T:
        """Call `work` with a topic's partitions, and again if a leader knows of another count."""
        backoff = None
        while True:
            try:
                return await work(await self.partitions(action, topic))
            except NotFound as error:
                if "partitions" not in error.details:
                    raise
                if not self._may_retry:
                    raise Overloaded(
                        f"the partition count of topic {topic!r} has just changed; try again"
                    ) from None
            backoff = await _pause(backoff)

    async def on_leaders(self, requests: Sequence[m.PartitionRequest[Any]]) -> list[Any]:
        """Run idempotent requests on their partitions' leaders, and return the responses in order."""
        return await each(
            range(len(requests)), lambda i: self.retry(self.session.on_leader, requests[i])
        )

    async def walk_id[T](
        self,
        action: Action,
        topic: str,
        named: tuple[str, bytes | None],
        run: Callable[[IdWalk], Awaitable[T]],
    ) -> T:
        """Call `run` with the walk for an id and a key; see `routed`."""
        raw_id = check_message_id(named[0])
        read = Permission(Action.READ, Resource(Kind.TOPIC, topic))
        may_read = action is Action.READ or self.session.policy.allows(self.session.principal, read)
        walk = partial(IdWalk, self.on_leaders, topic, raw_id, named[1], may_read=may_read)
        return await self.routed(action, topic, lambda partitions: run(walk(len(partitions))))

    async def retry[**P, T](
        self, operation: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run an idempotent operation, and repeat it after temporary errors such as a failover."""
        backoff = None
        while True:
            try:
                return await operation(*args, **kwargs)
            except ChronosError as error:
                if not (error.retryable and self._may_retry):
                    raise
                drop_frames(error)
            backoff = await _pause(backoff)


async def _pause(backoff: Backoff | None) -> Backoff:
    """Wait before another try. Most requests need none, and so no `Backoff`."""
    backoff = backoff or Backoff(0.02, 0.5)
    await trio.sleep(backoff.next_s())
    return backoff


async def each[T](partitions: Iterable[int], run: Callable[[int], Awaitable[T]]) -> list[T]:
    """Run a function on partitions, and return the results in partition order; see `run_each`."""
    ordered = sorted(partitions)
    if len(ordered) == 1:
        return [await run(ordered[0])]
    results: dict[int, T] = {}

    async def collect(partition: int) -> None:
        results[partition] = await run(partition)

    await run_each(ordered, collect, _CONCURRENT_PARTITIONS)
    return [results[partition] for partition in sorted(results)]
