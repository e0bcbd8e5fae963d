"""Whose fault a failure is: the endpoint's, a key's or the event's."""

from random import Random

import pytest
import trio

from chronosdb.client import Event
from tests.support.soak import soak, soak_after
from tests.support.webhooks import URL, after, hang, hooked, letters, problems, publish

pytestmark = pytest.mark.usefixtures("steady")


async def state(db):
    return (await db.webhooks.get("t", "g")).status.state


@pytest.mark.long
async def test_a_quiet_webhooks_only_event_uses_its_attempts_by_timing_out(db, net):
    net.receiver.respond = hang
    await db.webhooks.create("t", "g", URL, timeout=2, max_attempts=2)
    await publish(db, 1)
    await trio.sleep(60)
    assert await letters(db) == {"e0": "timeout"}
    assert len(net.receiver.calls) == 3


@pytest.mark.long
@pytest.mark.parametrize(
    ("respond", "count", "options"),
    [(hang, 5, {}), (after(0, 503), 1, {}), (after(0, 503), 5, {"key": "only"})],
    ids=["hangs", "one event", "one key"],
)
async def test_an_outage_makes_no_dead_letter_at_one_call_at_a_time(
    db, net, respond, count, options
):
    await db.webhooks.create("t", "g", URL, timeout=5, max_attempts=1, concurrency=1)
    await publish(db, 1, "before", key="other")
    await net.receiver.until(1)
    net.receiver.respond = respond
    await publish(db, count, **options)
    await trio.sleep(200)
    assert len(await problems(db)) == 1
    net.receiver.respond = after(0)
    await net.receiver.until(1 + count, within_s=200)
    assert await letters(db) == {}
    assert await problems(db) == {}


async def healthy_calls(clock, mode, broken):
    """Count the calls for nine tenants in ten seconds, while the tenth's get `broken`."""
    async with hooked(clock, partitions=1) as (_, db, net):
        healthy = after(0.2)
        net.receiver.respond = lambda c: (broken if c.headers["chronos-key"] == "0" else healthy)(c)
        await db.publish_many("t", [Event(payload=b"", key=str(n % 10)) for n in range(1000)])
        await db.webhooks.create("t", "g", URL, mode=mode, timeout=1, concurrency=8)
        await trio.sleep(3)
        before = len(net.receiver.accepted)
        states = set()
        for _ in range(10):
            await trio.sleep(1)
            states.add(await state(db))
        assert states == {"active"}
        done = [call for call in net.receiver.calls if call.status == 204][before:]
        return sum(call.headers["chronos-key"] != "0" for call in done)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["fair", soak("shared")])
@pytest.mark.parametrize(
    "broken",
    [
        pytest.param(hang, id="hangs"),
        pytest.param(after(0.2, 503), id="503"),
        pytest.param(after(0.2, (503, {"retry-after": 60})), id="pause", marks=pytest.mark.soak),
    ],
)
async def test_with_one_of_ten_tenants_failing_the_others_keep_their_rate(clock, mode, broken):
    usual = 10 * 8 / 0.2 * 0.9
    assert await healthy_calls(clock, mode, broken) >= 0.9 * usual


@pytest.mark.long
async def test_a_failing_keys_events_use_their_attempts_while_others_get_through(db, net):
    net.receiver.respond = lambda call: 503 if call.id.startswith("bad") else 200
    await db.webhooks.create("t", "g", URL, max_attempts=1)
    await publish(db, 5, "bad", key="broken")
    for n in range(60):
        await publish(db, 1, f"good{n}-", key="healthy", after=n)
    await net.receiver.until(60, within_s=60)
    assert await letters(db) == {f"bad{n}": "HTTP 503" for n in range(5)}


@pytest.mark.long
async def test_the_probes_of_an_endpoint_that_is_down_are_fresh_events(clock):
    async with hooked(clock, partitions=1) as (_, db, net):
        net.receiver.respond = lambda _: 503
        await publish(db, 60)
        await db.webhooks.create("t", "g", URL, concurrency=4)
        await trio.sleep(120)
        ids = [call.id for call in net.receiver.calls]
        assert await state(db) == "down"
        assert len(ids) > 10
        assert len(set(ids)) == len(ids)


async def test_one_events_410_pauses_the_webhook_only_once(db, net):
    net.receiver.respond = lambda call: 410 if call.id == "gone0" else 200
    await db.webhooks.create("t", "g", URL, max_attempts=1, concurrency=1)
    await publish(db, 1, "gone")
    await trio.sleep(1)
    await publish(db, 3)
    assert await state(db) == "paused"
    await db.resume_group("t", "g")
    await net.receiver.until(3, within_s=1)
    assert await letters(db) == {"gone0": "HTTP 410"}
    assert await state(db) == "active"


@pytest.mark.long
async def test_retry_after_never_shortens_the_backoff(db, net):
    net.receiver.respond = lambda _: (500, {"retry-after": 12})
    await db.webhooks.create("t", "g", URL)
    await publish(db, 1)
    await trio.sleep(90)
    start, *later = (call.at_ms / 1000 for call in net.receiver.calls)
    first, second, third, fourth = (b - a for a, b in zip([start, *later], later, strict=False))
    assert round(first) == 12
    assert round(second) == 12
    assert (16 <= third <= 20.1) == 1
    assert (fourth >= 32) == 1


async def test_a_webhook_whose_calls_all_fail_is_a_problem_until_one_succeeds(db, net):
    net.receiver.respond = lambda _: 401
    await db.webhooks.create("t", "g", URL)
    await publish(db, 4)
    await trio.sleep(1)
    assert await problems(db) == {}
    await trio.sleep(5)
    assert "is failing: HTTP 401" in (await problems(db))["webhook_failing"]
    net.receiver.respond = lambda _: 200
    await net.receiver.until(1)
    assert await problems(db) == {}


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(10, [173, *range(30)]))
async def test_no_outage_behind_a_gateway_uses_an_attempt(clock, seed):
    rng = Random(seed)
    outage = rng.choice([hang, after(0, 504), after(3, 504), after(0, 502), after(1, 522)])
    async with hooked(clock) as (_, db, net):
        concurrency = rng.choice([1, 16])
        await db.webhooks.create("t", "g", URL, timeout=5, max_attempts=1, concurrency=concurrency)
        await publish(db, before := rng.randrange(2), "before")
        await net.receiver.until(before)
        net.receiver.respond_to_all(outage)
        for n in range(count := rng.randint(1, 4)):
            await publish(db, 1, f"e{n}-", key=rng.choice([None, "k"]), after=rng.randrange(8))
        await trio.sleep(rng.uniform(1, 90))
        net.receiver.respond_to_all(after(0))
        await trio.sleep(120)
        assert await letters(db) == {}
        assert len(net.receiver.accepted) == before + count


async def test_a_retry_that_meets_the_start_of_an_outage_uses_no_attempt(db, net):
    statuses = iter([500, 503, 503, 204])
    net.receiver.respond = lambda _: next(statuses)
    await db.webhooks.create("t", "g", URL, max_attempts=2)
    await publish(db, 1)
    await net.receiver.until(1, within_s=60)


@pytest.mark.long
@pytest.mark.parametrize(("status", "problem"), [(422, "webhook_failing"), (503, "webhook_down")])
async def test_a_problem_ends_when_nothing_waits_and_returns_with_a_failure(
    db, net, status, problem
):
    net.receiver.respond = lambda _: status
    await db.webhooks.create("t", "g", URL, backoff="1h")
    await publish(db, 5)
    await trio.sleep(60.5)  # Probes begin at whole seconds, and the cancel would skip one.
    assert list(await problems(db)) == [problem]
    assert await db.cancel_where("t", queued=True, retries=True) == 5
    await trio.sleep(11)
    assert await problems(db) == {}
    await publish(db, 1, "later")
    await trio.sleep(30)
    assert list(await problems(db)) == [problem]
