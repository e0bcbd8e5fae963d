"""Per-event outcomes of a batch, so that one rejected event does not fail the others."""

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeAlias

from chronosdb.client.publishing.partial_failure import OUTCOME_KEYS
from chronosdb.client.results import PublishResult
from chronosdb.client.runtime.errors import to_error, to_failed
from chronosdb.common.refusals import refused_ids
from chronosdb.wire import Event
from chronosdb.wire.errors import ChronosError, NotFound

#: Stores events, all of which have ids; see `Client.publish_many`.
PublishMany: TypeAlias = Callable[[Sequence[Event]], Awaitable[list[PublishResult]]]
Outcome: TypeAlias = PublishResult | ChronosError
#: Does as `publish_each`.
PublishEach: TypeAlias = Callable[[PublishMany, Sequence[Event]], Awaitable[list[Outcome]]]


async def publish_each(
    publish: PublishMany,
    events: Sequence[Event],
    first: Awaitable[list[PublishResult]] | None = None,
) -> list[Outcome]:
    """Publish events as one batch, and return a result or an exception for each event.

    A node rejects a whole batch if one event is invalid. The batch is then split and published
    again until only the invalid events fail. Message ids prevent duplicates.

    If the caller has already sent the batch, it passes the pending result as `first`.
    """
    try:
        return [*await (first or publish(events))]
    except ChronosError as error:
        # These indices refer to the batch, and mean nothing to the sender of one event.
        for key in OUTCOME_KEYS:
            error.details.pop(key, None)
        # Retryable errors and a missing or recreated topic affect all events alike.
        if error.retryable or isinstance(error, NotFound) or len(events) == 1:
            return [to_error(to_failed(error)) for _ in events]
        refused = refused_ids(error, (event.message_id for event in events))
    rest = [event for event in events if event.message_id not in refused]
    middle = len(rest) // 2
    outcomes: list[Outcome] = []
    for half in filter(None, (rest[:middle], rest[middle:])):
        outcomes += await publish_each(publish, half)
    others = iter(outcomes)
    return [refused.get(event.message_id) or next(others) for event in events]
