"""The recorded budgets, which are in the manual."""

from tests.costs.budget.counting import PARTS
from tests.costs.pages import read_table, write_table

#: The allowed relative deviation from a budget, in either direction.
TOLERANCE = 0.2


def budgets():
    """Return the instructions per event, by path."""
    return {row[0]: int(row[-1].replace(",", "")) for row in read_table("budgets.md", "budgets")}


def write(figures):
    """Record the instructions per event, which are given by path and then by component."""
    rows = [
        [name, *(f"{value:,.0f}" for value in (*parts.values(), sum(parts.values())))]
        for name, parts in figures.items()
    ]
    write_table("budgets.md", "budgets", ["for one event", *PARTS, "together"], rows)
