"""Compatibility with a metadata directory written by the single-node version 0.1."""

from pathlib import Path

from chronosdb.raft import BumpEpochs, CreateTopic, NodeState
from tests.raft.fake_storage import MemoryStorage, _Inode
from tests.raft.single import Single

DIRECTORY = Path(__file__).parent / "written_by_0_1"


def _opened() -> Single:
    storage = MemoryStorage()
    for name in ("ballot", "journal", "snapshot"):
        storage.files[f"d/{name}"] = _Inode((DIRECTORY / name).read_bytes())
    return Single(storage, client="new")


def test_snapshot_and_journal_are_loaded():
    view = _opened().replica.view
    assert set(view.topics) == {"orders", "late"}
    orders = view.topics["orders"]
    assert orders.leaders == ("n1",) * 3
    assert orders.epochs == (3,) * 3
    assert orders.settings == {"max_attempts": 4, "replication": 1}
    assert view.groups["orders", "billing"].settings == {"ack_timeout_ms": 500}
    assert view.schedules["daily"].generation == 9
    assert view.next_topic_id == 4
    node = view.nodes["n1"]
    assert node.address == "h:9001"
    assert node.incarnation == 2
    assert node.state == NodeState.ALIVE


def test_each_leader_becomes_the_only_replica():
    for topic in _opened().replica.view.topics.values():
        assert topic.replicas == topic.isrs == tuple((leader,) for leader in topic.leaders)


def test_new_commands_are_applied():
    single = _opened()
    assert single.replica.voters == ("n1",)
    assert single.do(CreateTopic("new", 2)).created
    assert single.do(BumpEpochs("n1")).ok
    assert single.replica.view.topics["new"].epochs == (2, 2)
    assert single.replica.view.topics["orders"].epochs == (4, 4, 4)


def test_cached_results_survive_the_upgrade():
    single = _opened()
    single.client = "old"
    single.seq = 1
    assert single.do(CreateTopic("orders", 3)).created
