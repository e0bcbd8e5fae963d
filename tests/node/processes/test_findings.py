"""What a supervisor says of a worker that cannot start."""

import pytest

from chronosdb.node.processes.findings import Findings


@pytest.mark.parametrize("is_surplus", [False, True])
def test_fewer_workers_are_advised_only_if_that_can_help(is_surplus):
    problems = []
    Findings("a", problems.extend).failed(3, "its port is in use", is_surplus=is_surplus)
    [problem] = problems
    assert ("restart with fewer workers" in problem.message) != is_surplus
