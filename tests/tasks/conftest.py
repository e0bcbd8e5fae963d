"""Here, `db` is a client of the in-process broker, and `jobs` an application without tasks."""

import pytest

from chronosdb.tasks import Tasks


@pytest.fixture
async def db(chronos_broker):
    async with chronos_broker.connect() as client:
        yield client


@pytest.fixture
def jobs():
    return Tasks("app")
