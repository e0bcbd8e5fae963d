"""A store that has required logins does not serve anonymous clients by mistake."""

import pytest
import trio

from chronosdb.node.configuration.settings import ConfigError
from chronosdb.raft import LOGINS_SETTING, PutClusterSettings
from chronosdb.raft.machine.features import FeatureLevel, required_level
from tests.support.in_cluster import unstarted_cluster
from tests.support.secured import require_login


async def restart_without_token(node, **settings):
    await trio.sleep(1)
    await node.stop()
    node.settings |= {"admin_token_file": "", **settings}
    await node.start()


def refusal():
    error = pytest.RaisesExc(ConfigError, match="has required logins")
    return pytest.RaisesGroup(error, flatten_subgroups=True, allow_unwrapped=True)


async def test_a_start_without_the_token_file_is_refused(node):
    with refusal():
        await restart_without_token(node)


async def test_logins_can_be_turned_off_on_purpose(node):
    await restart_without_token(node, allow_anonymous=True)
    async with node.library() as db:
        assert await db.topic("t")


@pytest.mark.long
@pytest.mark.usefixtures("autojump_clock")
async def test_a_node_learns_from_its_cluster_that_logins_are_required():
    async with unstarted_cluster() as nodes:
        secured, forgotten, _ = nodes.nodes.values()
        await nodes.start()
        await secured.stop()
        require_login(secured)
        await secured.start()
        with refusal():
            await restart_without_token(forgotten)


def test_the_mark_waits_for_the_nodes_of_the_last_release():
    assert required_level(PutClusterSettings({LOGINS_SETTING: 1})) == FeatureLevel.V10
