"""A queue of dead letters that wait to be published, compressed when it is long."""

import zlib
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from chronosdb.wire.messages import ErrorTrace

_BLOCK_LETTERS: Final = 256
#: Approximate memory of an uncompressed letter, without the text of its reason.
_LETTER_BYTES: Final = 160


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A delivery that used up its attempts."""

    group: str
    #: The group's incarnation. After a reset, the same position is a different letter.
    since_ms: int
    position: int
    attempts: int
    #: Empty if only the log has it, because the event has failed under a former leader.
    reason: str
    error: ErrorTrace | None = None


_decode: Final = msgspec.msgpack.Decoder(list[DeadLetter]).decode


class DeadLetterQueue:
    """A FIFO queue of dead letters that compresses its middle part to save memory."""

    def __init__(self) -> None:
        self._head: list[DeadLetter] = []
        self._blocks: deque[bytes] = deque()
        self._tail: list[DeadLetter] = []
        #: Approximate memory in use.
        self.nbytes = 0

    def __bool__(self) -> bool:
        return bool(self._head or self._blocks or self._tail)

    def extend(self, letters: Sequence[DeadLetter]) -> None:
        self.nbytes += _size(letters)
        for letter in letters:
            self._tail.append(letter)
            if len(self._tail) == _BLOCK_LETTERS:
                self._blocks.append(zlib.compress(msgspec.msgpack.encode(self._tail), 1))
                self.nbytes += len(self._blocks[-1]) - _size(self._tail)
                self._tail = []

    def take(self, limit: int) -> list[DeadLetter]:
        """Remove and return up to `limit` of the oldest letters; at least one if there is any."""
        if not self._head and self._blocks:
            block = self._blocks.popleft()
            self._head = _decode(zlib.decompress(block))
            self.nbytes += _size(self._head) - len(block)
        elif not self._head:
            self._head, self._tail = self._tail, []
        taken = self._head[:limit]
        self._head = self._head[limit:]
        self.nbytes -= _size(taken)
        return taken

    def put_back(self, letters: Sequence[DeadLetter]) -> None:
        """Put dead letters that could not be published back at the front of the queue."""
        self._head[:0] = letters
        self.nbytes += _size(letters)


def _size(letters: Iterable[DeadLetter]) -> int:
    """Estimate the memory that uncompressed letters take."""
    return sum(
        _LETTER_BYTES + len(letter.reason) + (len(letter.error.traceback) if letter.error else 0)
        for letter in letters
    )
