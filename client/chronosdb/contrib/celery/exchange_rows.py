"""Outbox rows for tasks that go to an exchange, while no node can say which queues are bound to it.

The relay routes such a row later. The row's `Route` adds what only the sender knows: its bindings
that are not stored yet, and how it would choose and create the topic of each queue.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from chronosdb.client import Event, InvalidArgument
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.celery.bindings import Binding, Bindings
from chronosdb.contrib.celery.names import GROUP, Names
from chronosdb.contrib.celery.topics import RETENTION_MS
from chronosdb.contrib.outbox.creation import changed, creation_header
from chronosdb.contrib.queue_layout import Layout

_HEADER: Final = "chronosdb.outbox.route"


class Route(NamedTuple):
    """The sender's knowledge of how to route a task, which it passes to the relay."""

    prefix: str
    exchange: str
    routing_key: str
    #: The queues that the sender's own bindings lead to.
    queues: list[str]
    #: By queue: the task's band, and the queue's layout. The entry "" applies to all other queues.
    places: dict[str, tuple[int, Layout]]

    def header(self) -> dict[str, bytes]:
        """Return the event header that carries this route in an outbox row."""
        return {_HEADER: msgspec.msgpack.encode(self)}


_decode_route: Final = msgspec.msgpack.Decoder(Route).decode


def targets(bindings: Iterable[Binding], routing_key: str) -> list[str]:
    """Return the queues that a message is routed to. "" stands for the temporary ones."""
    return sorted({binding.queue for binding in bindings if binding.matches(routing_key)})


def unbound(exchange: str, routing_key: str) -> str:
    """Return the error message for a task that no binding matches."""
    return (
        f"no queue is bound to exchange {exchange!r} for routing key {routing_key!r}, so the message"
        " was not sent; add the queue to task_queues, or start its worker once"
    )


def routed(
    db: SyncClient, event: Event, known: dict[tuple[str, str], list[Binding]]
) -> Mapping[str, Event]:
    """Route an outbox row, and return a copy of its event for each topic that gets it.

    `known` caches the bindings during one batch.

    Raises:
        InvalidArgument: the row is malformed, or no queue is bound for it.
    """
    meta: dict[str, Any] = dict(event.meta)
    try:
        route = _decode_route(meta.pop(_HEADER))
        usual = route.places[""]
    except (msgspec.MsgspecError, KeyError, TypeError) as error:
        raise InvalidArgument(f"the row is malformed: its route is invalid: {error}") from None
    names = Names(route.prefix)
    if (names.bindings, route.exchange) not in known:
        known[names.bindings, route.exchange] = Bindings(db, names.bindings).of(route.exchange)
    queues = {*route.queues, *targets(known[names.bindings, route.exchange], route.routing_key)}
    if not queues:
        raise InvalidArgument(unbound(route.exchange, route.routing_key))
    copies = {}
    for queue in sorted(queues):
        band, layout = route.places.get(queue, usual)
        if queue:
            header = creation_header(GROUP, RETENTION_MS, layout)
            copies[names.queue(queue, band)] = changed(event, meta=meta | header)
        else:
            copies[names.broadcast(route.exchange)] = changed(event, meta=meta)
    return copies
