"""The replicated records of webhooks. Their content is opaque to this package."""

from collections.abc import Container, Mapping
from types import MappingProxyType
from typing import Any

from chronosdb.raft import limits
from chronosdb.raft.machine.commands import SwapWebhook
from chronosdb.raft.machine.names import quoted
from chronosdb.raft.machine.result import Result, Status
from chronosdb.raft.machine.topics import too_many
from chronosdb.raft.machine.view import WebhookRecord


class Webhooks:
    """All webhook records, by topic and group."""

    def __init__(self, records: Mapping[tuple[str, str], WebhookRecord]) -> None:
        #: Immutable; replaced by each change.
        self.view: Mapping[tuple[str, str], WebhookRecord] = MappingProxyType(dict(records))

    def swap(self, c: SwapWebhook, groups: Container[tuple[str, str]]) -> Result:
        """Create, replace or delete a record, provided that it has the expected definition."""
        key = (c.topic, c.group)
        name = quoted(c.group)
        if key not in groups:
            return Result(Status.NOT_FOUND, f"topic {quoted(c.topic)} has no group {name}")
        if len(c.definition) + len(c.keys) > limits.WEBHOOK_BYTES_MAX:
            return Result(
                Status.INVALID, f"webhook {name} exceeds {limits.WEBHOOK_BYTES_MAX} bytes"
            )
        known = self.view.get(key)
        if (known.definition if known else b"") != c.expected:
            return Result(Status.NOT_NOW, f"webhook {name} was changed by another request")
        records = {**self.view, key: WebhookRecord(c.definition, c.keys)}
        if not c.definition:
            del records[key]
        if len(records) > limits.WEBHOOKS_MAX:
            return too_many("webhooks", limits.WEBHOOKS_MAX)
        if records != self.view:
            self.view = MappingProxyType(records)
        return Result(Status.OK, created=len(c.definition) > 0 and known is None)

    def delete_of(self, topic: str, group: str | None = None) -> None:
        """Delete the webhook of a group, or those of all groups of a topic."""
        kept = {k: v for k, v in self.view.items() if k[0] != topic or group not in {None, k[1]}}
        if len(kept) < len(self.view):
            self.view = MappingProxyType(kept)

    def to_plain(self) -> list[Any]:
        """Serialize the webhooks for a snapshot (FORMAT.md)."""
        return [[*key, *record] for key, record in self.view.items()]

    @classmethod
    def from_plain(cls, plain: list[Any]) -> Webhooks:
        """Load the webhooks from a snapshot."""
        return cls({(topic, group): WebhookRecord(*record) for topic, group, *record in plain})
