"""Status reports each kind of problem while it lasts, and metrics and alert rules agree with it."""

import re

import pytest
import trio

from chronosdb.node.configuration.setting_kinds import Address
from chronosdb.node.health import overview
from chronosdb.node.health.alerts import rule_file
from chronosdb.node.health.availability import metadata_problems
from chronosdb.node.health.report import PROBLEMS_PER_KIND, bounded, problem_metric
from chronosdb.node.monitoring.prometheus import metrics_page
from chronosdb.wire import messages as m
from chronosdb.wire.problems import ProblemKind
from tests.node.controller.support import latecomer, state, until_healthy
from tests.node.health.support import MIB, alerting, leave_free, problems
from tests.node.partition.support import NODE, SHORT, all_of, days
from tests.support.in_cluster import cluster
from tests.support.in_process import topic_broker
from tests.support.raw_client import event
from tests.tidy.metrics_page import PAGE, documented
from tests.tidy.repository import read


@pytest.mark.long
async def test_nodes_fail_one_after_the_other_and_return(nodes):
    await nodes.topic()
    assert not await problems(nodes["n1"])
    await nodes["n3"].kill()
    await trio.sleep(5)
    assert list(await problems(nodes["n1"])) == ["node_down", "under_replicated"]
    await nodes["n2"].kill()
    await trio.sleep(3)
    assert list(await problems(nodes["n1"]))[:2] == ["no_majority", "no_leader"]
    found = (await state(nodes["n1"])).cluster
    assert found.leader == ""
    assert found.leaderless == 3
    assert found.behind == 3
    await nodes["n2"].start()
    await nodes["n3"].start()
    await trio.sleep(10)
    assert not await problems(nodes["n1"])


@pytest.mark.long
async def test_peers_that_answer_pings_are_slow_and_not_down(nodes):
    await nodes.topic()
    for name in ("n2", "n3"):
        nodes[name].node.service._backend.admin.overview.add_check(trio.sleep_forever)
    found = (await state(nodes["n1"])).cluster
    assert not found.problems
    assert [one.node for one in found.notices if one.kind == "node_slow"] == ["n2", "n3"]


def test_a_majority_without_a_leader():
    [problem] = metadata_problems(["a", "b", "c"], "", dict.fromkeys("ab"))
    assert problem.kind == "no_metadata_leader"


def test_half_of_the_voters_is_no_majority():
    [problem] = metadata_problems(["a", "b", "c", "d"], "a", dict.fromkeys("ab"))
    assert problem.kind == "no_majority"


@pytest.mark.long
async def test_a_leader_that_cannot_commit(nodes):
    info = await nodes.topic(partitions=1, replication=2, min_insync=2)
    [follower] = set(info.replicas[0]) - {info.leaders[0]}
    await nodes[info.leaders[0]].mode.metadata.transfer(info.leaders[0])
    await nodes[follower].kill()
    await trio.sleep(3)
    assert (await problems(nodes.any))["no_quorum"].topic == "t"


@pytest.mark.long
async def test_a_broken_link_between_two_followers_is_not_critical(nodes):
    await nodes.topic()
    leader = await nodes.raft_leader()
    one, other = (node for node in nodes.running if node is not leader)
    nodes.hosts.cut(one.name, other.name)
    nodes.hosts.cut(other.name, one.name)
    await trio.sleep(15)
    assert "node_down" in await problems(one)
    for node in nodes.running:
        assert {found.severity for found in (await problems(node)).values()} <= {"warning"}


@pytest.mark.long
async def test_the_critical_problems_of_an_isolated_node_alert_only_if_most_nodes_agree(nodes):
    await nodes.topic()
    for name in ("n1", "n2"):
        nodes.hosts.cut(name, "n3")
        nodes.hosts.cut("n3", name)
    await trio.sleep(15)
    critical = [
        kind
        for node in nodes.running
        for kind, found in (await problems(node)).items()
        if found.severity == "critical"
    ]
    assert critical == ["no_majority", "no_leader"]
    for kind in critical:
        assert re.search(rf'avg without .*kind="{kind}".* > 0\.5', rule_file())


@pytest.mark.long
async def test_a_single_replica_until_more_are_added(clock):
    async with cluster(clock) as nodes, nodes.library() as db:
        await nodes.topic(partitions=1, replication=1)
        assert list(await problems(nodes.any)) == ["single_replica"]
        await db.cluster.set_replication("t", 3)
        assert (await until_healthy(db, 3)).problems == []


@pytest.mark.long
async def test_two_replicas_on_three_machines_are_a_notice_until_a_third_is_added(clock):
    async with cluster(clock) as nodes, nodes.library() as db:
        await nodes.topic(partitions=1, replication=2)
        status = await until_healthy(db, 3)
        assert status.problems == []
        assert ("two_replicas", "t") in [(one.kind, one.topic) for one in status.notices]
        await db.cluster.set_replication("t", 3)
        assert "two_replicas" not in [one.kind for one in (await until_healthy(db, 3)).notices]


@pytest.mark.long
async def test_a_drained_node_without_a_vote_may_be_off(clock):
    async with cluster(clock) as nodes, nodes.library() as db:
        await db.cluster.add("n4", "n4:9001")
        await latecomer(nodes, "n4").start()
        await db.cluster.drain("n4")
        await nodes["n4"].stop()
        await trio.sleep(3)
        assert not await problems(nodes.any)


@pytest.mark.usefixtures("steady")
async def test_retention_waits_for_a_created_group_that_never_had_a_member(clock):
    async with topic_broker(clock, topic=SHORT, **NODE) as (node, client):
        await client.call(m.CreateGroup, "t", "later", None, "earliest")
        await days(node, client, 5)
        assert "group later pins" in (await problems(node))["log_pinned"].message
        await client.subscribe("later")
        assert (await client.next_event()).offset == 0


@pytest.mark.usefixtures("steady")
async def test_a_group_pins_the_log_only_past_retention_and_until_it_consumes(clock):
    async with topic_broker(clock, topic=SHORT, **NODE) as (node, client):
        await client.subscribe("forgotten")
        await client.reconnect()
        await days(node, client, 2)
        assert "log_pinned" not in await problems(node)
        await days(node, client, 3)
        assert "chronos group delete t forgotten" in (await problems(node))["log_pinned"].message
        await all_of(client, "forgotten")
        assert not await problems(node)


@pytest.mark.usefixtures("steady")
async def test_unhandled_dead_letters_pin_their_log(clock):
    async with topic_broker(clock, **NODE) as (node, client):
        await client.create_topic("t.dlq", 1, **SHORT)
        for n in range(12):
            await client.publish(event(str(n), None, b"x" * 2000), topic="t.dlq")
        await days(node, client, 4, per_day=0)
        assert "chronos dlq retry t --all`" in (await problems(node))["log_pinned"].message


@pytest.mark.parametrize(("topic", "filling"), [({}, ["disk_filling"]), (SHORT, [])])
async def test_a_disk_fills(clock, topic, filling):
    async with topic_broker(clock, topic=topic, disk_reserve_bytes=MIB // 8) as (node, client):
        await client.publish(event("a", None, b"x" * 2 * MIB))
        for free, expected in ((MIB // 8, ["disk_full"]), (MIB // 2, filling), (MIB, [])):
            leave_free(node, free)
            assert list(await problems(node)) == expected


@pytest.mark.parametrize(
    ("frees", "severity"),
    [
        ([MIB, MIB // 2], "notice"),
        ([MIB // 4], "notice"),
        ([MIB // 4, MIB, MIB // 4], "notice"),
        ([MIB, MIB // 4], "warning"),
    ],
)
async def test_with_a_retention_only_a_disk_that_is_running_out_is_a_problem(
    clock, frees, severity
):
    async with topic_broker(clock, topic=SHORT, disk_reserve_bytes=MIB // 8) as (node, client):
        await client.publish(event("a", None, b"x" * 2 * MIB))
        async with node.library() as db:
            for free in frees:
                leave_free(node, free)
                status = await db.cluster.status()
        [found] = [*status.problems, *status.notices]
        assert found.kind == "disk_filling"
        assert found.severity == severity
        assert "largest topics here: t (2" in found.message


@pytest.mark.long
async def test_a_followers_disk_is_reported_by_every_node(clock):
    async with cluster(clock, disk_reserve_bytes=MIB // 8) as nodes, nodes.library() as db:
        info = await nodes.topic(partitions=1)
        await db.publish("t", b"x" * 2 * MIB, acks="all")
        follower = next(node for node in nodes.running if node.name != info.leaders[0])
        leave_free(follower, MIB // 2)
        for node in nodes.running:
            assert (await problems(node))["disk_filling"].node == follower.name


@pytest.mark.long
async def test_a_corrupt_replica_that_cannot_be_repaired(clock):
    async with cluster(clock) as nodes, nodes.library() as db:
        node = nodes[(await nodes.topic(partitions=1, replication=1)).leaders[0]]
        await db.publish("t", b"x")
        await node.stop()
        [segment] = [path for path in node.disk.files() if path.endswith("0.log")]
        node.disk.damage(segment, 0, b"not a header")
        await node.start()
        await trio.sleep(3)
        found = await problems(nodes.any)
        assert found["corrupt_log"].node == node.name
        assert found["no_leader"].topic == "t"


@pytest.mark.long
async def test_a_node_with_other_time_zone_rules(nodes, monkeypatch):
    await nodes["n3"].stop()
    monkeypatch.setattr(overview, "TZDATA_RELEASE", "1999a")
    await nodes["n3"].start()
    assert "n3: tzdata 1999a" in (await problems(nodes.any))["calendar_mismatch"].message


def test_many_problems_of_one_kind_hide_no_other_kind():
    many = [ProblemKind.LOG_PINNED.problem("x")] * (PROBLEMS_PER_KIND + 7)
    kept = bounded([*many, ProblemKind.DISK_FULL.problem("full")])
    assert [one.message for one in kept[PROBLEMS_PER_KIND:]] == ["7 more of this kind", "full"]


@pytest.mark.parametrize("kind", ProblemKind)
def test_each_kind_raises_exactly_its_alert_and_is_documented(kind):
    page = metrics_page([problem_metric([kind.problem("x")])]).decode()
    assert alerting(page) == {kind.code: kind.severity}
    assert f"| `{kind.code}` | {kind.severity} | {kind.alert_after} |" in read("docs/monitoring.md")


def test_the_shipped_rules_are_the_generated_ones():
    assert read("configs/alerts.yml") == rule_file()


def test_the_rules_use_only_metrics_that_exist():
    for name in re.findall(r"chronosdb_\w+", rule_file()):
        assert name.removesuffix("_bucket") in documented(PAGE)


@pytest.mark.long
async def test_nodes_that_advertise_one_address_get_a_notice(clock):
    async with cluster(clock, advertise=Address("n1", 9000)) as nodes:
        await trio.sleep(3)
        notices = {one.kind: one.message for one in (await state(nodes.any)).cluster.notices}
        assert "nodes n1, n2, n3 are all advertised at n1:9000" in notices["address_shared"]
