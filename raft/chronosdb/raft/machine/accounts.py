"""The replicated records of users and roles. Their content is opaque to this package."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from chronosdb.raft import limits
from chronosdb.raft.machine.commands import SwapAccount
from chronosdb.raft.machine.names import name_problem, quoted
from chronosdb.raft.machine.result import Result, Status
from chronosdb.raft.machine.topics import too_many


class Accounts:
    """All user and role records by key."""

    def __init__(self, records: Mapping[str, bytes]) -> None:
        #: Immutable; replaced by each change.
        self.view: Mapping[str, bytes] = MappingProxyType(dict(records))

    def swap(self, c: SwapAccount) -> Result:
        """Create, replace or delete a record, provided that it has the expected content."""
        if problem := name_problem("account", c.key):
            return Result(Status.INVALID, problem)
        if self.view.get(c.key, b"") != c.expected:
            return Result(Status.NOT_NOW, f"{quoted(c.key)} was changed by another request")
        if c.record == c.expected:
            return Result(Status.OK)
        records = {**self.view, c.key: c.record}
        if not c.record:
            del records[c.key]
        if len(records) > limits.ACCOUNTS_MAX:
            return too_many("users and roles", limits.ACCOUNTS_MAX)
        if sum(map(len, records.values())) > limits.ACCOUNT_BYTES_TOTAL_MAX:
            return too_many("bytes of users and roles", limits.ACCOUNT_BYTES_TOTAL_MAX)
        self.view = MappingProxyType(records)
        return Result(Status.OK, created=not c.expected)
