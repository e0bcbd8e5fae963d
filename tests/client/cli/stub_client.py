"""A base class for stubs that implement only the client methods that a command calls."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

from chronosdb.client import Client


class StubClient:
    """A stub whose `connect` yields the stub itself as the client."""

    @asynccontextmanager
    async def connect(
        self,
        _addresses: str,
        *,
        timeout: float,  # noqa: ARG002, ASYNC109 - matches the client API
    ) -> AsyncIterator[Client]:
        yield cast("Client", self)
