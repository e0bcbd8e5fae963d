"""Topic creation on a standalone node."""

import pytest

from chronosdb.wire.errors import InvalidArgument


async def test_a_standalone_node_accepts_only_one_replica(client) -> None:
    with pytest.raises(InvalidArgument, match="replication"):
        await client.create_topic("other", 1, replication=3)
    assert await client.create_topic("other", 1, replication=1)
