"""Read and write the manual's tables of costs. The tests take their expected values from them."""

from bench.document import replaced
from tests.tidy.repository import ROOT

_FOLDER = ROOT / "docs/measured"


def write_table(page, section, header, rows):
    """Replace a table whose first column has names, and whose others have figures."""
    head, *body = (f"| {' | '.join(cells)} |\n" for cells in (header, *rows))
    rule = f"|---|{'---:|' * (len(header) - 1)}\n"
    path = _FOLDER / page
    path.write_text(replaced(path.read_text(), section, "".join([head, rule, *body])))


def read_table(page, section):
    """Return the cells of each row below the header."""
    text = (_FOLDER / page).read_text().partition(f"<!-- measured: {section} -->")[2]
    lines = text.partition("<!-- end")[0].strip().splitlines()[2:]
    return [[cell.strip(" `") for cell in line.split("|")[1:-1]] for line in lines]
