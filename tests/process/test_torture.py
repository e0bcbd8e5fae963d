"""Ten kill -9 cycles. Use `python -m tests.process.torture` for more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.process.torture import torture


@pytest.mark.soak
def test_guarantees_hold_over_ten_kills(tmp_path: Path) -> None:
    """No event is lost, early or altered when a loaded node is killed at random times."""
    result = torture(tmp_path, cycles=10, seed=7, after_each=lambda: None)
    assert result.report.kept, result.report
    assert result.report.figures["published"] > 100
    assert result.unanswered_at_a_kill > 0
