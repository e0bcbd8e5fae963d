"""How a webhook treats an endpoint that rejects events, is busy, is gone or is down."""

from email.utils import formatdate
from itertools import pairwise

import pytest
import trio

from chronosdb.node.frontends.webhooks import capacity, pace, sender
from tests.support.in_process import START_MS
from tests.support.soak import soak
from tests.support.webhooks import (
    ADDRESS,
    URL,
    Receiver,
    after,
    hang,
    hooked,
    letters,
    problems,
    publish,
)

pytestmark = pytest.mark.usefixtures("steady")


def gaps_s(calls):
    return [(later.at_ms - call.at_ms) / 1000 for call, later in pairwise(calls)]


async def test_a_rejected_event_is_retried_and_ends_as_a_dead_letter(db, net):
    net.receiver.respond = lambda call: 500 if call.id == "e0" else 200
    await db.webhooks.create("t", "g", URL, max_attempts=3)
    await publish(db, 2)
    await trio.sleep(20)
    first, second = gaps_s([call for call in net.receiver.calls if call.id == "e0"])
    assert 4 <= first <= 5.1
    assert 8 <= second <= 10.1
    assert await letters(db) == {"e0": "HTTP 500"}
    assert net.receiver.accepted == ["e1"]
    net.receiver.respond = lambda _: 200
    await db.dlq.retry("t")
    await net.receiver.until(2, within_s=1)


async def test_retries_span_days_unless_the_topic_says_otherwise(db):
    one = (await db.webhooks.create("t", "g", URL)).webhook
    delays = [min(one.backoff_ms * 2**n, one.backoff_max_ms) for n in range(one.max_attempts - 1)]
    assert 3 < sum(delays) / 86_400_000 < 4
    await db.create_topic("u", max_attempts=2, backoff_ms=10)
    one = (await db.webhooks.create("u", "g", URL, backoff_max=1)).webhook
    assert one.max_attempts == 2
    assert one.backoff_ms == 10
    assert one.backoff_max_ms == 1000


@pytest.mark.long
@pytest.mark.parametrize(
    "outage", ["refused", 503, soak("unresolved"), soak("hangs"), soak(429), soak(502)]
)
async def test_a_ten_minute_outage_is_probed_and_makes_no_dead_letter(db, net, outage):
    receiver = net.receiver
    await db.webhooks.create("t", "g", URL, max_attempts=1)
    await publish(db, 1, "before")
    await receiver.until(1)
    await receiver.disconnect()
    if outage in {"refused", "unresolved"}:
        (net.servers if outage == "refused" else net.names).clear()
    receiver.respond = after(31, 500) if outage == "hangs" else after(0.1, outage)
    await publish(db, 100)
    await trio.sleep(100)
    early = len(receiver.calls)
    probes = (await db.webhooks.get("t", "g")).status.failed
    await trio.sleep(500)
    status = (await db.webhooks.get("t", "g")).status
    assert status.state == "down"
    assert list(await problems(db)) == ["webhook_down"]
    assert 5 < status.failed - probes < (200 if isinstance(outage, int) else 20)
    assert all(call.concurrent == 1 for call in receiver.calls[early:])

    net.servers[ADDRESS] = receiver.serve
    net.names["app.example"] = [ADDRESS]
    receiver.respond = after(0.1)
    await receiver.until(40, within_s=65)
    await receiver.until(101, within_s=300)
    assert await letters(db) == {}
    assert await problems(db) == {}
    assert (await db.webhooks.get("t", "g")).status.state == "active"


@pytest.mark.long
@pytest.mark.parametrize(("status", "most"), [(429, 8), soak(503, 12)])
async def test_a_busy_endpoint_gets_fewer_calls_until_it_recovers(clock, status, most):
    """A 503 slows the webhook only if the next response fails too, so it overshoots further."""

    async def respond(call):
        await trio.sleep(0.1)
        return status if call.concurrent > capacity else 200

    async with hooked(clock) as (_, db, net):
        net.receiver.respond = respond
        capacity = 4
        await publish(db, 300)
        await db.webhooks.create("t", "g", URL)
        await net.receiver.until(100)
        assert (await db.webhooks.get("t", "g")).status.state == "slowed"
        assert max(call.concurrent for call in net.receiver.calls[40:]) <= most
        capacity = 99
        await net.receiver.until(300)
        assert max(call.concurrent for call in net.receiver.calls[200:]) == 16


@pytest.mark.parametrize(("status", "as_date"), [(429, False), (503, True)])
async def test_retry_after_holds_back_every_event(node, db, net, status, as_date):
    await db.webhooks.create("t", "g", URL)
    value = formatdate(node.now_ms // 1000 + 21, usegmt=True) if as_date else 20
    net.receiver.respond = lambda _: (status, {"Retry-After": value})
    await publish(db, 1)
    await trio.sleep(1)
    net.receiver.respond = lambda _: 200
    await publish(db, 3, "later")
    await net.receiver.until(4, within_s=21)
    assert gaps_s(net.receiver.calls)[0] >= 20


async def test_retry_after_on_a_rejection_delays_only_its_event(db, net):
    net.receiver.respond = lambda call: (409, {"retry-after": 20}) if call.id == "e0" else 200
    await db.webhooks.create("t", "g", URL, concurrency=1)
    await publish(db, 2)
    await net.receiver.until(1, within_s=1)
    await trio.sleep(21)
    assert gaps_s([c for c in net.receiver.calls if c.id == "e0"]) == [pytest.approx(20, abs=0.1)]


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        (b"120", 120),
        (b"9" * 5000, 86_400),
        (formatdate(START_MS / 1000 + 5).encode(), 5),
        (b"Sun Nov  6 08:49:37 2094", 86_400),
        (b"Sunday, 06-Nov-94 08:49:37 GMT", 0),
        *(
            (value, 0)
            for value in (b"", b"-1", b"soon", b"\xff", b"1 Jan 99999999999999999999 0:0")
        ),
    ],
    ids=range(10),
)
def test_retry_after_is_parsed_and_capped(value, seconds):
    assert pace.retry_after_s(value, START_MS) == seconds


@pytest.mark.long
async def test_gone_pauses_the_group_and_keeps_its_events(node, db, net):
    net.receiver.respond = lambda _: 410
    await db.webhooks.create("t", "g", URL, max_attempts=1, concurrency=1)
    await publish(db, 3)
    await trio.sleep(1)
    await node.restart()
    await trio.sleep(60)
    assert len(net.receiver.calls) == 1
    assert "410" in (await db.group("t", "g")).controls.pause_reason
    assert "chronos webhook resume t g" in (await problems(db))["webhook_stopped"]

    net.receiver.respond = lambda _: 200
    await db.resume_group("t", "g")
    await net.receiver.until(3, within_s=1)
    await db.pause_group("t", "g", reason="deploy")
    status = (await db.webhooks.get("t", "g")).status
    assert status.state == "paused"
    assert status.detail == "deploy"
    assert await problems(db) == {}


@pytest.mark.long
async def test_an_event_that_hangs_its_receiver_ends_as_a_dead_letter(db, net):
    net.receiver.respond = lambda call: hang(call) if call.id == "bad0" else 200
    await db.webhooks.create("t", "g", URL, timeout=1, max_attempts=2, backoff=1)
    await publish(db, 1, "bad")
    for n in range(20):
        await publish(db, 1, f"good{n}-", after=n / 2)
    await net.receiver.until(20, within_s=11)
    assert await letters(db) == {"bad0": "timeout"}


@pytest.mark.long
async def test_probes_get_past_events_that_always_fail(clock):
    async with hooked(clock, partitions=1) as (_, db, net):
        net.receiver.respond = lambda call: 502 if call.id.startswith("bad") else 200
        await db.webhooks.create("t", "g", URL)
        await publish(db, 8, "bad")
        await publish(db, 1, after=100)
        await net.receiver.until(1, within_s=110)


@pytest.mark.long
async def test_one_hung_endpoint_delays_no_other_group(db, net):
    hung = Receiver()
    hung.respond = hang
    net.names["hung.example"] = ["192.0.2.2"]
    net.servers["192.0.2.2"] = hung.serve
    await db.webhooks.create("t", "hung", "http://hung.example/", concurrency=20)
    await db.webhooks.create("t", "g", URL)
    for n in range(40):
        await publish(db, 1, f"e{n}-", after=1 + n)
    await net.receiver.until(40)
    assert len(hung.calls) >= 20
    assert max(c.at_ms - int(c.headers["chronos-schedule-ts"]) for c in net.receiver.calls) <= 2


@pytest.mark.long
async def test_a_slow_call_outlasts_its_lease(db, net):
    net.receiver.respond = after(50)
    await db.webhooks.create("t", "g", URL, timeout="1m")
    await publish(db, 1)
    await trio.sleep(60)
    assert net.receiver.accepted == ["e0"]
    assert len(net.receiver.calls) == 1


async def test_a_keyed_webhook_keeps_each_keys_order_through_failures(db, net):
    failures = {"a1": 500, "b0": 503}
    net.receiver.respond = lambda call: failures.pop(call.id, 200)
    for key in "ab":
        await publish(db, 4, key, key=key)
    await db.webhooks.create("t", "g", URL, mode="keyed")
    await net.receiver.until(8)
    by_key = sorted(net.receiver.accepted, key=lambda name: name[0])
    assert by_key == [f"{key}{n}" for key in "ab" for n in range(4)]


async def test_a_fair_webhook_lets_keys_take_turns(clock):
    async with hooked(clock, partitions=1) as (_, db, net):
        await publish(db, 10, "a", key="a")
        await publish(db, 1, "b", key="b")
        await db.webhooks.create("t", "g", URL, mode="fair", concurrency=1)
        await net.receiver.until(11)
        assert "b0" in net.receiver.accepted[:3]


@pytest.mark.long
async def test_the_rate_is_the_groups_and_can_be_changed(db, net):
    await publish(db, 60)
    await db.webhooks.create("t", "g", URL, rate=2)
    await trio.sleep(10)
    assert 18 <= len(net.receiver.calls) <= 23
    assert (await db.webhooks.update("t", "g", rate=0)).rate is None
    await net.receiver.until(60, within_s=2)


@pytest.mark.long
async def test_large_events_bound_the_calls_in_progress(clock, monkeypatch):
    monkeypatch.setattr(capacity, "_OWN_BYTES_MAX", 2_000_000)
    async with hooked(clock) as (_, db, net):
        net.receiver.respond = after(1)
        for _ in range(6):
            await db.publish("t", bytes(1_100_000))
        await db.webhooks.create("t", "g", URL)
        await net.receiver.until(6)
        assert max(call.concurrent for call in net.receiver.calls) == 2


async def test_headers_count_towards_the_memory_of_calls(clock, monkeypatch):
    monkeypatch.setattr(capacity, "_OWN_BYTES_MAX", 20_000)
    async with hooked(clock) as (_, db, net):
        net.receiver.respond = after(1)
        await db.webhooks.create("t", "g", URL)
        for n in range(6):
            await publish(db, 1, f"e{n}", meta={"text": "x" * 2000})
            await trio.sleep(0.1)
        assert len(net.receiver.calls) == 2
        await net.receiver.until(6)


@pytest.mark.long
async def test_hung_endpoints_leave_memory_for_a_healthy_webhook(clock, monkeypatch):
    monkeypatch.setattr(capacity, "_TIGHT_BYTES", 3000)
    monkeypatch.setattr(capacity, "_BYTES_MAX", 12_000)
    async with hooked(clock) as (_, db, net):
        net.receiver.respond = lambda call: 204 if call.target == "/due" else hang(call)
        await db.webhooks.create("t", "healthy", URL)
        for name in "abc":
            await db.webhooks.create("t", name, URL + "/hung")
        for _ in range(12):
            await db.publish("t", bytes(1000))
            await trio.sleep(0.1)
        await net.receiver.until(12, within_s=1)
        assert 3 <= len(net.receiver.calls) - 12 <= 6


async def test_webhooks_wait_while_their_memory_is_used_up(clock, monkeypatch):
    monkeypatch.setattr(capacity, "_BYTES_MAX", 1000)
    async with hooked(clock) as (_, db, net):
        net.receiver.respond = after(2)
        await db.publish("t", bytes(1000))
        for name in "ab":
            await db.webhooks.create("t", name, URL)
            await trio.sleep(0.5)
        await trio.sleep(4)
        assert [(call.concurrent, call.status) for call in net.receiver.calls] == [(1, 204)] * 2


async def test_webhooks_share_the_calls_of_their_node(clock, monkeypatch, caplog):
    monkeypatch.setattr(capacity, "CALLS_MAX", 10)
    async with hooked(clock) as (_, db, net):
        net.receiver.respond = hang
        for name, concurrency in (("a", 2), ("b", 50), ("c", 1000)):
            await db.webhooks.create("t", name, URL, concurrency=concurrency)
        await publish(db, 12)
        await trio.sleep(1)
        assert [one.status.in_flight for one in await db.webhooks.list()] == [2, 4, 4]
        assert "each is limited to 4" in caplog.text


@pytest.mark.parametrize(("takes_s", "calls"), [(1, 1), (5.5, 1), (20, 2)])
async def test_a_stopping_node_finishes_a_call_or_returns_its_event(node, db, net, takes_s, calls):
    net.receiver.respond = after(takes_s)
    await db.webhooks.create("t", "g", URL, max_attempts=1)
    await publish(db, 1)
    await trio.sleep(0.1)
    await node.restart()
    await trio.sleep(30)
    assert len(net.receiver.calls) == calls
    assert await letters(db) == {}
    assert (await db.group("t", "g")).lag == 0


async def test_a_bug_in_a_sender_does_not_stop_the_node(db, net, monkeypatch, caplog):
    await db.webhooks.create("t", "g", URL)
    with monkeypatch.context() as patched:
        patched.setattr(sender, "request_headers", None)
        await publish(db, 1)
        await trio.sleep(0.5)
    await net.receiver.until(1)
    assert "unexpected error in the sender of webhook t/g" in caplog.text


async def test_a_webhook_waits_for_its_rate_without_spinning(db, net):
    """Virtual time passes only while all tasks wait."""
    await db.webhooks.create("t", "g", URL, rate=1)
    for n in range(4):
        await publish(db, 2, f"e{n}-", after=n * 1.7)
    await net.receiver.until(8, within_s=30)
