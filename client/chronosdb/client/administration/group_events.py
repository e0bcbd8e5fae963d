"""Listing a group's running, retrying and failed jobs."""

from collections.abc import Iterable

from chronosdb.client.results import GroupEvent, page_events
from chronosdb.wire import messages as m
from chronosdb.wire.checked_column import checked_column
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.messages.stories import MAX_GROUP_EVENTS
from chronosdb.wire.statuses import FAILURES
from chronosdb.wire.text import quoted


def listing_request(
    topic: str, group: str, state: str | None, status: str | Iterable[str] | None
) -> m.ListGroupEvents | m.ListJobs:
    """Return the request for the first page of partition 0, or raise InvalidArgument."""
    if state not in {None, "running", "retrying"}:
        advice = "; for failed jobs, pass status=" if state in FAILURES else ""
        raise InvalidArgument(f'state must be "running" or "retrying", not {quoted(state)}{advice}')
    if status is None:
        return m.ListGroupEvents(0, topic, 0, group, state, 0, MAX_GROUP_EVENTS)
    statuses = [status] if isinstance(status, str) else list(dict.fromkeys(status))
    if state is not None:
        raise InvalidArgument("give only one of state and status")
    if not statuses or not set(statuses) <= {"running", "retrying", *FAILURES}:
        raise InvalidArgument(
            f"status must be running, retrying, failed or lost, or several of them, not {status!r:.80}"
        )
    return m.ListJobs(0, topic, 0, group, statuses, 0, MAX_GROUP_EVENTS)


def group_events_of(partition: int, page: m.GroupEventsPage) -> list[GroupEvent]:
    """Decode the response to a `listing_request`."""
    events = page_events("fired", partition, page)
    positions = checked_column("positions", page.positions, len(events))
    return list(map(GroupEvent, events, positions, page.outcomes, strict=True))
