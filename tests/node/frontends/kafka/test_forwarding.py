"""The headers that a record was delivered with have no effect when it is produced again."""

import pytest
import trio

from chronosdb.node.frontends.kafka.schema import ErrorCode
from tests.support.kafka import record, records_in

DELAY = "chronos-delay-ms"
TIME = "chronos-schedule-ts"
ID = "chronos-event-id"


async def fetched(raw, offset=0):
    return records_in((await raw.fetch(offset, wait_s=60)).records)


async def test_a_native_event_can_be_retried_and_split(db, raw):
    await db.publish("t", b"a b", message_id="job;7")
    [job] = await fetched(raw)
    await raw.produce(*(record(value, headers=job.headers) for value in (b"a b", b"a", b"b")))
    copies = await fetched(raw, 1)
    assert [copy.value for copy in copies] == [b"a b", b"a", b"b"]
    assert [copy.headers for copy in copies] == [job.headers] * 3


@pytest.mark.parametrize("collect", [list, sorted, lambda headers: list(dict(headers).items())])
@pytest.mark.parametrize(
    "headers",
    [
        [(DELAY, b"5000"), (ID, b"a"), ("h", None)],
        [(DELAY, b"1000"), (DELAY, b"5000")],
        [(DELAY, b"5000"), ("h", b"1"), ("h", b"2")],
    ],
)
async def test_a_delay_applies_at_the_first_stage_only(raw, collect, headers):
    await raw.produce(record(headers=headers))
    for stage in range(3):
        [found] = await fetched(raw, stage)
        result = await raw.produce(record(headers=collect(found.headers)))
        assert result.base_offset == stage + 1


SETTERS = {
    "append": lambda headers, new: [*headers, new],
    "prepend": lambda headers, new: [new, *headers],
    "remove and add": lambda headers, new: [*(h for h in headers if h[0] != new[0]), new],
    "update": lambda headers, new: list(dict([*headers, new]).items()),
}


@pytest.mark.parametrize("how", SETTERS)
async def test_a_time_that_the_consumer_sets_applies(node, raw, how):
    await raw.produce(record(event_id="a", delay_ms=1000))
    # Updating a header to the value that it has changes nothing.
    waits = [(DELAY, 2000), (DELAY, 2000 + (how == "update")), (TIME, 3000), (DELAY, 500)]
    [found] = await fetched(raw)
    for stage, (name, wait_ms) in enumerate([*waits, (TIME, 700)], 1):
        due_ms = node.now_ms + wait_ms
        new = (name, b"%d" % (due_ms if name == TIME else wait_ms))
        await raw.produce(record(headers=SETTERS[how](found.headers, new)))
        [found] = await fetched(raw, stage)
        assert 0 <= node.now_ms - due_ms <= 3
        assert [header for header in found.headers if header[0] == name] == [new]


@pytest.mark.parametrize("new_id", [b"retry-1", b"a"])
async def test_an_id_that_the_consumer_sets_applies(db, raw, new_id):
    await raw.produce(record(event_id="a"))
    [found] = await fetched(raw)
    for _ in range(2):
        await raw.produce(record(headers=SETTERS["remove and add"](found.headers, (ID, new_id))))
    assert len(await raw.values()) == (1 if new_id == b"a" else 2)
    assert await db.get("t", new_id.decode()) is not None


async def test_a_forwarded_tombstone_is_stored_and_cancels_nothing(db, raw):
    await db.publish("t", b"old", message_id="a")
    [found] = await fetched(raw)
    await db.publish("t", b"new", message_id="a", after=60, replace=True)
    await raw.produce(record(None, headers=found.headers))
    await trio.sleep(1)
    assert await raw.values(1) == {1: None}
    assert (await db.get("t", "a")).state == "pending"


async def test_a_malformed_time_from_the_consumer_is_still_refused(db, raw):
    await db.publish("t", b"x")
    [found] = await fetched(raw)
    for header in ((DELAY, b"soon"), ("chronos-delay", b"5")):
        result = await raw.produce(record(headers=[*found.headers, header]))
        assert result.error_code == ErrorCode.invalid_record
