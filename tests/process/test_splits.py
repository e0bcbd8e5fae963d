"""Real workers go on through splits and a killed leader."""

import pytest

from tests.process.splits import run_splits
from tests.process.typescript.toolchain import needs_node


@needs_node
@pytest.mark.slow
@pytest.mark.soak
async def test_workers_of_three_kinds_go_on_through_two_splits(tmp_path):
    faults, figures = await run_splits(tmp_path, pending=20_000)
    assert figures["jobs"] > 100
    assert not any(faults.values()), faults
