"""Transactions on real processes. Use `python -m tests.process.pipeline` for a longer run."""

import pytest

from tests.process.pipeline import Run


@pytest.mark.soak
async def test_each_output_appears_once_although_workers_and_a_leader_are_killed(tmp_path):
    run = Run(tmp_path)
    assert (await run.run(leader_kills=1)).violations == []
    assert sorted(run.outputs) == sorted(run.inputs) != []
