"""With ten times as many of anything, the cost of each at most doubles."""

from functools import partial

import pytest

from bench.reminders import YEAR_MS
from tests.costs.growth.aging import costs_after
from tests.costs.growth.measuring import GROWTH_MAX, costs_of, growth, lines
from tests.costs.growth.table import ROWS, reminders


@pytest.mark.parametrize(
    "share", [pytest.param(10, marks=pytest.mark.long), pytest.param(2, marks=pytest.mark.soak)]
)
@pytest.mark.parametrize("name", ROWS)
def test_the_cost_of_an_item_does_not_grow_with_their_number(name, share):
    found = growth(name, ROWS[name][1] // share // 10 * 10)
    assert {phase: one for phase, one in found.items() if one[0] > GROWTH_MAX} == {}


@pytest.mark.long
def test_no_cost_depends_on_how_due_times_are_spread():
    dense, year = (costs_of(partial(reminders, ms), 10_000) for ms in (150_000, YEAR_MS))
    ratios = {phase: year[phase].total() / dense[phase].total() for phase in year}
    assert {phase: ratio for phase, ratio in ratios.items() if ratio > 1.5} == {}


@pytest.mark.long
def test_no_listing_costs_more_on_an_aged_node():
    """Both logs exceed one step of a search, whose cost grows only up to that size."""
    fresh, aged = (costs_after(days, 200, lines) for days in (10, 50))
    assert [name for name in fresh if aged[name] > GROWTH_MAX * fresh[name]] == []
