"""Read and write the budgets in budgets.toml and their table in docs/measured/."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tests.costs.budget.counting import PARTS

#: The allowed relative deviation from a budget, in either direction.
TOLERANCE: Final = 0.2

_FILE: Final = Path(__file__).with_name("budgets.toml")
_DOCUMENT: Final = Path(__file__).parents[3] / "docs" / "measured" / "budgets.md"
_BEGIN: Final = "<!-- what an event costs: made by `python -m tests.costs.budget --write` -->\n"
_END: Final = "<!-- end of what an event costs -->\n"

#: Instructions per event, by path and then by component.
Budgets = Mapping[str, Mapping[str, float]]


def budgets() -> Budgets:
    """Load the budgets from budgets.toml."""
    return tomllib.loads(_FILE.read_text())


def documented() -> str:
    """Return the budget table in docs/measured/budgets.md."""
    return _DOCUMENT.read_text().partition(_BEGIN)[2].partition(_END)[0]


def as_table(figures: Budgets) -> str:
    """Format the budgets as a Markdown table."""
    rows = [
        f"| for one event | {' | '.join(PARTS)} | together |\n",
        f"|---|{'---|' * len(PARTS)}---|\n",
    ]
    for name, parts in figures.items():
        cells = [f"{value:,.0f}" for value in (*parts.values(), sum(parts.values()))]
        rows.append(f"| {name} | {' | '.join(cells)} |\n")
    return "".join(rows)


def write(figures: Budgets) -> None:
    """Save `figures` as the new budgets and update the documented table."""
    lines = [
        "# Bytecode instructions for one event, CPython 3.11: `python -m tests.costs.budget --write`.\n"
    ]
    for name, parts in figures.items():
        lines.append(f'\n["{name}"]\n')
        lines += [f"{part} = {value:.1f}\n" for part, value in parts.items()]
    _FILE.write_text("".join(lines))
    head, begin, rest = _DOCUMENT.read_text().partition(_BEGIN)
    _, end, tail = rest.partition(_END)
    _DOCUMENT.write_text("".join((head, begin, as_table(budgets()), end, tail)))
