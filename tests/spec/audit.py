"""Compares every listing, count, lag and story with the model."""

from collections import Counter

import trio

from chronosdb.wire.errors import Timeout
from tests.spec.model import STATUSES, TASKS, UNFINISHED
from tests.spec.world import TOPIC, to_hours, to_ms
from tests.support.kafka import records_in

#: How long background work, such as writing a dead letter, may take.
PATIENCE_S = 30


class Disagreement(AssertionError):
    """The product did something that the model does not allow."""

    def __init__(self, subject, found, allowed):
        super().__init__(f"{subject}: found {found!r}, but the model allows {allowed!r}")
        self.subject = subject


def expect(subject, found, allowed):
    """Check an answer against a set or a range of allowed ones, or against the only one."""
    if not (found in allowed if isinstance(allowed, set | range) else found == allowed):
        raise Disagreement(subject, found, allowed)


async def eventually(check, *args):
    """Repeat a check of something that happens in the background, until it passes."""
    pause_s = 0.1
    deadline_s = trio.current_time() + PATIENCE_S
    while True:
        try:
            return await check(*args)
        except Disagreement:
            if trio.current_time() > deadline_s:
                raise
        await trio.sleep(pause_s)
        pause_s *= 2


async def everything(world, model):
    await eventually(stored, world, model)
    await fired(world, model)
    await eventually(letters, world, model)
    for group in model.groups.values():
        await eventually(progress, world, model, group)
    await eventually(jobs, world, model)
    for message_id, key in dict.fromkeys((one.content.id, one.key) for one in model.events):
        if message_id is not None:
            await story(world, model, message_id, key)
    if model.erased_texts and (await world.db.erasure_status(TOPIC)).done:
        expect("erased texts", world.holders(model.erased_texts), {})


async def stored(world, model):
    """Check the pending events, and a replay of all events."""
    found = [
        (one.partition, one.offset, to_hours(one.schedule_ts), one.payload)
        async for one in world.db.pending(TOPIC)
    ]
    wanted = [
        (one.partition, one.offset, to_hours(to_ms(one.due)), one.content.payload)
        for one in model.pending()
    ]
    expect("pending", found, wanted)
    found = [(one.partition, one.offset) async for one in world.db.pending(TOPIC, task=TASKS[1])]
    wanted = [(one.partition, one.offset) for one in model.pending(task=TASKS[1])]
    expect("pending by name", found, wanted)
    replayed = {
        (one.partition, one.offset): (one.state, one.payload, one.meta.get("h"))
        async for one in world.db.replay(TOPIC)
    }
    for event in model.events:
        row = event.state, event.content.payload, event.content.header
        allowed = {None} if event.erased else {row, None} if model.is_carried(event) else {row}
        expect("replay", replayed.pop((event.partition, event.offset), None), allowed)
    expect("replay of unknown events", replayed, {})
    cancels = [(one.partition, one.offset) async for one in world.db.replay(TOPIC, by="cancelled")]
    for event in model.events:
        times = int(event.state == "cancelled" and not event.erased)
        allowed = range(0 if event.removable else times, times + 1)
        expect("replay by cancelled", cancels.count((event.partition, event.offset)), allowed)


async def fired(world, model):
    """Check the delivery order, and tell the model what retention and compaction have left of it."""
    found = [
        (one.partition, one.position, one.offset)
        async for one in world.db.replay(TOPIC, by="fired")
    ]
    events = {
        (event.partition, event.position, event.offset): event
        for fired in model.fired
        for event in fired
        if not event.erased
    }
    expect("replay by fired", [one for one in found if one not in events], [])
    missing = model.saw_fired({events[one] for one in found})
    is_tombstone = missing and missing[0].is_tombstone
    expect("removed tombstone" if is_tombstone else "removed event", missing, [])


async def raced(world, model, first, stored):
    """Tell the model the order of the events that raced; see `Model.saw_race`."""
    replay = world.db.replay(TOPIC, by="fired")
    offsets = [one.offset async for one in replay if one.position >= first]
    if not model.saw_race(first, stored, offsets):
        raise Disagreement("events that raced", offsets, model.fired[0][first:])


async def fetched(world, model, partition):
    """Check what a Kafka consumer reads from the start of a partition."""
    found = {}
    events = model.fired[partition]
    end = model.end_position(partition)
    offset = next((event.position for event in events if not event.removable), end)
    async with world.kafka(partition) as raw:
        while offset < end:
            result = await raw.fetch(offset, partition=partition)
            expect("fetch", (result.error_code, result.high_watermark), (0, end))
            values = {one.offset: one.value or b"" for one in records_in(result.records or b"")}
            found |= values
            offset = max(offset, *values, 0) + 1
    for event in events:
        is_hidden = event.erased or event.only_for or model.is_expired(event)
        allowed = {None} if is_hidden else {event.content.payload}
        value = found.pop(event.position, None)
        expect("fetch", value, allowed | {None} if event.removable else allowed)
    expect("fetch of moved events", found, {})


async def letters(world, model):
    found = [
        (one.message_id, one.group, one.payload, one.reason if one.offset >= 0 else "")
        async for one in world.db.dlq.list(TOPIC)
    ]
    named = {one.content.id for one in model.events} | {one.content.id for one in model.letters}
    found = [(name if name in named else "", *rest) for name, *rest in found]
    wanted = [
        (one.content.id or "", one.group, one.content.payload, one.reason)
        for one in model.listed_letters()
    ]
    expect("dead letters", sorted(found), sorted(wanted))
    found = [one.payload async for one in world.db.dlq.list(TOPIC, task=TASKS[0])]
    wanted = [one.content.payload for one in model.listed_letters() if one.content.task == TASKS[0]]
    expect("dead letters by name", sorted(found), sorted(wanted))


async def jobs(world, model):
    """Check the name and the status of each fired event, and that the table by name counts them."""
    api = world.api()
    table = await api.get(f"/topics/{TOPIC}/tasks", since=0)
    listed = await api.pages(f"/topics/{TOPIC}/replay", by="fired", outcomes=True)
    events = {(one.partition, one.offset): one for one in model.events}
    for found in listed:
        event = events[found["partition"], found["offset"]]
        expect("job's name", found.get("task"), event.content.task)
        endings = [model.status(group, event) for group in model.groups.values()]
        is_old = model.now - event.published > model.settings.window
        if is_old and model.settings.cleanup == "compact":
            place = found["partition"], found["offset"]
            told = await world.db.story(TOPIC, found["message_id"], place=place)
            if found["status"] == "unknown" or told is None or told.position is None:
                continue  # Compaction has dropped the notes of its ending.
        if any(group.outcomes[event].successor for group in model.groups.values()):
            continue  # Its copy stands for it.
        if "failed" in (found["status"], *endings):
            expect("job's failure", (found["status"], "failed" in endings), ("failed", True))
        if found["status"] == "succeeded":
            expect("job's success", [one for one in endings if one in {*UNFINISHED, "retried"}], [])
    counted = {
        (row["task"], status): count
        for row in table["tasks"]
        for status, count in row["statuses"].items()
    }
    if not (table["more"] or any(one.only_for for one in model.events)):  # A copy counts once.
        expect(
            "table by name", counted, Counter((one.get("task"), one["status"]) for one in listed)
        )


async def progress(world, model, group):
    """Check a group's lag, controls, and running and retrying events."""
    info = await world.db.group(TOPIC, group.name)
    expect("lag", info.lag, model.lag(group))
    expect("group", (info.mode, info.controls.paused), (group.mode, group.paused))
    found = [
        (one.event.partition, one.event.offset, one.outcome.state, one.outcome.attempt)
        async for one in world.db.group_events(TOPIC, group.name)
    ]
    active = [(event, group.outcomes[event]) for event in model.unfinished(group)]
    wanted = [
        (e.partition, e.offset, o.state, o.attempt) for e, o in active if o.state != "waiting"
    ]
    expect("group events", found, wanted)


async def story(world, model, message_id, key):
    told = await world.db.story(TOPIC, message_id, key=key)
    if model.may_be_found(message_id):
        return
    event = next(iter(model.named(message_id, key)), None)
    place = told and (told.event.partition, told.event.offset, told.event.state)
    expect("story", place, event and (event.partition, event.offset, event.state))
    if event is None or event.state != "fired":
        return
    expect("story's groups", [one.group for one in told.groups], sorted(model.groups))
    for found in told.groups:
        group = model.groups[found.group]
        last, outcome = model.latest(group, event)
        state = model.state(group, last)
        allowed = {state, "expired", outcome.state} if last.withdrawn_late else {state}
        expect("story's state", found.state, allowed)
        expect("story's stop", found.stop_ts is not None, outcome.is_stopping)
        if state in UNFINISHED[1:]:
            expect("story's attempt", found.attempt, outcome.attempt)
        if group.consumer == "http":  # Buffered events count too, which the model does not know.
            is_held = state in {"waiting", "retrying"} and model.is_at_limit(group, last)
            expect("story's key limit", found.key_limited, is_held)
        if found.state not in {"waiting", "retrying"}:
            expect("story's hold", found.held_by, None)
        failures = [(one.attempt, one.reason) for one in found.failures]
        expect("story's failures", failures, model.failures(group, event))
        is_old = model.now - event.published > model.settings.window
        if not (is_old and model.settings.cleanup == "compact" and found.status == "unknown"):
            _status(found, model, group, last)
        _history(found, group, outcome)
    if told.groups:
        await _wait(world, told, message_id, key)


def _status(found, model, group, event):
    """Check a job's status, with the result that follows from it (I45)."""
    outcome = group.outcomes[event]
    allowed = {model.status(group, event)}
    # An expired event is settled when a consumer reaches it, which may be before a reset.
    if event.withdrawn_late or (allowed == {"skipped"} and model.is_expired(event)):
        allowed |= {"expired", STATUSES.get(outcome.state, outcome.state)}
    expect("story's status", found.status, allowed)
    expect("story's result", found.result, outcome.result if found.status == "succeeded" else None)


async def _wait(world, told, message_id, key):
    """Check that a wait returns if, and only if, the job has ended in every group."""
    has_ended = not any(one.status in UNFINISHED for one in told.groups)
    place = told.event.partition, told.event.offset
    try:
        ended = await world.db.wait(TOPIC, message_id, key=key, place=place, timeout=0.2)
    except Timeout:
        ended = None
    expect("wait", ended and ended.status, told.status if has_ended else None)


def _history(found, group, outcome):
    """Check a history. It may also have attempts that the node has ended, and earlier letters'."""
    attempts = [(one.attempt, one.ended_as) for one in found.attempts]
    if not group.has_history:
        expect("story's attempts", attempts, [])
    for known in outcome.attempts[-1:]:
        expect("story's last attempt", known, set(attempts))


async def erased(world, model):
    """Wait until the erasures are reported done, and search every disk."""

    async def is_done():
        expect("erasure status", (await world.db.erasure_status(TOPIC)).done, True)

    await world.revive()
    await eventually(is_done)
    expect("erased texts", world.holders(model.erased_texts), {})
