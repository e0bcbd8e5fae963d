"""The client's log of lost and regained connections."""

import anyio
import pytest

from tests.client.fake_node import node_and_client
from tests.client.virtual_time import both_backends


@both_backends
async def test_an_outage_is_logged_once_and_closing_is_not(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "chronosdb.client")
    async with node_and_client() as (node, db):
        node.down = True
        node.cut_all()
        await anyio.sleep(60)
        node.down = False
        await db.ping()
    assert [(r.levelname, r.message.split(" to ")[0]) for r in caplog.records] == [
        ("WARNING", "lost the connection"),
        ("INFO", "reconnected"),
    ]
