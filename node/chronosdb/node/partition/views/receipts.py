"""The results of replacements and transactions by token, which answer retried requests."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.wal import KeyValue

#: The start of the tokens whose results are deadlines of `max_wait`.
DEADLINE_PREFIX: Final = b"deadline "
#: The start of the tokens that link an event to an earlier one with its id.
LINK_PREFIX: Final = b"earlier event "


class Receipts(View):
    """The receipts of one partition, kept for at least the dedup window."""

    def __init__(self, store: KeyValue) -> None:
        self._store = store
        self.clear()

    def clear(self) -> None:
        #: Applied since the last checkpoint began.
        self._fresh: dict[bytes, int] = {}
        #: Being written by the running checkpoint.
        self._writing: dict[bytes, int] = {}
        #: False only if there is no receipt, in memory or in the store.
        self.is_used = False
        #: The same for deadlines and links, staged ones included. It saves other replacements a read each.
        self.has_deadlines = False
        self.has_links = False

    def load(self, _lsn: int, /) -> None:
        self.is_used = self._store.last() is not None
        self.has_deadlines = self._has_saved(DEADLINE_PREFIX)
        self.has_links = self._has_saved(LINK_PREFIX)

    def _has_saved(self, prefix: bytes) -> bool:
        return self.is_used and self._store.namespaced(prefix).last() is not None

    def add(self, token: bytes, result: int) -> None:
        self._fresh[token] = result
        self.is_used = True
        self.has_deadlines |= token.startswith(DEADLINE_PREFIX)
        self.has_links |= token.startswith(LINK_PREFIX)

    def get(self, token: bytes) -> int | None:
        """Return the result of the request with this token, or None if it has no receipt."""
        result = self._fresh.get(token, self._writing.get(token))
        return self.saved(token) if result is None else result

    def get_many(self, tokens: Sequence[bytes]) -> dict[bytes, int]:
        """Return the results of those tokens that have a receipt, with far fewer reads than `get`."""
        rows = zip(tokens, self._store.get_many(tokens), strict=True)
        found = {token: int.from_bytes(raw, "little") for token, raw in rows if raw is not None}
        for newer in (self._writing, self._fresh):
            found |= {token: newer[token] for token in tokens if token in newer}
        return found

    def saved(self, token: bytes) -> int | None:
        """Return the result that the store holds for this token, if any."""
        raw = self._store.get(token)
        return None if raw is None else int.from_bytes(raw, "little")

    def begin_checkpoint(self, _cut: Cut, /) -> Changes:
        """Return the rows to write. The receipts stay in memory until `end_checkpoint`."""
        assert not self._writing
        self._writing, self._fresh = self._fresh, {}
        results = self._writing.items()
        return Changes((token, result.to_bytes(8, "little")) for token, result in results)

    def end_checkpoint(self) -> None:
        """Free the receipts that the checkpoint has saved."""
        self._writing = {}
