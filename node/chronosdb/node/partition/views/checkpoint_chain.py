"""Detects a checkpoint that the store has lost while keeping a later one.

LevelDB silently skips a truncated manifest, a missing log file and zeroed blocks of its log.
Checkpoints are incremental, so the newest one would look complete without the timers and ids of the
lost one. Numbered marker keys, called links, expose the loss.

Checkpoint n therefore writes link n and deletes link n - 1; the first also writes link 0, which
stays. A lost checkpoint leaves its predecessor's link behind, or, if it was the first, no link 0.
"""

from collections.abc import Iterable
from itertools import chain
from typing import Final

from chronosdb.sched import CorruptStateError
from chronosdb.wal import KeyValue

_LINKS: Final = b"written:link:"
#: Sorts after the partition's other rows, so that no scan runs on into a neighbour's tombstones.
_TOTAL: Final = b"written:total"


def write(store: KeyValue, puts: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes]) -> None:
    """Write a checkpoint atomically, and number it so that a lost checkpoint can be detected."""
    total = _total(store)
    rows = [(_link(total + 1), b""), (_TOTAL, (total + 1).to_bytes(8))]
    if total:
        deletes = chain(deletes, [_link(total)])
    else:
        rows.append((_link(0), b""))
    store.write(chain(puts, rows), deletes)


def verify(store: KeyValue) -> None:
    """Raise CorruptStateError if the store lost a checkpoint."""
    total = _total(store)
    expected = [_link(0), _link(total)] if total else []
    if [key for key, _ in store.scan(_LINKS, _TOTAL)] != expected:
        raise CorruptStateError(f"the store has lost at least one of {total} checkpoints")


def _total(store: KeyValue) -> int:
    return int.from_bytes(store.get(_TOTAL) or b"")


def _link(number: int) -> bytes:
    return _LINKS + number.to_bytes(8)
