"""What the tests of the node share."""

from __future__ import annotations

import pytest
import trio

from chronosdb.node.runtime.clock import Clock


@pytest.fixture
def steady(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the frequent wall-clock checks, so that months of virtual time pass quickly."""

    async def sleep(_clock: Clock) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(Clock, "watch", sleep)
