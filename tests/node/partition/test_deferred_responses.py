"""Publishes that wait for all replicas."""

from __future__ import annotations

from typing import cast

import trio
import trio.testing

from chronosdb.node.partition.writing.acks import Replication
from chronosdb.node.partition.writing.deferred_responses import DeferredResponses
from chronosdb.node.partition.writing.staging import Proposal
from chronosdb.wire.errors import Timeout
from tests.node.replication.cluster import publish_to_all, world


class Replicas:
    """Followers that catch up when the test says so."""

    def __init__(self) -> None:
        self.caught_up = trio.Event()

    async def fully_replicated(self, _lsn: int) -> None:
        await self.caught_up.wait()


async def test_deposing_the_leader_as_replicas_catch_up_responds_only_once():
    replicas = Replicas()
    deferred = DeferredResponses(cast("Replication", replicas))
    proposal = cast("Proposal", object())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(deferred.run)
        deferred.add(1, proposal)
        await trio.testing.wait_all_tasks_blocked()
        replicas.caught_up.set()
        assert deferred.take_all() == [proposal]
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()


async def test_a_stopping_leader_reports_a_timeout_for_a_committed_publish(autojump_clock):
    """Overloaded would claim that nothing was stored, and invite a second publish."""
    async with world(autojump_clock, "a", "b", "c") as w:
        _, outcomes = await publish_to_all(w)
        await w["a"].stop()
        assert [type(outcome) for outcome in outcomes] == [Timeout]
