"""Where a new event goes, and where a stored one may be. docs/protocol.md has test vectors.

ChronosDB places an event in its *home* partition, which its key or else its id selects. A Kafka
producer may choose any other partition. So every search by key or id starts at the home partition,
but must be ready to ask the others.
"""

import struct
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final, Literal, TypeAlias, get_args

Outcome: TypeAlias = Literal[
    "rescheduled", "partly_cancelled", "cancelled", "already_fired", "not_found"
]
#: If partitions report different outcomes of a change to one id, the first of these is the result.
OUTCOMES: Final[tuple[Outcome, ...]] = get_args(Outcome)


def partition_for(key: bytes | None, message_id: bytes, partitions: int) -> int:
    """Return an event's home partition: CRC-32 of its key (or else its id) modulo `partitions`."""
    return zlib.crc32(key if key is not None else message_id) % partitions


def group_by_partition(names: Iterable[bytes], partitions: int) -> dict[int, list[int]]:
    """Group the indices of events by `partition_for`, given each one's key or else its id."""
    groups: defaultdict[int, list[int]] = defaultdict(list)
    for index, checksum in enumerate(map(zlib.crc32, names)):
        groups[checksum % partitions].append(index)
    return groups


def candidates(key: bytes | None, message_id: bytes, partitions: int) -> list[int]:
    """Return all partitions in the order in which to search them: the home partition first."""
    home = partition_for(key, message_id, partitions)
    return [home, *range(home), *range(home + 1, partitions)]


def likely_partitions(key: bytes, partitions: int) -> set[int]:
    """Return where new events of a key go: its home, or where Kafka's Java client sends them."""
    return {partition_for(key, b"", partitions), (_murmur2(key) & 0x7FFF_FFFF) % partitions}


def is_named_by(stored_key: bytes | None, key: bytes | None) -> bool:
    """Tell whether a request with `key` may find an event that has `stored_key`.

    A request without a key finds any event of its id. One with a key needs the same key.
    """
    return key in {None, stored_key}


class IdSearch:
    """Decides which events an id and an optional key refer to. The caller does the I/O.

    If the home partition has an event with the id and exactly the search's key, that event is the
    only match. No key on both sides counts as equal. Otherwise every event with the id matches,
    provided that it has the search's key if one is given.

    An *old* event, which is beyond the dedup window, hides no other, because its id is free for reuse.
    """

    def __init__(self, key: bytes | None, message_id: bytes, partitions: int) -> None:
        self._key = key
        self._message_id = message_id
        self._partitions = partitions
        self.home = partition_for(key, message_id, partitions)
        #: Whether the home partition has the only match.
        self.is_exact = False
        #: By partition, whether its match is old.
        self._matches: dict[int, bool] = {}

    @property
    def others(self) -> list[int]:
        """All partitions but `home`."""
        return candidates(self._key, self._message_id, self._partitions)[1:]

    @property
    def matches(self) -> list[int]:
        """The partitions known to hold a match: `home` first, but those of old events last."""
        return sorted(self._matches, key=lambda one: (self._matches[one], one != self.home, one))

    @property
    def is_found(self) -> bool:
        """Whether a match is known that is not old."""
        return not all(self._matches.values())

    @property
    def unverified(self) -> list[int]:
        """The partitions to change if the stored keys cannot be read.

        Without a key, that is all of them. With one, it is only the home partition, so that no
        event of another key is harmed.
        """
        return [self.home, *self.others] if self._key is None else [self.home]

    def rounds(self) -> Iterator[list[int]]:
        """Yield the partitions to ask next. Report each round's events with `add`."""
        yield [self.home]
        if not self.is_exact:
            yield self.others

    def add(self, partition: int, stored_key: bytes | None, *, is_old: bool) -> None:
        """Note that a partition has an event with the id."""
        if is_named_by(stored_key, self._key):
            self._matches[partition] = is_old
            self.is_exact |= partition == self.home and self._key == stored_key and not is_old


def _murmur2(data: bytes) -> int:
    """Return the 32-bit MurmurHash2 of `data`, with Kafka's seed."""

    def scaled(value: int) -> int:
        return value * 0x5BD1_E995 & 0xFFFF_FFFF

    whole = len(data) // 4 * 4
    state = 0x9747_B28C ^ len(data)
    for (word,) in struct.iter_unpack("<I", data[:whole]):
        mixed = scaled(word)
        state = scaled(state) ^ scaled(mixed ^ mixed >> 24)
    if tail := data[whole:]:
        state = scaled(state ^ int.from_bytes(tail, "little"))
    state = scaled(state ^ state >> 13)
    return state ^ state >> 15
