"""Single publishes that the calling thread sends itself, on a connection that the loop has lent.

A publish that finds no loan, or finds it in use, runs on the event loop, which batches the
publishes of many threads. Afterwards the loop lends the connection out, if nothing else is using
it. See `network.loan`.
"""

from functools import partial

from chronosdb.client.client import Client
from chronosdb.client.network.connection import Connection
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.network.loan import Loan
from chronosdb.client.publishing.auto_batching import row_of
from chronosdb.client.publishing.publisher import (
    Destination,
    FirstAttempt,
    ReusingCall,
    partition_of,
    replace_token,
    results,
)
from chronosdb.client.results import PublishResult
from chronosdb.client.runtime.threads import has_greenlets
from chronosdb.client.sync.bridge import Bridge
from chronosdb.wire import Event
from chronosdb.wire import messages as m
from chronosdb.wire.single import encode_single


class DirectPublisher:
    """The single publishes of a blocking client in one process."""

    def __init__(self, bridge: Bridge, client: Client) -> None:
        self._bridge = bridge
        self._publish = client._publish_event  # noqa: SLF001 - not part of the public API
        self._publish_many = client._publish_many  # noqa: SLF001 - likewise
        self._cluster = client._cluster  # noqa: SLF001 - likewise
        #: The latest loan of each node, by its address in the leader cache. It may have ended.
        self._loans: dict[str, tuple[Connection, Loan]] = {}

    def publish(
        self, topic: str, event: Event, acks: int | None, reusing: ReusingCall | None
    ) -> PublishResult:
        """Publish an event that has an id; see `Client.publish`."""
        assert event.message_id is not None
        first = None
        if leaders := self._cluster.leaders.peek(topic):
            number = partition_of(event, len(leaders))
            connection, loan = self._loans.get(leaders[number], (None, None))
            if connection and loan and not loan.is_ending and self._bridge.can_wait:
                batch = memoryview(encode_single(row_of(event)))
                target = loan.reply.request, topic, number, batch
                if reusing is None:
                    outcome = loan.call(m.Publish(*target, acks, len(leaders)))
                else:
                    token = replace_token(reusing.id, 0, [event.message_id.encode()])
                    outcome = loan.call(reusing.request()(*target, token, acks, len(leaders)))
                if isinstance(outcome, m.Published):
                    return results([event.message_id], number, outcome)[0]
                if outcome is not None:
                    to = Destination(Partition(topic, number), len(leaders), acks)
                    first = FirstAttempt(to, (connection, outcome))
        return self._bridge.call(partial(self._on_loop, topic, event, acks, first, reusing))

    async def _on_loop(
        self,
        topic: str,
        event: Event,
        acks: int | None,
        first: FirstAttempt | None,
        reusing: ReusingCall | None,
    ) -> PublishResult:
        """Publish on the event loop, or finish the attempt `first`.

        Then lend the connection out.
        """
        if reusing is None:
            result = await self._publish(topic, event, acks, first)
        else:  # A retry has the first attempt's token, so the node replaces only once.
            [result] = await self._publish_many(
                topic, [event], acks=acks, reusing=reusing, first=first
            )
        # A greenlet that blocked in a socket call would stop all others.
        if not has_greenlets():
            connection = self._cluster.open(Partition(topic, result.partition))
            if connection is not None and (loan := connection.lend()) is not None:
                self._loans[connection.welcome.address] = connection, loan
        return result
