"""The cluster secret changes by rolling restarts, and no node is cut off on the way."""

import pytest
import trio

from chronosdb.node.configuration.config import Config, ConfigError
from chronosdb.node.datadir.bootstrap import read_previous_secret
from chronosdb.node.runtime.environment import Environment
from tests.support.in_cluster import cluster

NAMES = ("n1", "n2", "n3")
BOTH = {"cluster_secret_file": "/new", "previous_cluster_secret_file": "/secret"}
ONLY_NEW = {"cluster_secret_file": "/new", "previous_cluster_secret_file": ""}


async def restart(node, settings):
    await node.stop()
    node.disk.write_file_atomic("/new", b"the new secret of the cluster")
    node.settings.update(settings)
    node.launch()
    await trio.sleep(10)


def connected(node):
    """Return the peers that a node has dialled successfully."""
    return [name for name in NAMES if node.mode._cluster.peers.is_up(name)]


@pytest.mark.long
async def test_all_nodes_reach_each_other_after_every_step(clock):
    async with cluster(clock) as nodes:
        for settings in (BOTH, ONLY_NEW):
            for node in nodes.nodes.values():
                await restart(node, settings)
                for other in nodes.nodes.values():
                    assert {other.name, *connected(other)} == set(NAMES)


@pytest.mark.long
async def test_the_old_secret_admits_no_node_after_the_change(clock):
    async with cluster(clock) as nodes:
        for settings in (BOTH, ONLY_NEW):
            for node in nodes.nodes.values():
                await restart(node, settings)
        await restart(nodes.nodes["n3"], {"cluster_secret_file": "/secret"})
        assert connected(nodes.nodes["n1"]) == ["n2"]
        assert connected(nodes.nodes["n3"]) == []
        await restart(nodes.nodes["n3"], ONLY_NEW)


@pytest.mark.parametrize(
    ("content", "says"),
    [(None, "cannot read previous_cluster_secret_file"), (b" ", "is empty"), (b"x", "16 bytes")],
)
def test_an_unusable_previous_secret_is_refused(tmp_path, content, says):
    path = tmp_path / "old"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(ConfigError, match=says):
        read_previous_secret(Environment(), Config(previous_cluster_secret_file=str(path)))
