"""The part of a client that a command uses, in the place of a whole one."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

from chronosdb.client import Client


class StandIn:
    """Whoever inherits this is the client that a command gets."""

    @asynccontextmanager
    async def connect(
        self,
        _addresses: str,
        *,
        timeout: float,  # noqa: ARG002, ASYNC109 - the name is the contract's
    ) -> AsyncIterator[Client]:
        yield cast("Client", self)
