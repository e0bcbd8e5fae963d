"""The recorded tables, which are in the manual, and the rule that they must obey."""

from tests.costs.operations.meter import Cost
from tests.costs.operations.rows import ROWS
from tests.costs.operations.sites import PLAIN, SHAPES
from tests.costs.pages import read_table, write_table

PAGE = "operations.md"
OPTION = "an option"


def write(section, cells):
    """Replace a table of the page. `cells` has a value for each row and shape that was measured."""
    rows = [
        [f"`{name}`", *(str(cells.get((name, shape), "")) for shape in SHAPES)]
        for name in sorted(ROWS, key=lambda name: ("." in name, name.partition(":")))
    ]
    write_table(PAGE, section, ["Operation", *SHAPES], rows)


def recorded():
    """Return the recorded counts by row and shape."""
    return {
        (name, shape): Cost(*map(int, cell.split("/")))
        for name, *cells in read_table(PAGE, "counts")
        for shape, cell in zip(SHAPES, cells, strict=True)
        if cell
    }


def growths(cells):
    """Yield the row, the cause and the measure of each cost that exceeds its plain one."""
    for (name, shape), cost in cells.items():
        is_option = shape == PLAIN
        plain = cells[name.partition(":")[0] if is_option else name, PLAIN]
        for measure, own, usual in zip(Cost._fields, cost, plain, strict=True):
            if own > usual:
                yield name, OPTION if is_option else shape, measure
