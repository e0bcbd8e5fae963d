"""An immutable map in key order, whose versions share most of their memory."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Final, override

#: A leaf splits above this size. A change copies one leaf and the list of leaves.
_LEAF_MAX: Final = 256


class SortedMap[K: str | tuple[str, str], V](Mapping[K, V]):
    """A B-tree of two levels. Deriving or comparing versions costs per change, not per item."""

    __slots__ = ("_bounds", "_leaves", "_size")

    def __init__(self, items: Iterable[tuple[K, V]] = ()) -> None:
        values = dict(items)
        keys = sorted(values)
        step = _LEAF_MAX // 2
        #: Invariant: each is in key order and never modified. Only a sole leaf may be empty.
        self._leaves = [
            {key: values[key] for key in keys[start : start + step]}
            for start in range(0, len(keys) or 1, step)
        ]
        #: The lowest key that belongs in each leaf after the first.
        self._bounds = keys[step::step]
        self._size = len(keys)

    @override
    def __getitem__(self, key: K) -> V:
        return self._leaves[bisect_right(self._bounds, key)][key]

    @override
    def __iter__(self) -> Iterator[K]:
        return chain.from_iterable(self._leaves)

    @override
    def __len__(self) -> int:
        return self._size

    def after(self, key: K | None = None) -> Iterator[V]:
        """Iterate over the values whose keys sort after `key`, or over all, in order."""
        if key is None:
            return chain.from_iterable(map(dict.values, self._leaves))
        index = bisect_right(self._bounds, key)
        leaf = self._leaves[index]
        first = islice(leaf.values(), bisect_right(list(leaf), key), None)
        return chain(first, chain.from_iterable(map(dict.values, self._leaves[index + 1 :])))

    def with_item(self, key: K, value: V) -> SortedMap[K, V]:
        """Return a version in which `key` has `value`."""
        index = bisect_right(self._bounds, key)
        leaf = self._leaves[index] | {key: value}
        if len(leaf) == len(self._leaves[index]):
            return self._replacing(index, [leaf])
        keys = sorted(leaf)
        half = len(keys) // 2
        parts = [keys] if len(keys) <= _LEAF_MAX else [keys[:half], keys[half:]]
        return self._replacing(index, [{name: leaf[name] for name in part} for part in parts])

    def without(self, key: K) -> SortedMap[K, V]:
        """Return a version without `key`; raise KeyError if it is missing."""
        index = bisect_right(self._bounds, key)
        leaf = self._leaves[index].copy()
        del leaf[key]
        return self._replacing(index, [leaf] if leaf or not self._bounds else [])

    def changes_since(self, older: SortedMap[K, V]) -> Iterator[tuple[V | None, V | None]]:
        """Yield (old, new) for each key whose value is another object; None stands for absent."""
        return ((old, new) for _, old, new in self.changed_items(older))

    def changed_items(self, older: SortedMap[K, V]) -> Iterator[tuple[K, V | None, V | None]]:
        """Like `changes_since`, but yield (key, old, new)."""
        if older is self:
            return
        shared = set(map(id, older._leaves)).intersection(map(id, self._leaves))
        before: dict[K, V] = {}
        for leaf in older._leaves:
            if id(leaf) not in shared:
                before |= leaf
        for leaf in self._leaves:
            if id(leaf) not in shared:
                for key, value in leaf.items():
                    if (old := before.pop(key, None)) is not value:
                        yield key, old, value
        for key, old in before.items():
            yield key, old, None

    def _replacing(self, index: int, leaves: list[dict[K, V]]) -> SortedMap[K, V]:
        """Return a version with no, one or two leaves in place of the one at `index`."""
        new: SortedMap[K, V] = SortedMap.__new__(SortedMap)
        new._size = self._size - len(self._leaves[index]) + sum(map(len, leaves))
        new._leaves = self._leaves.copy()
        new._bounds = self._bounds
        new._leaves[index : index + 1] = leaves
        if len(leaves) != 1:
            new._bounds = self._bounds.copy()
            if leaves:
                new._bounds.insert(index, next(iter(leaves[1])))
            else:
                del new._bounds[max(0, index - 1)]
        return new
