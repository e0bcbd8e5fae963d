"""A few simulation seeds. Use `python -m tests.simulate` for more."""

import subprocess
import sys

import pytest

from tests.simulation.run import run
from tests.simulation.swarm import swarm
from tests.support.soak import soak, soak_after
from tests.tidy.repository import ROOT

SEEDS = range(12)
#: Two fast seeds that inject faults between nodes.
CLUSTER_SEEDS = (49, 205)
#: Shorter than in a campaign, to keep the suite fast.
TROUBLE_S = 20


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(1, SEEDS))
def test_a_standalone_run_has_no_violations(seed: int) -> None:
    """Debug a failure with `python -m tests.simulate --trouble 20 --verbose --seed N`."""
    assert run(seed, trouble_s=TROUBLE_S).violations == ()


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(1, CLUSTER_SEEDS))
def test_a_cluster_run_has_no_violations(seed: int) -> None:
    """Debug with `python -m tests.simulate --nodes 3 --trouble 10 --verbose --seed N`."""
    assert run(seed, trouble_s=10, nodes=3).violations == ()


@pytest.mark.soak
@pytest.mark.parametrize(
    "seed",
    [92, 6300014, 47008, 47166],
    ids=[
        "unreadable replica in the quorum",
        "truncated and reassigned",
        "one of two replicas",
        "a bad sector is written after healing",
    ],
)
def test_a_bad_disk_causes_no_outage_or_false_alert(seed):
    assert run(seed, trouble_s=4, nodes=3).violations == ()


@pytest.mark.soak
def test_a_run_is_the_same_in_another_process() -> None:
    """The digest depends on neither the hash seed nor earlier runs in the process."""
    here = run(7, trouble_s=6).digest
    command = [sys.executable, "-m", "tests.simulate", "--seed", "7", "--trouble", "6"]
    there = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert there.stdout.splitlines()[-1] == f"digest {here}"


@pytest.mark.long
@pytest.mark.parametrize("nodes", soak_after(1, [3, 1]))
def test_a_keyed_group_keeps_each_key_in_order(nodes: int) -> None:
    assert swarm(6, nodes, 10).groups == (("g0", "keyed", 3),)
    assert run(6, trouble_s=10, nodes=nodes).violations == ()


@pytest.mark.soak
@pytest.mark.parametrize(("nodes", "seed"), [(1, 1), (3, 4)])
def test_groups_keep_their_controls(nodes: int, seed: int) -> None:
    """A run may end before it has limited a group, so the next seeds are tried."""
    for each in range(seed, seed + 8):
        result = run(each, trouble_s=20, nodes=nodes, controls=True)
        assert result.violations == ()
        if sum(result.controls.values()):
            return
    pytest.fail("no run delivered an event under a limit")


@pytest.mark.long
def test_a_run_that_ends_between_periodic_fsyncs_loses_nothing() -> None:
    assert swarm(108, 1, 10).settings["fsync_interval_ms"] == 2000
    assert run(108, trouble_s=10).violations == ()


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "seed"), [(1, 2), soak(3, 2)])
def test_a_node_with_slow_reads_makes_progress(nodes: int, seed: int) -> None:
    result = run(seed, trouble_s=4, nodes=nodes, slow_nodes=True)
    assert result.violations == ()
    assert {"reads slow", "I26 checked"} <= result.faults.keys()


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "seed"), [(1, 16), soak(3, 16)])
def test_heavy_work_ends_beside_a_busy_cpu(nodes: int, seed: int) -> None:
    assert swarm(seed, nodes, 6).cpu_load
    assert run(seed, trouble_s=6, nodes=nodes, splits=True).violations == ()


@pytest.mark.long
def test_a_standalone_node_refuses_a_shortened_log() -> None:
    result = run(14, trouble_s=10)
    assert result.violations == ()
    assert "I14 checked" in result.faults


@pytest.mark.soak
@pytest.mark.parametrize(("nodes", "seed"), [(1, 2), (3, 3)])
def test_erasure_compaction_and_a_webhook_survive_faults(nodes: int, seed: int) -> None:
    result = run(seed, trouble_s=10, nodes=nodes, keys=True)
    assert result.violations == ()
    for kind in ("erased keys searched for", "events for a webhook", "loads of a compacted topic"):
        assert result.keys[kind]


@pytest.mark.soak
@pytest.mark.parametrize("seed", CLUSTER_SEEDS)
def test_pulls_a_webhook_and_fetches_get_every_event(seed: int) -> None:
    assert run(seed, trouble_s=10, nodes=3, entrances=True).violations == ()


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 4))
def test_machines_come_and_go(seed: int) -> None:
    assert run(seed, trouble_s=20, nodes=3, machines=True).violations == ()


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(1, [14, 4, 9]))
def test_topics_get_their_replicas_although_a_founder_starts_late(seed: int) -> None:
    result = run(seed, trouble_s=1, nodes=3, machines=True)
    assert "founder late" in result.faults
    assert result.violations == ()


@pytest.mark.parametrize("seed", soak_after(1, range(1, 4)))
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.long
def test_splits_survive_faults(nodes: int, seed: int) -> None:
    assert run(seed, trouble_s=6, nodes=nodes, splits=True).violations == ()


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(1, range(12)))
@pytest.mark.parametrize("nodes", [1, 3])
def test_mishaps_do_no_harm(nodes: int, seed: int) -> None:
    """Debug with `python -m tests.simulate --mishaps --trouble 10 --verbose --nodes N --seed N`."""
    assert run(seed, trouble_s=10, nodes=nodes, mishaps=True).violations == ()


@pytest.mark.parametrize("seed", soak_after(1, range(1, 4)))
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.long
def test_topics_come_and_go(nodes: int, seed: int) -> None:
    assert run(seed, trouble_s=6, nodes=nodes, removals=True).violations == ()
