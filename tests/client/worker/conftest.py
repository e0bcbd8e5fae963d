"""Here, `db` is a client of the in-process broker."""

import pytest


@pytest.fixture
async def db(chronos_broker):
    async with chronos_broker.connect() as client:
        await client.create_topic("t", max_attempts=2, ack_timeout_ms=2000, backoff_ms=100)
        yield client


@pytest.fixture
def impatient(monkeypatch):
    """Give a thread's call up after twice its timeout."""
    monkeypatch.setattr("chronosdb.client.worker.handler.OVERDUE_S", 0)
