"""A standalone node opens a wide topic's partitions when it is created."""

import pytest

from tests.support.in_process import DATA_DIR, broker


@pytest.mark.parametrize(("partitions", "opened"), [(15, 0), (16, 16)])
async def test_only_a_wide_topic_is_opened_at_its_creation(clock, partitions, opened):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t", partitions=partitions)
        assert len(node.disk.listdir(f"{DATA_DIR}/partitions")) == opened
