"""Webhook records: compare-and-set, their lifetime, and what snapshots and backups hold."""

import msgpack
import pytest

from chronosdb.raft import (
    CreateTopic,
    DeleteGroup,
    DeleteTopic,
    PutGroup,
    Status,
    SwapWebhook,
    WebhookRecord,
    limits,
)
from chronosdb.raft.machine.state import ClusterState
from chronosdb.raft.offline import decode_view, encode_view
from tests.raft.schedule_machine import Machine


@pytest.fixture
def machine() -> Machine:
    machine = Machine()
    machine.do(CreateTopic("u", 1))
    for key in (("t", "a"), ("t", "b"), ("u", "a")):
        machine.do(PutGroup(*key, "shared"))
        assert machine.do(SwapWebhook(*key, b"", b"first", b"the key")).created
    return machine


@pytest.mark.parametrize(
    ("command", "status"),
    [
        (SwapWebhook("t", "a", b"", b"second", b""), Status.NOT_NOW),
        (SwapWebhook("t", "a", b"other", b"", b""), Status.NOT_NOW),
        (SwapWebhook("t", "c", b"", b"first", b""), Status.NOT_FOUND),
        (SwapWebhook("t", "a", b"first", bytes(limits.WEBHOOK_BYTES_MAX), b"k"), Status.INVALID),
    ],
)
def test_a_refused_swap_changes_nothing(machine, command, status):
    before = machine.state.view
    assert machine.do(command).status is status
    assert machine.state.view is before


def test_the_number_of_webhooks_is_limited(machine, monkeypatch):
    monkeypatch.setattr(limits, "WEBHOOKS_MAX", 3)
    machine.do(PutGroup("t", "c", "shared"))
    assert machine.do(SwapWebhook("t", "c", b"", b"first", b"")).status is Status.LIMIT
    assert machine.do(SwapWebhook("t", "a", b"first", b"second", b"")).ok


def test_a_webhook_is_deleted_with_its_group_or_topic(machine):
    machine.do(DeleteGroup("t", "a"))
    assert list(machine.state.view.webhooks) == [("t", "b"), ("u", "a")]
    machine.do(DeleteTopic("t"))
    assert list(machine.state.view.webhooks) == [("u", "a")]


def test_a_snapshot_holds_the_keys_and_a_backup_does_not(machine):
    restored = ClusterState()
    restored.restore(msgpack.unpackb(msgpack.packb(machine.state.to_plain())))
    assert restored.view == machine.state.view

    image = encode_view(machine.state.view)
    assert b"the key" not in image
    assert decode_view(image, "backup").webhooks["t", "a"] == WebhookRecord(b"first", b"")
