"""Command results, which are replicated and stored in snapshots."""

from dataclasses import dataclass
from enum import StrEnum
from typing import TypeAlias


class Status(StrEnum):
    """The outcome of a command. Only `OK` can change the metadata."""

    #: The command was applied, or the state already matched.
    OK = "ok"
    #: The command conflicts with the current state.
    CONFLICT = "conflict"
    NOT_FOUND = "not_found"
    #: The command can never succeed.
    INVALID = "invalid"
    #: A limit was reached.
    LIMIT = "limit"
    #: The same command may succeed later.
    NOT_NOW = "not_now"
    #: The original result of this retry has been evicted; check the view instead.
    STALE = "stale"
    #: This version cannot decode the command.
    UNSUPPORTED = "unsupported"
    #: Applying the command hit a bug, and every replica skipped it.
    INTERNAL = "internal"


PlainResult: TypeAlias = list[str | bool | int]


@dataclass(frozen=True, slots=True)
class Result:
    """The result of applying a command.

    `id` is the affected topic's id, or the affected schedule's version number. `detail` is for
    display only: its wording may differ between replicas that run different releases.
    """

    status: Status
    detail: str = ""
    created: bool = False
    id: int = 0

    @property
    def ok(self) -> bool:
        """Whether the command succeeded."""
        return self.status is Status.OK

    def to_plain(self) -> PlainResult:
        """Serialize the result for a snapshot."""
        return [self.status.value, self.detail, self.created, self.id]

    @classmethod
    def from_plain(cls, plain: tuple[str, str, bool, int]) -> Result:
        """Load a result from a snapshot; raise ValueError for an unknown status."""
        status, detail, created, topic_id = plain
        return cls(Status(status), detail, created, topic_id)
