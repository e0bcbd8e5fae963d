"""JSON storage of every benchmark run."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from bench.case import Table
from bench.errors import BenchError


@dataclass(frozen=True, slots=True)
class Record:
    """Recorded results, with one table per piece."""

    tables: list[Table] = field(default_factory=list)

    def table(self, piece: str) -> Table | None:
        """Return a piece's table, or None if it was not measured."""
        return next((table for table in self.tables if table.piece == piece), None)

    def renewed(self, tables: Sequence[Table]) -> Record:
        """Return a record with these tables first, instead of older ones of the same pieces."""
        newer = {table.piece for table in tables}
        return Record([*tables, *(table for table in self.tables if table.piece not in newer)])


_decoder = msgspec.json.Decoder(Record)


def read_record(path: Path) -> Record:
    """Read a results file, or return an empty record if it does not exist.

    Raises:
        BenchError: the file is not a valid results file.
    """
    if not path.exists():
        return Record()
    try:
        return _decoder.decode(path.read_bytes())
    except msgspec.DecodeError as error:
        raise BenchError(
            f"{path} is not a results file: {error}; remove it or name another"
        ) from None


def write_record(path: Path, record: Record) -> None:
    """Write a results file, replacing any existing one."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(msgspec.json.format(msgspec.json.encode(record)) + b"\n")
