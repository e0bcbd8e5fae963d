"""Repeats releases and nacks that a node refused during an outage, if no caller waits for them.

A leader that has lost its majority refuses requests, but keeps its leases. A worker's lease can
last for hours, and the event would wait that long if its release were dropped.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import anyio

from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.runtime.signal import Signal
from chronosdb.wire import messages as m

_RETRY_S: Final = 1.0


class _Request(NamedTuple):
    send: Callable[[], ResponseFuture]
    #: Tells whether the leader that gave the leases may still have them.
    applies: Callable[[], bool]


class Refusals:
    """The refused requests of one subscription, which wait to be sent again.

    Each is about events that the subscription received, which limits their number.
    """

    def __init__(self) -> None:
        self._refused: list[_Request] = []
        self._added = Signal()

    def send(self, send: Callable[[], ResponseFuture], applies: Callable[[], bool]) -> None:
        """Send a request now, and again after each temporary error for as long as it `applies`."""
        send().then(partial(self._on_response, _Request(send, applies)))

    async def run(self) -> None:
        """Repeat the refused requests until cancelled."""
        while True:
            if not self._refused:
                await self._added.wait()
            await anyio.sleep(_RETRY_S)
            refused, self._refused = self._refused, []
            for request in refused:
                if request.applies():
                    self.send(*request)

    def _on_response(self, request: _Request, response: m.Answer) -> None:
        if isinstance(response, m.Failed) and response.retryable and request.applies():
            self._refused.append(request)
            self._added.fire()
