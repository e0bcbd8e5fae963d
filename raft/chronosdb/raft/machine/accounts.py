"""The replicated records of users and roles. Their content is opaque to this package."""

from collections.abc import Mapping

from chronosdb.raft import limits
from chronosdb.raft.machine.commands import SwapAccount
from chronosdb.raft.machine.names import name_problem, quoted
from chronosdb.raft.machine.result import Result, Status
from chronosdb.raft.machine.sorted_map import SortedMap
from chronosdb.raft.machine.topics import too_many


class Accounts:
    """All user and role records by key."""

    def __init__(self, records: Mapping[str, bytes]) -> None:
        #: Immutable; replaced by each change.
        self.view = SortedMap(records.items())
        self._nbytes = sum(map(len, self.view.after()))

    def swap(self, c: SwapAccount) -> Result:
        """Create, replace or delete a record, provided that it has the expected content."""
        if problem := name_problem("account", c.key):
            return Result(Status.INVALID, problem)
        if self.view.get(c.key, b"") != c.expected:
            return Result(Status.NOT_NOW, f"{quoted(c.key)} was changed by another request")
        if c.record == c.expected:
            return Result(Status.OK)
        records = self.view.with_item(c.key, c.record) if c.record else self.view.without(c.key)
        nbytes = self._nbytes + len(c.record) - len(c.expected)
        if len(records) > limits.ACCOUNTS_MAX:
            return too_many("users and roles", limits.ACCOUNTS_MAX)
        if nbytes > limits.ACCOUNT_BYTES_TOTAL_MAX:
            return too_many("bytes of users and roles", limits.ACCOUNT_BYTES_TOTAL_MAX)
        self.view = records
        self._nbytes = nbytes
        return Result(Status.OK, created=not c.expected)
