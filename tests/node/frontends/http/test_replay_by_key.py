"""A replay by key returns the same pages from the key index as from a scan."""

import pytest

from chronosdb.client import Event
from chronosdb.node.frontends.http import paging
from chronosdb.node.replay import page
from tests.support.http_api import Api, ids

pytestmark = pytest.mark.long

ORDERS = [{"by": by} for by in ("offset", "published", "fired", "scheduled")]


@pytest.mark.parametrize("lookups", [0, 2000])
@pytest.mark.parametrize("order", [*ORDERS, {"by": "fired", "newest_first": True}])
async def test_all_of_a_keys_events_come_in_order(node, db, monkeypatch, order, lookups):
    monkeypatch.setattr(page, "_LOOKUPS_MAX", lookups)
    monkeypatch.setattr(paging, "_PAGE_BYTES", 6000)  # One read holds three of them.
    wanted = [f"e{n}" for n in range(8)]
    for name in wanted:
        await db.publish("t", bytes(1000), message_id=name, key="ann")
        await db.publish_many("t", [Event(payload=b"", key="bob") for _ in range(40)])
    found = ids(await Api(node).pages("/topics/t/replay", key="ann", limit=5, **order))
    assert found == sorted(wanted, reverse="newest_first" in order)
    assert await Api(node).pages("/topics/t/replay", key="nobody", **order) == []
