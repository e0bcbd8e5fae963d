"""A few seeded fault scenarios; `python -m tests.node.replication` runs more."""

import pytest

from tests.node.replication.scenarios import run
from tests.support.soak import soak_after


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(1, [1, 2, 3, 6]))
def test_nothing_that_was_acknowledged_is_lost(seed: int) -> None:
    life = run(seed, chaos_s=8)
    assert len(life.acked) > 10
    assert life.counts["crashes"] + life.counts["cuts"] > 0
