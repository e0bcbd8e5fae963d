"""The blocking version of `Tail`."""

from typing import Self

from chronosdb.client.replay.event import ReplayedEvent
from chronosdb.client.replay.tail import Tail
from chronosdb.client.sync.wrapper import SyncWrapper, blocking


class SyncTail(SyncWrapper[Tail]):
    """A blocking iterator of the events that fire after `SyncClient.tail` is entered."""

    receive = blocking(Tail.receive)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ReplayedEvent:
        if (event := self.receive()) is None:
            raise StopIteration
        return event
