"""Topic creation on a standalone node."""

from __future__ import annotations

import pytest
from trio.testing import MockClock

from chronosdb.wire.errors import InvalidArgument
from tests.support.in_process import topic_broker


async def test_a_standalone_node_accepts_only_one_replica(clock: MockClock) -> None:
    async with topic_broker(clock) as (_, client):
        with pytest.raises(InvalidArgument, match="replication"):
            await client.create_topic("other", 1, replication=3)
        assert await client.create_topic("other", 1, replication=1)
