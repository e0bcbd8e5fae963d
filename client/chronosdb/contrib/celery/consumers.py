"""A channel's consumers."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from kombu.message import Message

from chronosdb.contrib.celery.leases import StartControl
from chronosdb.contrib.celery.mailboxes import Mailbox
from chronosdb.contrib.celery.migration import DelayedTask


class Consumer(NamedTuple):
    """A callback for the messages of one queue."""

    queue: str
    callback: Callable[[Message], object]
    no_ack: bool
    mailbox: Mailbox | None
    #: The queue's rank among those of the channel, within one band of priorities. The lowest is
    #: first.
    place: int
    #: Only for `celery migrate`: the queue's tasks that are not due.
    delayed: Iterator[DelayedTask] | None = None
    #: Only for a Celery worker's tasks.
    control: StartControl | None = None
