"""A node that is cut off from its peers sends Kafka clients to the others (I31)."""

import pytest
import trio

from tests.support.kafka import RawKafka


@pytest.mark.long
@pytest.mark.parametrize("is_controller", [True, False])
async def test_a_node_that_is_cut_off_closes_its_connections(nodes, is_controller):
    controller = await nodes.raft_leader()
    node = next(one for one in nodes.running if (one is controller) == is_controller)
    nodes.cut_off(node.name)
    await trio.sleep(8)
    raws = {one: await RawKafka.connect(one) for one in nodes.running}
    with pytest.raises(EOFError):
        await raws.pop(node).fetch()
    for raw in raws.values():
        await raw.fetch()
