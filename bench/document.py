"""Generation of the pages in docs/measured/, and of the figures that the manual quotes."""

from pathlib import Path
from typing import Final

from bench import cells, costs, figures, libraries, ratios
from bench.case import Table
from bench.errors import BenchError
from bench.record import Record, read_record, write_record

README: Final = Path(__file__).parents[1] / "README.md"
PERFORMANCE: Final = README.parent / "docs" / "performance.md"
SIZING: Final = PERFORMANCE.with_name("sizing.md")
#: The directory for each section's record and page.
MEASURED: Final = README.parent / "docs" / "measured"
#: Section → the title of its page.
SECTIONS: Final = {"bench": "Benchmark results", "peers": "Comparison with other systems"}


def keep(section: str, tables: list[Table]) -> None:
    """Add tables to a section's record, then regenerate the pages.

    Raises:
        BenchError: a page has no markers, or the record is invalid.
    """
    path = MEASURED / f"{section}.json"
    measured = [table for table in tables if any(result.runs for result in table.results)]
    record = read_record(path).renewed(measured)
    write_record(path, record)
    write_pages()


def write_pages() -> None:
    """Bring every generated page in line with the records."""
    for path, text in pages().items():
        path.write_text(text)


def pages() -> dict[Path, str]:
    """Return the text that the records give each section's page and the pages that quote them."""
    records = {section: read_record(MEASURED / f"{section}.json") for section in SECTIONS}
    performance = PERFORMANCE.read_text()
    for marker, text in {
        "costs": costs.table(records["bench"]),
        "figures": figures.table(figures.PERFORMANCE_ROWS, records),
        "libraries": libraries.table(records["peers"]),
        "mixed": libraries.mixed_table(records["peers"]),
        "ratios": ratios.tables(records["peers"]),
    }.items():
        performance = replaced(performance, marker, text)
    readme = replaced(README.read_text(), "figures", figures.table(figures.README_ROWS, records))
    sizing = replaced(SIZING.read_text(), "entrances", figures.entrances_table(records["peers"]))
    sizing = replaced(sizing, "overload", figures.overload_table(records["bench"]))
    texts = {README: readme, PERFORMANCE: performance, SIZING: sizing}
    for section, title in SECTIONS.items():
        texts[MEASURED / f"{section}.md"] = (
            f"# {title}\n\nGenerated from [{section}.json]({section}.json) by `python -m bench"
            " pages`. See [the method](../performance.md#method) and"
            " [the columns](../../bench/README.md#reading-the-tables).\n\n"
            + markdown(records[section])
        )
    return texts


def replaced(document: str, section: str, text: str) -> str:
    """Return the document with `text` between the section's markers.

    Raises:
        BenchError: a marker is missing.
    """
    begin = f"<!-- measured: {section} -->"
    end = f"<!-- end: {section} -->"
    before, found_begin, rest = document.partition(begin)
    _, found_end, after = rest.partition(end)
    if not found_begin or not found_end:
        raise BenchError(f"the page has no markers {begin} and {end}; add them")
    return f"{before}{begin}\n\n{text}\n{end}{after}"


def markdown(record: Record) -> str:
    """Render all tables as Markdown."""
    return "\n".join(map(_table, record.tables))


def _table(table: Table) -> str:
    names = cells.columns(table)
    head = ["", *names, *(["ratio"] if table.baseline else []), "fdatasync ms", "load"]
    commit = f", commit {table.commit}" if table.commit else ""
    lines = [
        f"**{table.title}** ({cells.runs(table)}, {table.began} UTC{commit}, {table.machine})",
        "",
        _row(head),
        _row(["---", *["---:"] * (len(head) - 1)]),
    ]
    for result in table.results:
        if result.runs:
            figures = [cells.summary(cells.values(result, name), " ") for name in names]
            ratio = [cells.ratio(table, result)] if table.baseline else []
            lines.append(
                _row([result.case, *figures, *ratio, cells.disk(result), cells.load(result)])
            )
    failures = [
        f"{result.case} failed: {failure}"
        for result in table.results
        for failure in result.failures
    ]
    return "\n".join([*lines, *(["", *failures] if failures else []), ""])


def _row(texts: list[str]) -> str:
    return f"| {' | '.join(texts)} |"
