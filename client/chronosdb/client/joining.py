"""Joining a group in whatever mode it has, as workers and `chronos consume` do by default."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, Final

from chronosdb.client.client import Client
from chronosdb.client.consuming.subscription import Subscription
from chronosdb.wire.choices import Mode
from chronosdb.wire.errors import Conflict

log: Final = logging.getLogger(__name__)


@asynccontextmanager
async def join_group(
    db: Client, topic: str, group: str, mode: Mode | None, *, if_new: Mode, **options: Any
) -> AsyncIterator[Subscription]:
    """Consume as `Client.consume` does. Without `mode`, a new group gets the mode `if_new`."""
    consume = partial(db.consume, topic, group=group, **options)
    async with AsyncExitStack() as stack:
        try:
            events = await stack.enter_async_context(consume(mode=mode or if_new))
        except Conflict:
            if mode is not None:
                raise
            existing = (await db.group(topic, group)).mode
            if existing == "kafka":
                message = f'group "{group}" belongs to Kafka consumers: choose another group'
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
