"""`chronos cluster` against a recording stub client, and the files that `cluster init` writes."""

import json
import stat
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from chronosdb.client import NodeStats
from chronosdb.client.cli import cluster as commands
from chronosdb.client.cli.cluster_files import Plan, PlannedNode, node_file, parse_nodes
from chronosdb.client.cli.exits import Exit
from chronosdb.node.configuration.config import Config, load_config
from chronosdb.wire.messages import ClusterState, CopyState, NodeState, PartitionState
from chronosdb.wire.problems import ProblemKind
from tests.client.cli.stub_client import StubClient

CONFIGS = Path(__file__).parents[3] / "configs" / "cluster"
THREE = "n1=10.0.0.1:9001,n2=10.0.0.2:9001,n3=10.0.0.3:9001"


def node(name: str, **facts: Any) -> NodeState:
    """Build a healthy node's state, with overrides."""
    usual: dict[str, Any] = {
        "address": f"{name}:9000",
        "peer_address": f"{name}:9001",
        "rack": "",
        "state": "alive",
        "votes": True,
        "reached": True,
        "silent_ms": 120,
        "ahead_ms": 3,
        "version": "0.1",
        "led": 2,
        "copies": 6,
        "busy": 0.42 if facts.get("reached", True) else None,
    }
    return NodeState(name, **usual | facts)


HEALTHY = ClusterState("blue", "n1", "n2", [node("n1"), node("n2"), node("n3")], 6, 0, 0, 0)
DEGRADED = ClusterState(
    "blue",
    "n1",
    "",
    [node("n1"), node("n2", state="fenced", reached=False, silent_ms=None, ahead_ms=None, led=0)],
    1200,
    1,
    4,
    2,
)
PARTITIONS = [
    PartitionState(0, "n1", 3, [CopyState("n1", True, False, 0), CopyState("n2", True, False, 0)]),
    PartitionState(
        1,
        "",
        4,
        [
            CopyState("n1", False, False, None),
            CopyState("n2", False, True, 2048),
            CopyState("n3", True, False, 0),
        ],
    ),
]
STANDALONE = ClusterState("c", "n1", "n1", [node("n1", peer_address="")], 2, 0, 0, 0)


@dataclass
class RecordingClient(StubClient):
    """A stub client that records every call."""

    state: ClusterState = HEALTHY
    copies: list[PartitionState] = field(default_factory=lambda: PARTITIONS)
    #: The number of partitions left to move, one value per poll.
    left: list[int] = field(default_factory=list)
    calls: list[tuple[Any, ...]] = field(default_factory=list)

    @property
    def cluster(self) -> RecordingClient:
        return self

    def next_left(self, *call: Any) -> int:
        self.calls.append(call)
        return self.left.pop(0)

    async def stats(self) -> NodeStats:
        return NodeStats("n1", "c", "0.1", 0, 90_000, 1, 0, 5, 7, [], [])

    async def status(self) -> ClusterState:
        if self.left:
            moving = self.next_left("status")
            return ClusterState("blue", "n1", "n2", [], 6, 0, 0, moving)
        return self.state

    async def topic(self, name: str) -> list[PartitionState]:
        self.calls.append(("topic", name))
        return self.copies

    async def add(self, name: str, peer_address: str, *, rack: str) -> None:
        self.calls.append(("add", name, peer_address, rack))

    async def drain(self, name: str, *, undo: bool) -> int:
        return self.next_left("drain", name, undo)

    async def remove(self, name: str, *, force: bool) -> int:
        return self.next_left("remove", name, force)

    async def transfer(self, to: str, **options: Any) -> None:
        self.calls.append(("transfer", to, options))

    async def rebalance(self, *, cancel: bool) -> int:
        return self.next_left("rebalance", cancel)

    async def set_replication(self, topic: str, copies: int) -> int:
        self.calls.append(("set_replication", topic, copies))
        return 0


@pytest.fixture
def stub(monkeypatch: pytest.MonkeyPatch) -> RecordingClient:
    monkeypatch.setattr(commands, "_POLL_S", 0)
    return RecordingClient()


@pytest.fixture
def connect(stub: RecordingClient):
    return stub.connect


def test_status_of_a_healthy_cluster(chronos) -> None:
    assert chronos("cluster status").lines == [
        "cluster       blue, as reported by n1",
        "metadata      led by n2; voters n1, n2, n3",
        "partitions    6: all led, all in sync",
        "",
        "node\tstate\theartbeat\tclock\tleads\treplicas\tbusy\track\tclients\tpeers",
        "n1\talive, voter\t120ms ago\t+3ms\t2\t6\t42%\t\tn1:9000\tn1:9001",
        "n2\talive, Raft leader\t120ms ago\t+3ms\t2\t6\t42%\t\tn2:9000\tn2:9001",
        "n3\talive, voter\t120ms ago\t+3ms\t2\t6\t42%\t\tn3:9000\tn3:9001",
    ]


def test_status_of_a_degraded_cluster(chronos, stub: RecordingClient) -> None:
    stub.state = DEGRADED
    lines = chronos("cluster status --topic t").lines
    assert lines[1] == "metadata      without a leader; voters n1, n2"
    assert lines[2] == (
        "partitions    1,200: 1 without a leader, 4 with too few replicas in sync, 2 on the move"
    )
    assert lines[6] == "n2\tfenced, unreachable, voter\t\t\t0\t6\t-\t\tn2:9000\tn2:9001"
    assert lines[9:] == [
        "0\tn1\t3\tn1, n2",
        "1\tnone\t4\tn1 (not in sync), n2 (not in sync, leaving, 2.0 KiB behind), n3",
    ]


SINGLE = ProblemKind.SINGLE_REPLICA.problem("add replicas", topic="t")


@pytest.mark.parametrize("state", [HEALTHY, STANDALONE], ids=["cluster", "standalone"])
@pytest.mark.parametrize(
    ("problems", "flags", "code"),
    [
        ([], "--check", Exit.OK),
        ([SINGLE], "", Exit.OK),
        ([SINGLE], "--check", Exit.UNHEALTHY),
        ([SINGLE], "--check --json", Exit.UNHEALTHY),
        ([SINGLE], "--check --ignore single_replica", Exit.OK),
        ([SINGLE], "--check --ignore node_down", Exit.UNHEALTHY),
        ([], "--check --ignore typo", Exit.USAGE),
        ([], "--ignore node_down", Exit.USAGE),
        (None, "--check", Exit.ERROR),
    ],
)
def test_problems_are_shown_and_fail_the_check(chronos, stub, *, state, problems, flags, code):
    stub.state = replace(state, problems=problems)
    assert ("add replicas" in chronos("cluster status", *flags.split(), code=code).out) == bool(
        problems
    )


def test_stale_counts_are_not_shown_as_health(chronos, stub):
    stub.state = replace(HEALTHY, nodes=DEGRADED.nodes)
    assert "6: unknown, there is no majority" in chronos("cluster status").out


def test_status_json_includes_nodes_and_replicas(chronos, stub: RecordingClient) -> None:
    stub.state = DEGRADED
    found = json.loads(chronos("cluster status --topic t --json").out)
    assert found["cluster_id"] == "blue"
    assert found["behind"] == 4
    assert found["nodes"][1]["state"] == "fenced"
    assert found["topic"][1]["copies"][1] == {
        "node": "n2",
        "in_sync": False,
        "leaving": True,
        "lag_bytes": 2048,
    }


def test_status_of_a_standalone_node(chronos, stub: RecordingClient) -> None:
    stub.state = STANDALONE
    assert "up            1m 30s" in chronos("cluster status").out


def test_add_prints_a_valid_configuration(chronos, stub: RecordingClient) -> None:
    captured = chronos("cluster add n4=10.0.0.4:9001 --rack r2")
    assert stub.calls == [("add", "n4", "10.0.0.4:9001", "r2")]
    text = captured.out + 'data_dir = "/d"\ncluster_secret_file = "/s"\n'
    config = load_config(["--config", "x"], {}, lambda _: text.encode())
    assert config.node_id == "n4"
    assert config.cluster_name == "blue"
    assert [name for name, _ in config.join] == ["n1", "n2", "n3"]
    assert str(config.peer_listen) == "10.0.0.4:9001"
    assert str(config.listen) == "10.0.0.4:9000"
    assert "added node n4" in captured.err


@pytest.mark.parametrize(
    ("argv", "left", "calls"),
    [
        (["drain", "n3"], [2, 1, 0], [("drain", "n3", False)] * 3),
        (["drain", "n3", "--undo"], [0], [("drain", "n3", True)]),
        (["remove", "n3", "--yes"], [1, 0], [("remove", "n3", False)] * 2),
        (["remove", "n3", "--yes", "--force"], [0], [("remove", "n3", True)]),
        (["rebalance"], [3, 2, 0], [("rebalance", False), ("status",), ("status",)]),
        (["rebalance"], [0], [("rebalance", False)]),
        (["rebalance", "--cancel"], [0], [("rebalance", True)]),
    ],
)
def test_reassignments_are_polled_until_done(
    chronos,
    stub: RecordingClient,
    *,
    argv: list[str],
    left: list[int],
    calls: list[tuple[Any, ...]],
) -> None:
    stub.left = list(left)
    assert chronos("cluster", *argv).out == "done\n"
    assert stub.calls == calls


def test_a_waiting_drain_ends_when_it_is_undone(chronos, stub, monkeypatch):
    monkeypatch.setattr(commands, "_KNOWN_S", 0)
    stub.left = [2]
    [alive, *_] = (node.name for node in stub.state.nodes if node.state == "alive")
    printed = chronos("cluster", "drain", alive, code=Exit.CONFLICT)
    assert f"the drain of {alive} was undone" in printed.err
    assert stub.calls == [("drain", alive, False)]


def test_no_wait_reports_the_remaining_partitions(chronos, stub: RecordingClient) -> None:
    stub.left = [2]
    assert chronos("cluster drain n3 --no-wait").out.startswith(
        "2 partitions to move; follow the progress"
    )
    stub.left = [2]
    assert json.loads(chronos("cluster remove n3 --yes --no-wait --json").out) == {
        "node": "n3",
        "left": 2,
    }


def test_set_replication_waits_for_the_exact_in_sync_count(chronos, stub: RecordingClient) -> None:
    stub.copies = [PARTITIONS[0]]
    chronos("cluster set-replication t 2")
    assert stub.calls == [("set_replication", "t", 2), ("topic", "t")]
    stub.copies = PARTITIONS
    assert chronos("cluster set-replication t 2 --no-wait").out.startswith("1 partition to move")


def test_transfer_of_raft_and_partition_leadership(chronos, stub: RecordingClient) -> None:
    lines = chronos("cluster transfer n2").lines
    lines += chronos("cluster transfer n2 --topic t --partition 3").lines
    lines += chronos("cluster transfer n2 --topic t --unclean --yes").lines
    options: dict[str, Any] = {"topic": "t", "partition": 0, "unclean": False}
    assert stub.calls == [
        ("transfer", "n2", {**options, "topic": None}),
        ("transfer", "n2", {**options, "partition": 3}),
        ("transfer", "n2", {**options, "unclean": True}),
    ]
    assert lines == [
        "transferring leadership of the metadata to n2",
        "transferring leadership of t/3 to n2",
        "transferring leadership of t/0 to n2",
    ]


def test_transfer_rejects_non_voters_and_unknown_nodes(chronos, stub: RecordingClient) -> None:
    stub.state = ClusterState("c", "n1", "n1", [node("n1"), node("n4", votes=False)], 2, 0, 0, 0)
    for name in ("n4", "n9"):
        assert (
            f"{name} is not a Raft voter; choose one of n1"
            in chronos("cluster transfer", name, code=Exit.USAGE).err
        )
    assert not stub.calls


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["remove", "n3"], "Permanently remove node n3? Cannot prompt"),
        (["remove", "n3", "--force"], "lose all data that has no other replica"),
        (["transfer", "n2", "--topic", "t", "--unclean"], "lose the records of t/0 that n2 lacks?"),
        (["transfer", "n2", "--unclean"], "requires --topic"),
        (["add", "n4"], '"n4" is not NAME=HOST:PORT'),
        (["add", "n4=10.0.0.4"], "needs a peer port, such as 10.0.0.4:9001"),
        (["add", "n4=a b:1"], "is not the address of a node"),
        (["init", "n1=a:9001,n1=b:9001", "--out", "x"], 'node "n1" is given twice'),
        (["init", "n1=a:9001,n2=a:9001", "--out", "x"], "two nodes have the same address"),
        (["init", "n1=a:9001,n2=a:9002", "--out", "x"], "is another node's peer port"),
        (
            ["init", "n1=a:9001", "--out", "x", "--name", "my cluster"],
            "'my cluster' is not a valid name",
        ),
        (["init", THREE, "--out", "x", "--racks", "a,b"], "one rack for each machine"),
        (["init", THREE, "--out", "x", "--racks", "a,,c"], '"" is not a name'),
        (["init", THREE, "--out", "x", "--workers", "65"], "neither a number from 1 to 64"),
        (["init", "a=h:9001,b=h:9011", "--out", "x", "--workers", "auto"], "could both listen"),
        (["init", ",", "--out", "x"], "NODES is empty"),
        (
            ["init", ",".join(f"n{n}=a:{n}" for n in range(2, 10)), "--out", "x"],
            "8 nodes are too many",
        ),
    ],
)
def test_invalid_or_unconfirmed_commands_send_no_request(
    chronos, stub: RecordingClient, *, argv: list[str], message: str
) -> None:
    assert message in chronos("cluster", *argv, code=Exit.USAGE).err
    assert stub.calls == []


def loaded(path: Path) -> Config:
    return load_config(["--config", str(path)], {}, lambda name: Path(name).read_bytes())


def test_init_writes_valid_configs_and_a_private_secret(chronos, tmp_path: Path) -> None:
    out = tmp_path / "cluster"
    found = json.loads(chronos("cluster init", THREE, "--out", out, "--name", "blue", "--json").out)
    assert found["servers"] == "10.0.0.1:9000,10.0.0.2:9000,10.0.0.3:9000"
    assert sorted(found["files"]) == [
        str(out / name) for name in ("n1.toml", "n2.toml", "n3.toml", "secret")
    ]
    assert stat.S_IMODE((out / "secret").stat().st_mode) == 0o600
    assert len((out / "secret").read_text().strip()) == 64
    for number, name in enumerate(("n1", "n2", "n3"), 1):
        config = loaded(out / f"{name}.toml")
        assert config.node_id == name
        assert config.cluster_name == "blue"
        assert [one for one, _ in config.initial_cluster] == ["n1", "n2", "n3"]
        assert str(config.peer_listen) == f"10.0.0.{number}:9001"
        assert str(config.listen) == f"10.0.0.{number}:9000"
        assert config.cluster_secret_file == str(out / "secret")


def test_init_overwrites_nothing(chronos, tmp_path: Path) -> None:
    assert (
        "copy the secret and NODE.toml to" in chronos("cluster init", THREE, "--out", tmp_path).err
    )
    secret = (tmp_path / "secret").read_text()
    (tmp_path / "n1.toml").unlink()
    assert (
        "already exists" in chronos("cluster init", THREE, "--out", tmp_path, code=Exit.ERROR).err
    )
    assert (tmp_path / "secret").read_text() == secret
    assert not (tmp_path / "n1.toml").exists()


def test_loopback_nodes_get_distinct_ports_and_directories(chronos, tmp_path: Path) -> None:
    nodes = "n1=127.0.0.1:9001,n2=127.0.0.1:9011,n3=127.0.0.1:9021"
    chronos("cluster init", nodes, "--out", tmp_path)
    (tmp_path / "n4.toml").write_text(
        chronos("cluster add n4=127.0.0.1:9031").out + 'data_dir = "/d"\n'
    )
    configs = [loaded(tmp_path / f"n{n}.toml") for n in (1, 2, 3, 4)]
    ports = {str(a) for c in configs for a in (c.listen, c.peer_listen, c.http)}
    assert len(ports) == 12
    assert len({config.data_dir for config in configs}) == 4
    assert not any(config.insecure_i_know for config in configs)


def test_init_gives_each_machine_its_workers_and_rack(chronos, tmp_path: Path) -> None:
    nodes = "n1=127.0.0.1:9001,n2=127.0.0.1:9011"
    chronos("cluster init", nodes, "--out", tmp_path, "--workers", "4", "--racks", "a,b")
    configs = [loaded(tmp_path / f"n{n}.toml") for n in (1, 2)]
    assert [config.workers for config in configs] == [4, 4]
    assert [config.rack for config in configs] == ["a", "b"]
    assert [config.workers_port for config in configs] == [9100, 9110]


MACHINES = ClusterState(
    "blue",
    "n1",
    "n1.2",
    [
        node("n1", machine="n1", votes=False),
        node("n1.2", machine="n1", peer_address="n1:9002", busy=0.9),
        node("n2", machine="n2"),
        node("n2.2", machine="n2", peer_address="n2:9002", votes=False, reached=False),
    ],
    partitions=6,
    leaderless=0,
    behind=0,
    moving=0,
)


def test_status_has_a_row_for_each_machine(chronos, stub: RecordingClient) -> None:
    stub.state = MACHINES
    rows = [" ".join(line.split()) for line in chronos("cluster status").lines[-2:]]
    assert rows == [
        "n1 2 alive, Raft leader 120ms ago +3ms 4 12 90% n1:9000 n1:9001",
        "n2 1 of 2 alive, voter 120ms ago +3ms 4 12 42% n2:9000 n2:9001",
    ]


def test_status_can_show_each_worker(chronos, stub: RecordingClient) -> None:
    stub.state = MACHINES
    rows = chronos("cluster status --nodes").lines[-4:]
    assert [row.split()[0] for row in rows] == ["n1", "n1.2", "n2", "n2.2"]


def test_a_new_machine_joins_through_the_first_worker_of_each(chronos, stub) -> None:
    stub.state = MACHINES
    lines = chronos("cluster add n3=10.0.0.3:9001 --workers auto").lines
    assert 'join = "n1=n1:9001,n2=n2:9001"' in lines
    assert 'workers = "auto"' in lines


def test_example_configs_match_init_output() -> None:
    nodes = zip(parse_nodes(THREE), "abc", strict=True)
    planned = tuple(PlannedNode(one.name, one.peer, f"zone-{zone}", "auto") for one, zone in nodes)
    plan = Plan("production", planned, "/etc/chronosdb", "/var/lib/chronosdb")
    for one in plan.nodes:
        assert (CONFIGS / f"{one.name}.toml").read_text() == node_file(plan, one)
        assert loaded(CONFIGS / f"{one.name}.toml").data_dir == "/var/lib/chronosdb"
