"""A client that checks every response and delivery against the guarantees.

It uses one partition and one group. Each assertion names the guarantee that it checks. A node crash
is not a failure: an unanswered request may or may not have taken effect, and is retried later.
"""

from array import array
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import final

import trio

from chronosdb.wire import Row
from chronosdb.wire.errors import LeaseLost, Timeout
from tests.support.in_process import Broker
from tests.support.partition_log import read_log
from tests.support.raw_client import Delivery, RawClient

GROUP = "witness"


def node_may_die() -> suppress:
    """Suppress the errors of a crashing node, after which a request's outcome is unknown."""
    return suppress(trio.EndOfChannel, trio.BrokenResourceError, ConnectionRefusedError, Timeout)


@final
@dataclass(slots=True)
class CheckingClient:
    """A publisher and consumer that records its history and asserts the guarantees."""

    node: Broker
    #: Every event that was ever sent, by id.
    sent: dict[str, Row] = field(default_factory=dict)
    #: Ids whose publish was acked, and their offsets.
    acked: dict[str, int] = field(default_factory=dict)
    #: The offset of each position that was ever delivered.
    positions: dict[int, int] = field(default_factory=dict)
    #: Positions whose ack was confirmed; those whose ack was sent.
    settled: set[int] = field(default_factory=set)
    asked: set[int] = field(default_factory=set)
    #: The last position delivered for the first time on this connection.
    last_first: int = -1
    client: RawClient | None = None

    async def connect(self) -> None:
        """Connect or reconnect, and join the group."""
        if self.client is not None:
            await self.client.close()
            self.client = None
        with node_may_die():
            client = await self.node.connect()
            await client.create_topic()
            await client.subscribe(GROUP)
            self.client = client
            self.last_first = -1

    async def publish(self, *rows: Row) -> None:
        """Publish events, checking that a previously acked id keeps its offset (I5)."""
        if self.client is None:
            return
        self.sent.update({row.message_id.decode(): row for row in rows})
        with node_may_die():
            reply = await self.client.publish(*rows)
            offsets = list(array("q", reply.offsets)) or [
                reply.first_offset + i for i in range(len(rows))
            ]
            for i, (row, offset) in enumerate(zip(rows, offsets, strict=True)):
                name = row.message_id.decode()
                known = self.acked.setdefault(name, offset)
                assert known == offset, f"I5: {name} is at {known} and at {offset}"
                if reply.duplicates and not reply.duplicates[i]:
                    assert offset == max(self.acked.values()), f"I5: {name} was stored again"

    async def receive(self, ms: float) -> list[Delivery]:
        """Check and return the events delivered within `ms`."""
        if self.client is None:
            return []
        got: list[Delivery] = []
        with node_may_die():
            got = await self.client.drain(ms)
        for delivery in got:
            self._check(delivery)
        return got

    async def ack(self, deliveries: Sequence[Delivery]) -> None:
        """Ack the deliveries. Events that arrive meanwhile are checked and left unacked."""
        if self.client is None or not deliveries:
            return
        self.asked |= {d.position for d in deliveries}
        with node_may_die():
            await self.client.ack(*deliveries)
            # Deliveries that preceded the response were sent before the ack was committed.
            for delivery in self.client.arrived():
                self._check(delivery)
            self.settled |= {d.position for d in deliveries}

    async def nack(self, delivery: Delivery, delay_ms: int) -> None:
        if self.client is not None:
            with node_may_die(), suppress(LeaseLost):
                await self.client.nack(delivery, delay_ms=delay_ms)

    async def finish(self, until_ms: int) -> None:
        """Advance to the last due time, `until_ms`, then check deliveries and log (I1, I4)."""
        if self.node.now_ms < until_ms:
            await self.node.advance(until_ms - self.node.now_ms)
            await self.connect()
        if self.sent:
            await self.publish(*self.sent.values())
        while got := await self.receive(200_000):
            await self.ack(got)
        assert (
            set(self.acked.values()) == set(self.positions.values()) == set(range(len(self.sent)))
        )
        self.check_log()

    def check_log(self) -> None:
        """Check that the log has each acked event at its offset, and none fired twice or early."""
        summary = read_log(self.node.disk)
        for name, offset in self.acked.items():
            assert summary.ids[offset] == name, f"I1: {name} is not at {offset}"
        assert len(set(summary.ids)) == len(summary.ids), "I5: an id is stored twice"
        offsets = [offset for offset, _, _ in summary.fired]
        assert len(set(offsets)) == len(offsets), "an event has fired twice"
        assert all(due_ms <= fired_ms for _, due_ms, fired_ms in summary.fired), "I3: fired early"
        for position, offset in self.positions.items():
            assert offsets[position] == offset, f"I6: position {position} has changed"

    def _check(self, d: Delivery) -> None:
        row = self.sent.get(d.message_id)
        assert row is not None, f"I2: {d.message_id} was never published"
        assert d.payload == row.payload, "I2"
        assert (d.key or b"") == row.key, "I2"
        assert d.raw_meta == row.meta, "I2"
        assert d.sent_ms >= d.schedule_ts, f"I3: {d.message_id} is early"
        assert self.acked.get(d.message_id, d.offset) == d.offset, f"I1: {d.message_id} has moved"
        assert d.position not in self.settled, f"I8: {d.message_id} was acked before"
        if d.attempt == 1:
            assert d.position > self.last_first, f"I6: {d.position} comes after {self.last_first}"
            self.last_first = d.position
        assert self.positions.setdefault(d.position, d.offset) == d.offset, "I6"
