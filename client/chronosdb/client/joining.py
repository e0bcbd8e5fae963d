"""Joining a group in whatever mode it has, as workers and `consume(mode=None)` do."""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Final, TypeAlias

from chronosdb.client.consuming.subscription import Subscription
from chronosdb.wire.choices import Mode
from chronosdb.wire.errors import Conflict
from chronosdb.wire.messages import GroupInfo

log: Final = logging.getLogger(__name__)

_Consume: TypeAlias = Callable[..., AbstractAsyncContextManager[Subscription]]
_Describe: TypeAlias = Callable[[str, str], Awaitable[GroupInfo]]


@asynccontextmanager
async def join_group(
    consume: _Consume,
    describe: _Describe,
    topic: str,
    group: str,
    mode: Mode | None,
    *,
    if_new: Mode,
) -> AsyncIterator[Subscription]:
    """Enter `consume(mode=...)`. Without `mode`, use the group's own, or `if_new` for a new one."""
    async with AsyncExitStack() as stack:
        try:
            events = await stack.enter_async_context(consume(mode=if_new if mode is None else mode))
        except Conflict:
            if mode is not None:
                raise
            existing = (await describe(topic, group)).mode
            if existing == "kafka":
                message = (
                    f'group "{group}" has the mode kafka, for Kafka consumers: choose another group'
                )
                raise Conflict(message) from None
            events = await stack.enter_async_context(consume(mode=existing))
            if existing == "ordered":
                log.warning(
                    "group %s of topic %s is ordered, so each partition serves one member at a"
                    " time; to share all events, use a new group",
                    group,
                    topic,
                )
        yield events
