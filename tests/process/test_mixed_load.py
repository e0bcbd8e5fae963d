"""A short mixed-load run. Use `make mixed` for longer ones."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.process.mixed_faults import DEATHS_MIN
from tests.process.mixed_load import Plan, mixed_load

#: Guarantees that even the shortest run must exercise. I15 and I17 need other faults.
JUDGED = {"I1", "I2", "I3", "I4", "I5", "I6", "I7", "I8", "I9", "I12", "I13", "I14", "I16"}


@pytest.mark.soak
def test_guarantees_hold_under_mixed_load(tmp_path: Path) -> None:
    """Over at least two restarts there are no violations, and memory and disk stay bounded."""
    result, verdict = mixed_load(tmp_path, Plan(6, seed=5, rate=300), lambda _world, _at_s: None)
    assert verdict.violations == []
    assert result.kept, result
    assert {name for name, what in result.judged.items() if sum(what.values())} >= JUDGED
    assert result.counts["published"] > 100
    assert result.counts.get("kills", 0) + result.counts.get("stops", 0) >= DEATHS_MIN
