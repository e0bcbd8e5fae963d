"""Publishing of large loads in slices, each within the time limit of one client task."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from bench.lab import Lab
from bench.load import Load
from bench.prepared import publish_encoded
from bench.publishing import publish

SLICE: Final = 500_000


def slices(load: Load, size: int = SLICE) -> Iterator[Load]:
    """Split a load into loads of at most `size` events."""
    for start in range(0, load.count, size):
        yield replace(load, first=load.first + start, count=min(size, load.count - start))


def fill(lab: Lab, address: str, load: Load) -> None:
    """Publish all of `load`, slice by slice, at the lowest cost to the machine."""
    for one in slices(load):
        lab.run(publish if load.batch == 1 else publish_encoded, address, one)
