"""Publishes that wait for all replicas."""

from __future__ import annotations

from typing import cast

import trio
import trio.testing
from trio.testing import MockClock

from chronosdb.node.partition.writing.acks import Replication
from chronosdb.node.partition.writing.deferred_responses import DeferredResponses
from chronosdb.node.partition.writing.staging import Proposal
from chronosdb.wire.errors import Timeout
from tests.node.replication.cluster import publish_to_all, world


class Replicas:
    """They have everything as soon as they are told so."""

    def __init__(self) -> None:
        self.level = trio.Event()

    async def fully_replicated(self, _lsn: int) -> None:
        """Wait for that."""
        await self.level.wait()


async def test_taken_at_the_moment_they_could_be_answered() -> None:
    """A leader that is deposed just when all replicas have an event answers it once, and lives on."""
    replicas = Replicas()
    late = DeferredResponses(cast("Replication", replicas))
    proposal = cast("Proposal", object())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(late.run)
        late.add(1, proposal)
        await trio.testing.wait_all_tasks_blocked()
        replicas.level.set()
        assert late.take_all() == [proposal]
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()


async def test_a_leader_that_stops_does_not_deny_what_is_committed(
    autojump_clock: MockClock,
) -> None:
    """Overloaded would say that nothing was stored, and who published anew would have it twice."""
    async with world(autojump_clock, "a", "b", "c") as w:
        _, outcomes = await publish_to_all(w)
        await w["a"].stop()
        assert [type(outcome) for outcome in outcomes] == [Timeout]
