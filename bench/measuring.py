"""Measure pieces and write their tables to the terminal, a file and the document."""

import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from rich.console import Console

from bench.case import Piece, Table, empty_table, run_piece
from bench.dataset import open_dataset
from bench.document import keep
from bench.errors import BenchError
from bench.lab import Lab
from bench.machine import this_commit
from bench.record import Record, write_record
from bench.report import print_machine, print_table


@dataclass(frozen=True, slots=True)
class Options:
    """The options that all measuring commands share; `cli` describes them."""

    runs: int | None
    cases: Sequence[str]
    json_path: Path | None
    record: bool
    data: Path | None
    fill_only: bool


def measure(pieces: Sequence[Piece], section: str, options: Options) -> int:
    """Measure and print the pieces, and return the exit code. An interrupt keeps all finished runs.

    Raises:
        BenchError: the options select nothing, or `section` of the document cannot be written.
    """
    pieces = select(pieces, options.cases)
    if options.fill_only and options.data is None:
        raise BenchError("--fill-only needs --data: without it the datasets are deleted at the end")
    if options.fill_only and not any(case.shape for piece in pieces for case in piece.cases):
        raise BenchError("--fill-only has nothing to fill for these cases: leave it out")
    # Tables are wider than the 80 columns that rich assumes where there is no terminal.
    console = Console(width=None if sys.stdout.isatty() else 200, highlight=False)
    print_machine(console)
    began = time.strftime("%Y-%m-%d %H:%M", time.gmtime())
    commit = this_commit()
    tables = [empty_table(piece, began, commit) for piece in pieces]
    started_s = time.monotonic()

    def progress(text: str) -> None:
        _save(tables, options.json_path)
        console.print(f"{time.monotonic() - started_s:4.0f} s  {text}", style="dim", markup=False)

    try:
        with Lab(options.data) as lab:
            for piece, table in zip(pieces, tables, strict=True):
                for shape in dict.fromkeys(case.shape for case in piece.cases if case.shape):
                    progress(f"{piece.name}: dataset {shape}")
                    with open_dataset(lab, shape):
                        pass
                if not options.fill_only:
                    run_piece(lab, piece, table, options.runs or piece.runs, progress)
                    print_table(console, table)
    finally:
        _save(tables, options.json_path)
        if options.record:
            keep(section, tables)
    return int(not options.fill_only and any(table.failed() for table in tables))


def select(pieces: Sequence[Piece], texts: Sequence[str]) -> Sequence[Piece]:
    """Keep the cases whose "piece: case" contains one of `texts`, or all if `texts` is empty.

    Raises:
        BenchError: a text matches no case.
    """
    if not texts:
        return pieces
    names = [f"{piece.name}: {case.name}" for piece in pieces for case in piece.cases]
    for text in texts:
        if not any(text in name for name in names):
            raise BenchError("\n  ".join([f"no case matches {text!r}; the cases are:", *names]))
    wanted = {name for name in names if any(text in name for text in texts)}
    return [
        replace(piece, cases=cases)
        for piece in pieces
        if (cases := [case for case in piece.cases if f"{piece.name}: {case.name}" in wanted])
    ]


def _save(tables: Sequence[Table], path: Path | None) -> None:
    tried = [table for table in tables if any(one.runs or one.failures for one in table.results)]
    if path is not None and tried:
        write_record(path, Record(tried))
