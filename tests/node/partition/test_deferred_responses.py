"""Publishes that wait for all replicas."""

from chronosdb.wire.errors import Timeout
from tests.node.replication.cluster import publish_to_all, world


async def test_a_stopping_leader_reports_a_timeout_for_a_committed_publish(autojump_clock):
    """Overloaded would claim that nothing was stored, and invite a second publish."""
    async with world(autojump_clock, "a", "b", "c") as w:
        _, outcomes = await publish_to_all(w)
        await w["a"].stop()
        assert [type(outcome) for outcome in outcomes] == [Timeout]
