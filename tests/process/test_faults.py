"""Short fault injection runs. Use `python -m tests.process.faults` for longer ones."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.process.faults import available, main, run_faults
from tests.process.faults_kinds import FAULTS


@pytest.mark.soak
@pytest.mark.parametrize("name", ["pause", "power"])
def test_guarantees_hold_under_a_fault(tmp_path: Path, name: str) -> None:
    """Every event is stored once, settled, and never delivered early."""
    for reason in available([name])[1].values():
        pytest.skip(f"{name}: {reason}")
    result = run_faults(tmp_path, [name], seconds=0.5, seed=3, calm_s=0.2, horizon_ms=800)
    assert result.kept, (result.violations, result.problems, result)
    assert result.faults[name] >= 1
    assert result.published > 20


@pytest.fixture
def bare_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a host without root or any fault injection tools."""
    monkeypatch.setattr("shutil.which", lambda _: None)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr("tests.process.faults_machine._library", lambda: None)


@pytest.mark.usefixtures("bare_machine")
def test_unavailable_faults_are_skipped_with_a_reason() -> None:
    there, skipped = available(list(FAULTS))
    assert {fault.name for fault in there} == {"kill", "pause", "consumers"}
    assert skipped["power"] == "mkfs.ext4, mount, umount not installed"
    assert skipped["clock"] == "libfaketime not installed"
    assert all(skipped.values())


@pytest.mark.usefixtures("bare_machine")
def test_requesting_an_unavailable_fault_is_an_error() -> None:
    ended = CliRunner().invoke(main, ["--faults", "kill,power"])
    assert ended.exit_code == 2
    assert "SKIPPED power" in ended.output
