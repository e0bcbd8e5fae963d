"""The instruction count of each hot path stays within 20% of its budget."""

import sys

import pytest

from tests.costs.budget.counting import Instructions
from tests.costs.budget.paths import NAMES, instructions
from tests.costs.budget.table import TOLERANCE, budgets

pinned = pytest.mark.skipif(
    sys.implementation.name != "cpython" or sys.version_info[:2] != (3, 14),
    reason="the budgets count CPython 3.14 instructions",
)


@pinned
@pytest.mark.long
@pytest.mark.parametrize("name", NAMES)
def test_a_hot_path_stays_within_its_budget(name: str) -> None:
    """A much lower count also fails, because a stale budget would hide later regressions."""
    spent = sum(instructions(name).values())
    budget = budgets()[name]
    assert spent <= budget * (1 + TOLERANCE), "over budget: fix the regression or justify it"
    assert spent >= budget * (1 - TOLERANCE), (
        "under budget: run python -m tests.costs budget --write"
    )


def test_every_hot_path_has_a_budget() -> None:
    assert list(budgets()) == NAMES


@pinned
def test_each_loop_iteration_is_counted() -> None:

    def loop(turns: int) -> None:
        for _ in range(turns):
            pass

    counted = []
    for turns in (10, 20, 30):
        with Instructions() as instructions_:
            loop(turns)
        counted.append(sum(instructions_.everything().values()))
    assert counted[2] - counted[1] == counted[1] - counted[0] > 0
