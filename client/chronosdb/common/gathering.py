"""Lets the tasks that ask for similar things in one turn of their event loop share one read."""

from collections.abc import Awaitable, Callable, Hashable, Mapping
from dataclasses import dataclass, field
from typing import Protocol


class _Event(Protocol):
    def set(self) -> None: ...
    async def wait(self) -> None: ...


@dataclass(slots=True)
class _Batch[K, V]:
    done: _Event
    keys: dict[K, None] = field(default_factory=dict)
    values: Mapping[K, V] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Gatherer[S: Hashable, K: Hashable, V]:
    """Gathers keys by their source. It has no task: the first caller of a batch reads for all."""

    #: Returns the values of some keys. It may leave out any but the first, and raises only for that.
    read: Callable[[S, list[K]], Awaitable[Mapping[K, V]]]
    limit: int
    #: These two come from the event loop's library.
    new_event: Callable[[], _Event]
    checkpoint: Callable[[], Awaitable[None]]
    _open: dict[S, _Batch[K, V]] = field(default_factory=dict)

    async def get(self, source: S, key: K) -> V:
        """Return a key's value. If another caller's read lacks it or fails, read again."""
        while (batch := self._open.get(source)) is not None and len(batch.keys) < self.limit:
            batch.keys[key] = None
            await batch.done.wait()
            if key in batch.values:
                return batch.values[key]
        batch = self._open[source] = _Batch(self.new_event(), {key: None})
        try:
            try:
                await self.checkpoint()
            finally:
                if self._open.get(source) is batch:
                    del self._open[source]
            batch.values = await self.read(source, list(batch.keys))
        finally:
            batch.done.set()
        return batch.values[key]
