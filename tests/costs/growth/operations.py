"""Runs the calls about events of `tests/public/table.py`, whose work guarantee I40 bounds.

A row is a call and the state of the events that it meets; see `store`. Its name begins with the
method of the client, or with "http." and the route's handler.
"""

from collections.abc import AsyncIterable

from chronosdb.client import Event
from tests.costs.growth.calls import MINE
from tests.costs.growth.table import SETUP
from tests.node.partition import support
from tests.public.table import calls
from tests.support.http_api import Api
from tests.support.secured import ADMIN_TOKEN

BULK = calls("bulk")
SINGLE = calls("single")
DAY_MS = 86_400_000
_OTHER = "other"
_BATCH = 250
_GROUP = "/topics/t/groups/g"
_UNINDEXED_BYTES_MAX = 2**20


async def store(node, db, state, count):
    """Fill topic "t" with events that are pending, cancelled, queued, running, retrying or dead."""
    await db.create_topic("t", max_attempts=1 if state == "dead" else 5, ack_timeout_ms=3_600_000)
    await db.create_group("t", "g")
    due_ms = node.now_ms + DAY_MS if state in {"pending", "cancelled"} else None
    names = [(f"e{n}", "ab"[n % 2]) for n in range(count)]
    names += [(f"{MINE}{n}", MINE) for n in range(5)] + [(_OTHER, _OTHER)]
    events = [
        Event(payload=b"x", message_id=one, key=key, meta={"task": key}, schedule_ts=due_ms)
        for one, key in names
    ]
    for start in range(0, len(events), _BATCH):
        await db.publish_many("t", events[start : start + _BATCH])
    if state == "cancelled":
        await db.cancel_where("t", start=0)
    left = len(events) if state in {"running", "retrying", "dead"} else 0
    api = Api(node, token=ADMIN_TOKEN)
    while left:
        pulled = (await api.post(f"{_GROUP}/pull", limit=_BATCH, wait="1s"))["events"]
        left -= len(pulled)
        if state != "running":
            receipts = [one["receipt"] for one in pulled]
            await api.post(f"{_GROUP}/nack", 204, receipts=receipts, delay="1h")
    await node.advance(31_000)  # A checkpoint saves them, and the indexes catch up.
    await node.wait(1000)


async def _read_unindexed_keys(node, db):
    """Make the first search by key, which also reads the end of the log, whatever the store's size."""
    assert support.state(node).keys.backlog_bytes < _UNINDEXED_BYTES_MAX
    await db.count_pending("t", key=_OTHER)


async def run(name, node, db, count):
    """Make one call on a store of `count` events, as a row for `costs_of`."""
    state, call = (BULK | SINGLE)[name]
    await store(node, db, state, count)
    if name in SINGLE:
        await _read_unindexed_keys(node, db)
    yield SETUP
    result = call(Api(node, token=ADMIN_TOKEN) if name.startswith("http.") else db)
    found = [one async for one in result] if isinstance(result, AsyncIterable) else await result
    assert found not in (0, [], "not_found"), "the call has met no event"
    yield "call"
