"""Translates requests for a node of the previous release."""

from chronosdb.wire import messages as m


def former_request(request: m.Message) -> m.Message | None:
    """Return what the previous release has in place of a request, or None if it has nothing."""
    match request:
        case m.PublishJob():
            where = request.request, request.topic, request.partition
            return m.Publish(*where, request.batch, request.acks, request.partitions)
    return None
