"""Every call about events, with the bound that guarantee I40 puts on it.

A row is a call and the state of the events that it meets; see `store`. Its name begins with the
method of the client, or with "http:" and the route's handler.
"""

from __future__ import annotations

from collections.abc import AsyncIterable
from operator import attrgetter

from chronosdb.client import Event
from tests.costs.growth.table import SETUP
from tests.node.partition import support
from tests.support.http_api import Api
from tests.support.secured import ADMIN_TOKEN

DAY_MS = 86_400_000
#: The key and name of five events, with the ids "mine0" to "mine4". The many alternate between "a" and "b".
MINE = "mine"
_OTHER = "other"
_BATCH = 250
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
    result = call(Api(node, token=ADMIN_TOKEN) if name.startswith("http:") else db)
    found = [one async for one in result] if isinstance(result, AsyncIterable) else await result
    assert found not in (0, [], "not_found"), "the call has met no event"
    yield "call"


def _ids(count):
    return [(f"e{n}", None) for n in range(count)]


def _db(method, *arguments, **options):
    """Return a call of the client's method, such as "get" or "dlq.retry", on the topic."""
    return lambda db: attrgetter(method)(db)("t", *arguments, **options)


def _http(method, path, **fields):
    return lambda api: api.call(method, f"/topics/t{path}", **fields)


def _in(states, name, call):
    return {f"{name}, {state}": (state, call) for state in states.split()}


async def _replay(db, **options):
    return [one async for one in db.replay("t", **options)]


async def _split(db):
    return await db.split_topic("t", 2)


_GROUP = "/topics/t/groups/g"
_FIRED = "queued running retrying"
_ONE = {"key": MINE}
_FAILED = {"by": "fired", "newest_first": True, "outcome": "failed"}

#: The operations whose work follows the store. Each takes steps within one budget.
BULK = {
    **_in("pending", "pending", _db("pending")),
    **_in("pending", "pending by key", _db("pending", key="a")),
    **_in("pending", "count_pending", _db("count_pending", start=0)),
    **_in("pending", "count_pending by key", _db("count_pending", key="a")),
    **_in("pending", "pending by name", _db("pending", task=MINE)),
    **_in("pending", "count_pending by name", _db("count_pending", task="a")),
    **_in(
        "pending queued retrying",
        "cancel_where by name",
        _db("cancel_where", task="a", retries=True),
    ),
    **_in("running", "cancel_where by a rare name", _db("cancel_where", task=MINE, running=True)),
    **_in("pending", "cancel_where", _db("cancel_where", start=0)),
    **_in("pending queued", "cancel_where by key", _db("cancel_where", key="a", queued=True)),
    **_in("queued retrying", "cancel_where retries", _db("cancel_where", start=0, retries=True)),
    **_in("running", "cancel_where running", _db("cancel_where", start=0, running=True)),
    **_in("pending queued", "cancel_many", _db("cancel_many", _ids(1000), queued=True)),
    **_in("pending", "get_many", _db("get_many", _ids(1000))),
    **_in("cancelled", "restore_cancelled", _db("restore_cancelled", since=0)),
    **_in("pending queued retrying dead", "erase", _db("erase", key="a")),
    **_in("pending queued", "replay", _replay),
    **_in("pending", "replay by due time", lambda db: _replay(db, by="scheduled")),
    **_in("running retrying", "group_events", _db("group_events", "g")),
    **_in("retrying", "retry_now", _db("retry_now", "g")),
    **_in("retrying", "reset_group", _db("reset_group", "g", to="earliest", force=True)),
    **_in("retrying", "delete_group", _db("delete_group", "g")),
    **_in("pending retrying", "split_topic", _split),
    **_in("pending", "delete_topic", _db("delete_topic")),
    **_in("dead", "dlq.list", _db("dlq.list")),
    **_in("dead", "dlq.retry", _db("dlq.retry")),
    **_in("dead", "dlq.retry by name", _db("dlq.retry", task="a")),
    **_in("dead", "dlq.redrive", _db("dlq.redrive")),
    **_in("dead", "dlq.purge", _db("dlq.purge")),
    # These three name one key or id, but search the period's cancels, the oldest retries or the letters.
    **_in("cancelled", "restore_cancelled by key", _db("restore_cancelled", since=0, **_ONE)),
    **_in("retrying", "retry_now by id", _db("retry_now", "g", ids=["mine1"])),
    **_in("dead", "dlq.inspect", _db("dlq.inspect", "mine1")),
    **_in("pending", "http:list_events", _http("GET", "/events", limit=1000)),
    **_in("pending", "http:reschedule_events", _http("POST", "/reschedule", all=True, after="2d")),
    **_in("queued", "http:replay", _http("GET", "/replay", limit=1000)),
    **_in("pending", "http:list_events by text", _http("GET", "/events", contains="é")),
    **_in(
        "pending",
        "http:reschedule_events by name",
        _http("POST", "/reschedule", task="a", after="2d"),
    ),
    **_in("queued", "http:replay by name", _http("GET", "/replay", task="a")),
    **_in("queued dead", "http:replay by outcome", _http("GET", "/replay", **_FAILED)),
    **_in("queued retrying dead", "http:list_tasks", _http("GET", "/tasks")),
    **_in("retrying", "http:list_group_events", _http("GET", "/groups/g/events", limit=1000)),
    **_in("dead", "http:list_dead_letters", _http("GET", "/dead-letters", limit=1000)),
    **_in("dead", "http:list_causes", _http("GET", "/dead-letters/causes")),
    **_in("dead", "http:retry_dead_letters", _http("POST", "/dead-letters/retry", all=True)),
    **_in("dead", "http:purge_dead_letters", _http("POST", "/dead-letters/purge", all=True)),
}

#: The calls about one event or key. Their cost does not follow the store.
SINGLE = {
    **_in("pending queued", "publish", _db("publish", b"", message_id="new", after="1h")),
    **_in(
        "pending", "publish again", _db("publish", b"", message_id="mine1", replace=True, **_ONE)
    ),
    **_in("pending queued dead", "get", _db("get", "mine1")),
    **_in(f"pending {_FIRED} dead", "story", _db("story", "mine1")),
    **_in("pending", "reschedule", _db("reschedule", "mine1", after="2d")),
    **_in(f"pending {_FIRED}", "cancel", _db("cancel", "mine1", running=True)),
    **_in("pending", "pending by a rare key", _db("pending", **_ONE)),
    **_in("pending", "count_pending by a rare key", _db("count_pending", **_ONE)),
    **_in(
        f"pending {_FIRED}", "cancel_where by a rare key", _db("cancel_where", running=True, **_ONE)
    ),
    **_in(f"pending {_FIRED} dead", "erase a rare key", _db("erase", **_ONE)),
    **_in("queued", "replay by a rare key", lambda db: _replay(db, **_ONE)),
    **_in("pending", "http:get_event", _http("GET", "/events/mine1")),
    **_in("pending", "http:cancel_event", _http("DELETE", "/events/mine1")),
    **_in("pending", "http:reschedule_event", _http("PATCH", "/events/mine1", after="2d")),
    **_in("retrying", "http:get_story", _http("GET", "/story", message_id="mine1")),
    **_in("pending", "http:list_events by a rare key", _http("GET", "/events", **_ONE)),
    **_in("pending", "http:count_events", _http("GET", "/count", **_ONE)),
    **_in("pending queued", "http:cancel_events", _http("POST", "/cancel", queued=True, **_ONE)),
    **_in("queued", "http:replay by a rare key", _http("GET", "/replay", **_ONE)),
}


def _named(names, reason):
    return dict.fromkeys(names.split(), reason)


#: Why the other methods and routes have no row.
EXEMPT = {
    **_named(
        "ping stats cluster auth http:whoami http:get_cluster http:get_stats http:get_timeline"
        " http:get_history create_topic update_topic topics topic split_status cancel_split"
        " erasure_status groups group create_group pause_group resume_group evict_member"
        " update_group http:list_topics http:create_topic http:get_topic http:update_topic"
        " http:list_partitions http:get_split http:cancel_split http:describe_erasure"
        " http:list_groups http:get_group http:create_group http:update_group http:pause_group"
        " http:resume_group http:evict_member",
        "It reads metadata or counters, and no events.",
    ),
    **_named(
        "schedules webhooks http:list_schedules http:put_schedule http:get_schedule"
        " http:delete_schedule http:pause_schedule http:resume_schedule http:trigger_schedule"
        " http:list_webhooks http:create_webhook http:get_webhook http:update_webhook"
        " http:rotate_webhook http:delete_webhook consume tail http:pull http:leave http:claim"
        " http:ack http:nack http:release http:extend http:watch_leases",
        "It has a row in table.py.",
    ),
    **_named(
        "publish_many publisher transaction http:publish http:publish_batch",
        "Its work follows the request, whose size is limited. tests/costs/budget counts it.",
    ),
    **_named(
        "http:get_event_by_query http:cancel_event_by_query http:reschedule_event_by_query"
        " http:restore_events http:erase_key http:retry_now http:reset_group http:delete_group"
        " http:delete_topic http:split_topic",
        "It makes the same requests as a call that has a row, and formats no events.",
    ),
}
