"""The stored results of requests, such as replacements and transactions.

A retried request gets its stored result instead of running again. A result is an integer, and its
*result id* is usually the request's id. Other facts that must last for the dedup window are stored
in the same way, under ids that their modules derive.
"""

from collections.abc import Sequence
from typing import Final

from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.wal import KeyValue

#: The start of the result ids whose results are deadlines of `max_wait`.
DEADLINE_PREFIX: Final = b"deadline "
#: The start of the result ids that link an event to an earlier one with its id.
LINK_PREFIX: Final = b"earlier event "


class StoredResults(View):
    """The stored results of one partition, kept for at least the dedup window."""

    def __init__(self, store: KeyValue) -> None:
        self._store = store
        self.clear()

    def clear(self) -> None:
        #: Applied since the last checkpoint began.
        self._fresh: dict[bytes, int] = {}
        #: Being written by the running checkpoint.
        self._writing: dict[bytes, int] = {}
        #: False only if there is no stored result, in memory or in the store.
        self.is_used = False
        #: Likewise for deadlines and links, including staged ones. While these are False,
        #: replacements need not look for any, which saves each a read.
        self.has_deadlines = False
        self.has_links = False

    def load(self, _lsn: int, /) -> None:
        self.is_used = self._store.last() is not None
        self.has_deadlines = self._has_saved(DEADLINE_PREFIX)
        self.has_links = self._has_saved(LINK_PREFIX)

    def _has_saved(self, prefix: bytes) -> bool:
        return self.is_used and self._store.namespaced(prefix).last() is not None

    def add(self, result_id: bytes, result: int) -> None:
        self._fresh[result_id] = result
        self.is_used = True
        self.has_deadlines |= result_id.startswith(DEADLINE_PREFIX)
        self.has_links |= result_id.startswith(LINK_PREFIX)

    def get(self, result_id: bytes) -> int | None:
        """Return the result with this id, or None if there is none."""
        result = self._fresh.get(result_id, self._writing.get(result_id))
        return self.saved(result_id) if result is None else result

    def get_many(self, result_ids: Sequence[bytes]) -> dict[bytes, int]:
        """Return the results that exist for these ids, with far fewer reads than `get`."""
        found: dict[bytes, int] = {}
        for newer in filter(None, (self._writing, self._fresh)):
            found |= {result_id: newer[result_id] for result_id in result_ids if result_id in newer}
        if others := [result_id for result_id in result_ids if result_id not in found]:
            rows = zip(others, self._store.get_many(others), strict=True)
            found |= {name: int.from_bytes(raw, "little") for name, raw in rows if raw is not None}
        return found

    def saved(self, result_id: bytes) -> int | None:
        """Return the result that the store holds for this result id, if any."""
        raw = self._store.get(result_id)
        return None if raw is None else int.from_bytes(raw, "little")

    def begin_checkpoint(self, _cut: Cut, /) -> Changes:
        """Return the rows to write. The results stay in memory until `end_checkpoint`."""
        assert not self._writing
        self._writing, self._fresh = self._fresh, {}
        results = self._writing.items()
        return Changes((result_id, result.to_bytes(8, "little")) for result_id, result in results)

    def end_checkpoint(self) -> None:
        """Free the results that the checkpoint has saved."""
        self._writing = {}
