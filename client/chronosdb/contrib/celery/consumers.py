"""A channel's consumers."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from kombu.message import Message

from chronosdb.contrib.celery.mailboxes import Mailbox


class Consumer(NamedTuple):
    """A callback for the messages of one queue."""

    queue: str
    callback: Callable[[Message], object]
    no_ack: bool
    mailbox: Mailbox | None
    #: The queue's rank among those of the channel, within one band of priorities. The lowest is
    #: first.
    place: int
