"""The refused events of a batch, which its error lists in `details.refused`."""

from collections.abc import Mapping
from typing import Any

from chronosdb.common.refusals import refused_ids
from chronosdb.node.frontends.http.problems import detail_of
from chronosdb.node.runtime.resources.gc_tuning import drop_frames
from chronosdb.wire.errors import ChronosError


class Refusals(dict[int, ChronosError]):
    """The error of each refused event, by its index in the request."""

    def add(self, index: int, error: ChronosError) -> None:
        """Keep an error without its traceback, which would form a reference cycle."""
        drop_frames(error)
        self[index] = error

    def narrow(self, ids: Mapping[int, str], error: ChronosError) -> list[list[int]]:
        """Note the events that caused a partition to refuse all of `ids`, if `error` shows them.

        Return the indices of the others, as the batches to try next.
        """
        drop_frames(error)
        if len(ids) == 1:
            self[next(iter(ids))] = error
            return []
        named = refused_ids(error, ids.values())
        self.update((index, named[name]) for index, name in ids.items() if name in named)
        rest = [index for index in ids if index not in self]
        if len(rest) < len(ids):
            return [rest] if rest else []
        middle = len(rest) // 2
        return [rest[:middle], rest[middle:]]

    def details(self) -> dict[str, Any]:
        """Return what to add to the details of the request's error."""
        refused = [
            {"index": index, "code": one.code, "detail": detail_of(one), "details": one.details}
            for index, one in sorted(self.items())
        ]
        return {"refused": refused} if refused else {}

    def error(self, details: dict[str, Any]) -> ChronosError:
        """Return the error of the whole request, which is that of its first refused event."""
        index = min(self)
        first = self[index]
        details = first.details | details | self.details()
        return type(first)(f"events[{index}]: {first.message}", details=details)
