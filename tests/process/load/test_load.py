"""Short runs of the load. `make torture`, `mixed` and `cluster-load` run longer ones."""

from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.process.load.__main__ import choose_faults, main
from tests.process.load.faults import FAULTS
from tests.process.load.plan import Plan
from tests.process.load.run import run_load

#: Guarantees that even the shortest run must exercise.
JUDGED = {"I1", "I2", "I3", "I4", "I5", "I6", "I7", "I8", "I9", "I13", "I14", "I16"}


def short(faults: str, count: int, nodes: int = 1, *node_options: str) -> Plan:
    """Return a plan of `count` faults, or skip the test if this host lacks one."""
    names = tuple(faults.split(","))
    for name in names:
        if reason := FAULTS[name].missing():
            pytest.skip(f"{name}: {reason}")
    return Plan(0, 3, 300, 1, nodes, names, count, node_options=node_options, healed_ms=60_000)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("nodes", "faults", "judged"),
    [
        (1, "kill,startup,stop,views", {"I12"}),
        (1, "pause,consumers", {"I12"}),
        (1, "power", {"I12"}),
        (3, "kill,journal", {"I10", "I11"}),
    ],
)
def test_guarantees_hold_under_faults(
    tmp_path: Path, nodes: int, faults: str, judged: set[str]
) -> None:
    plan = short(faults, faults.count(",") + 1, nodes)
    result, verdict = run_load(tmp_path, plan)
    assert verdict.violations == []
    assert result.kept, result.summary()
    assert {name for name, what in result.judged.items() if sum(what.values())} >= JUDGED | judged
    assert result.outages_s.keys() == set(plan.faults)
    assert result.counts["published"] > 100


@pytest.mark.soak
def test_power_cuts_expose_a_node_that_acks_before_fsync(tmp_path: Path) -> None:
    options = ("--fsync", "periodic", "--fsync-interval", "10s")
    result, _ = run_load(tmp_path, short("power", 3, 1, *options))
    assert "I1" in result.broken


@pytest.fixture
def bare_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a host without root or any fault injection tools."""
    monkeypatch.setattr("shutil.which", lambda _: None)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr("tests.process.faults_machine._library", lambda: None)


@pytest.mark.usefixtures("bare_machine")
def test_unavailable_faults_are_skipped_with_a_reason(capsys: pytest.CaptureFixture[str]) -> None:
    assert choose_faults("all", 1) == (
        "kill",
        "startup",
        "stop",
        "views",
        "pause",
        "consumers",
        "throttle",
        "short-log",
    )
    said = capsys.readouterr().err
    assert "SKIPPED power: mkfs.ext4, mount, umount not installed" in said
    assert "SKIPPED clock: libfaketime not installed" in said


@pytest.mark.usefixtures("bare_machine")
@pytest.mark.parametrize(
    ("faults", "error"),
    [("kill,power", "cannot inject power"), ("replace", "--nodes 1 has no fault 'replace'")],
)
def test_naming_an_unavailable_fault_is_an_error(faults: str, error: str) -> None:
    ended = CliRunner().invoke(main, ["--faults", faults])
    assert ended.exit_code == 2
    assert error in ended.output


@pytest.mark.soak
def test_erasure_compaction_and_a_webhook_survive_kills(tmp_path: Path) -> None:
    result, verdict = run_load(tmp_path, replace(short("kill,stop,views", 3), keys=True))
    assert verdict.violations == []
    assert result.kept, result.summary()
    assert result.judged["I25"]["erased keys searched for"]
    assert result.judged["I4"]["events for a webhook"]
    assert result.judged["I12"]["loads of a compacted topic"]
