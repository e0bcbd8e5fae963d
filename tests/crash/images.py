"""Generate the disk states that a power cut can leave.

A `MemoryDisk` tracks unsynced writes, size changes and directory changes. Any subset of them may
survive, the last write may be torn at any byte, and a file may grow without its data.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final, TypeAlias

from chronosdb.testing.memory_disk import SECTOR_BYTES, Inode, MemoryDisk, apply_size, apply_write

#: (position, data) is a write; empty data means that only the new length survived. (size, None) is
#: a size change.
Change: TypeAlias = tuple[int, bytes | None]

#: The number of random states of each kind per crash point.
_SAMPLES: Final = 4
_FLIPS: Final = 2
#: Try all subsets of up to this many unsynced directory changes, and sample beyond that.
_NAMES_WHOLE: Final = 3


@dataclass(frozen=True, slots=True)
class State:
    """One possible disk state after a power cut."""

    kind: str
    names: tuple[int, ...]
    files: Mapping[Inode, bytes] = field(repr=False)

    def disk(self, before: MemoryDisk) -> MemoryDisk:
        """Build a new disk that is in this state."""
        return before.survivor(self.names, lambda inode: self.files.get(inode, inode.durable))


def states(disk: MemoryDisk, rng: Random) -> Iterator[State]:
    """Yield distinct states that a power cut now could leave, starting with synced data only."""
    seen = set()
    for state in _all_states(disk, rng):
        key = (state.names, tuple(state.files.values()))
        if key not in seen:
            seen.add(key)
            yield state


def flipped(disk: MemoryDisk, rng: Random) -> Iterator[tuple[MemoryDisk, str, int]]:
    """Yield (disk, path, byte offset) for disks with one flipped durable bit."""
    for _ in range(_FLIPS):
        everything = rng.random() < 0.5
        files = {i: _applied(i, i.pending if everything else ()) for i in disk.unsynced()}
        state = State("flipped", tuple(range(disk.pending_names)) if everything else (), files)
        survivor = state.disk(disk)
        paths = [path for path in survivor.files() if survivor.size(path)]
        if paths:
            path = rng.choice(paths)
            at = rng.randrange(survivor.size(path))
            flipped_byte = survivor.read_file(path)[at] ^ (1 << rng.randrange(8))
            survivor.damage(path, at, bytes([flipped_byte]))
            yield survivor, path, at


def _all_states(disk: MemoryDisk, rng: Random) -> Iterator[State]:
    unsynced = disk.unsynced()
    everything = {inode: _applied(inode, inode.pending) for inode in unsynced}
    nothing = {inode: bytes(inode.durable) for inode in unsynced}
    names = list(_names(disk.pending_names, rng))
    for kept in names:
        yield State("durable", kept, nothing)
        yield State("cached", kept, everything)
    for inode in unsynced:
        for kind, changes in _parts(inode.pending, rng):
            others = everything if rng.random() < 0.5 else nothing
            yield State(kind, rng.choice(names), {**others, inode: _applied(inode, changes)})


def _names(count: int, rng: Random) -> Iterator[tuple[int, ...]]:
    """Yield subsets of the unsynced directory changes that may survive."""
    if count <= _NAMES_WHOLE:
        for mask in range(1 << count):
            yield tuple(i for i in range(count) if mask >> i & 1)
        return
    for n in (0, count):
        yield tuple(range(n))
    for _ in range(_SAMPLES):
        yield tuple(range(rng.randrange(count)))
        yield tuple(i for i in range(count) if rng.random() < 0.5)


def _parts(pending: Sequence[Change], rng: Random) -> Iterator[tuple[str, list[Change]]]:
    """Yield partial sets of a file's unsynced changes that may survive."""
    writes = [i for i, (_, piece) in enumerate(pending) if piece]
    if writes:
        last = writes[-1]
        before = list(pending[:last])
        (pos, piece) = pending[last]
        assert piece is not None
        for cut in _cuts(len(piece), rng):
            yield "torn", [*before, (pos, piece[:cut])]
        yield "length", [*before, (pos + len(piece), b"")]
        yield "length", [(at, None) if p is None else (at + len(p), b"") for at, p in pending]
    for n in range(1, min(len(pending), _SAMPLES)):
        yield "prefix", list(pending[:n])
    for _ in range(_SAMPLES if pending else 0):
        yield "reordered", list(_reordered(pending, rng))


def _cuts(size: int, rng: Random) -> list[int]:
    """Return offsets at which to tear a write: header fields, sector boundaries and random."""
    places = {0, 1, 7, 8, 9, size - 1, rng.randrange(size), rng.randrange(size)}
    places.update(range(SECTOR_BYTES, size, SECTOR_BYTES))
    return sorted(n for n in places if n < size)


def _reordered(pending: Sequence[Change], rng: Random) -> Iterator[Change]:
    """Yield random sectors of the writes, and a prefix of the size changes (as journaled)."""
    sizes = rng.randint(0, len(pending))
    share = rng.random()
    for i, (pos, piece) in enumerate(pending):
        if piece is None:
            if i < sizes:
                yield pos, None
            continue
        at = 0
        while at < len(piece):
            end = min(at + SECTOR_BYTES - (pos + at) % SECTOR_BYTES, len(piece))
            if rng.random() < share:
                kept = rng.randint(at, end) if rng.random() < 0.2 else end
                yield pos + at, piece[at:kept]
            at = end


def _applied(inode: Inode, changes: Sequence[Change]) -> bytes:
    image = bytearray(inode.durable)
    for pos, piece in changes:
        if piece is None:
            apply_size(image, pos)
        else:
            apply_write(image, pos, piece)
    return bytes(image)
