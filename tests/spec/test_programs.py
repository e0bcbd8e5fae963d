"""Short programs in which features meet. The model says what each must do."""

from contextlib import nullcontext
from dataclasses import replace
from functools import partialmethod

import pytest
from msgspec import structs

from chronosdb.client import Client
from chronosdb.wire import partition_for
from tests.spec.audit import Disagreement
from tests.spec.model import Content, Model, Settings
from tests.spec.programs import Program, run

CHANGES = ("native", "blocking", "http", "transaction")


def check(*steps, nodes=1, **settings):
    run(Program(Settings(**settings), list(steps), nodes))


def step(name, **arguments):
    return name, arguments


def publish(number, key="ann", via="native", **fields):
    return step(
        "publish", **{"id": f"e{number}", "number": number, "key": key, "via": via} | fields
    )


def group(mode="shared", consumer="native", name="g"):
    fields = {"via": "native", "group": name, "start": "earliest"}
    return step("create_group", mode=mode, consumer=consumer, **fields)


def nack(**how):
    return step("nack", group="g", index=0, **how)


def advance(hours):
    return step("advance", hours=hours)


RECEIVE = step("receive", group="g")
AUDIT = step("audit")
ERASE = step("erase", via="native", key="ann")


@pytest.mark.parametrize("via", CHANGES)
def test_another_key_changes_nothing(via):
    target = {"via": via, "id": "e1", "key": "bob"}
    check(
        publish(1, at=1.5),
        step("cancel", **target),
        step("reschedule", **target, at=None),
        publish(2, **target, replace=True),
    )


def test_a_kafka_record_with_another_key_cancels_only_that_keys_event():
    check(
        publish(1, "ann", "kafka", at=1.5, partition=0),
        publish(2, "bob", "kafka", id="e1", at=1.5, partition=1),
        step("cancel", via="kafka", id="e1", key="bob", partition=0),
        partitions=2,
    )


@pytest.mark.long
@pytest.mark.parametrize("via", CHANGES)
def test_a_replacement_finds_an_event_that_kafka_placed(via):
    placed = [publish(n + 1, via="kafka", id="a", at=1.5, partition=n) for n in range(3)]
    check(placed[0], publish(4, via=via, id="a", at=2.5, replace=True), partitions=3)
    check(placed[1], publish(4, via=via, id="a", at=2.5, replace=True), partitions=3)


@pytest.mark.parametrize("via", CHANGES)
def test_a_refused_replacement_leaves_the_event_that_kafka_placed(via):
    home = partition_for(b"ann", b"a", 2)
    check(
        publish(1, "ann", "kafka", id="a", at=1.5, partition=1 - home),
        publish(2, "bob", "kafka", id="a", at=1.5, partition=home),
        publish(3, "ann", via, id="a", at=2.5, replace=True),
        partitions=2,
    )


@pytest.mark.long
def test_an_erasure_reaches_an_event_whose_rescheduling_is_forgotten():
    moved = step("reschedule", via="native", id="a", key="ann", at=None)
    events = publish(1, id="a", at=4.5), publish(2, "bob", at=4.5)
    check(group(), *events, moved, advance(25), ERASE, cleanup="delete")


def test_a_release_leaves_the_event_in_another_groups_buffer():
    other = step("receive", group="h")
    release = step("release", group="g", index=0)
    check(group(), group(name="h"), other, publish(1), RECEIVE, release, other, RECEIVE)


@pytest.mark.long
def test_an_erasure_reaches_more_failures_than_a_story_shows():
    check(group(), publish(1), step("struggle", group="g", times=12), ERASE, max_attempts=20)


@pytest.mark.long
def test_an_erasure_reaches_failures_from_before_a_reset():
    reset = step("reset_group", via="native", group="g", to="earliest")
    check(group(), publish(1), RECEIVE, nack(), reset, RECEIVE, nack(), ERASE)


@pytest.mark.parametrize("consumer", ["native", "http"])
def test_a_handler_that_fails_after_the_erasure_leaves_no_text(consumer):
    check(group(consumer=consumer), publish(1), RECEIVE, ERASE, nack())


@pytest.mark.long
@pytest.mark.parametrize("cleanup", ["delete", "compact"])
def test_an_erasure_reaches_failures_that_outlive_their_event(cleanup):
    failing = step("struggle", group="g", times=2), step("work", group="g")
    check(group(), publish(1), advance(3), *failing, ERASE, advance(25), cleanup=cleanup)


def test_an_erased_event_leaves_the_buffer():
    check(group(), publish(1, "bob"), publish(2), RECEIVE, ERASE, RECEIVE)


@pytest.mark.long
def test_an_erased_retry_does_not_block_its_key():
    check(group("keyed"), publish(1), RECEIVE, nack(hours=5), ERASE, publish(2), RECEIVE)


@pytest.mark.long
@pytest.mark.parametrize("how", ["stop", "rebuild"])
def test_an_erasure_drops_an_effect_that_waits(how):
    check(
        step("limit_pending", via="native", count=1),
        publish(1, "bob", at=0.5),
        publish(2, "eve", "transaction", at=1.5),
        publish(3, "ann", "transaction", at=1.5),
        ERASE,
        step("await_erasure"),
        step("restart", how=how, partition=0),
        advance(3),
    )


@pytest.mark.long
def test_an_erasure_reaches_a_saved_tail():
    check(publish(1, "bob"), step("strand", id="lost", key="ann", number=2), ERASE, nodes=3)


@pytest.mark.long
@pytest.mark.parametrize("via", ["native", "http"])
def test_a_waiting_retry_can_be_stopped(via):
    failed = group("keyed"), publish(1), publish(2), RECEIVE, nack(hours=5)
    stop = step("cancel", via=via, id="e1", key="ann", reach="retries")
    check(*failed, stop, AUDIT, stop, RECEIVE, step("restart", how="rebuild", partition=0))
    check(*failed, step("cancel_where", via=via, key="ann", end=None, reach="retries"))


def test_stopping_retries_follows_a_retried_dead_letter():
    retry = step("handle_letter", via="native", action="retry", id="e1")
    stop = step("cancel", via="native", id="e1", key=None, reach="retries")
    check(group(), publish(1), RECEIVE, nack(final=True), retry, RECEIVE, nack(hours=5), stop)


STOP = step("cancel", via="native", id="e1", key="ann", reach="running")


@pytest.mark.long
def test_a_stop_by_place_spares_the_ids_later_events():
    versions = publish(2, id="e1", replace=True), publish(3, id="e1", replace=True, at=1.5)
    stop = step("cancel", via="http", id="e1", key="ann", reach="running", by_place=True)
    check(group(), publish(1), RECEIVE, *versions, stop, AUDIT)


def test_a_stopped_job_does_not_commit():
    effect = step("transact", group="g", index=0, verb="publish", id="e2", key="ann", number=2)
    check(group(), publish(1), RECEIVE, STOP, effect)


@pytest.mark.long
@pytest.mark.parametrize("consumer", ["native", "http"])
@pytest.mark.parametrize("end", [nack(final=True), step("ack", group="g", index=0), advance(1)])
def test_only_an_ack_ends_a_stopped_attempt_otherwise(consumer, end):
    check(group("keyed", consumer), publish(1), publish(2), RECEIVE, STOP, AUDIT, end, STOP)


def test_a_stop_follows_a_retried_dead_letter():
    retry = step("handle_letter", via="native", action="retry", id="e1")
    check(group(), publish(1), RECEIVE, nack(final=True), retry, RECEIVE, STOP, nack())


@pytest.mark.long
def test_a_story_shows_a_keys_rate_before_any_consumer_has_returned():
    limit = step("limit_keys", via="native", group="g", concurrency=None, rated=True)
    waiting = group("fair", "http"), limit, publish(1), publish(2), step("work", group="g")
    check(*waiting, step("restart", how="stop", partition=0), AUDIT)


@pytest.mark.long
def test_retries_take_their_keys_turn():
    failing = step("struggle", group="g", times=8)
    check(group("fair", "http"), publish(1), publish(2, "bob"), failing, max_attempts=20)


def test_a_fair_group_keeps_the_order_of_a_key_when_its_member_leaves():
    check(group("fair"), publish(1), publish(2), RECEIVE, publish(3), advance(1))


@pytest.mark.long
@pytest.mark.parametrize("mode", ["shared", "fair"])
def test_a_rate_does_not_slow_passing_over_expired_events(mode, monkeypatch):
    # Random programs need room for their other work. One at a time costs over 200 here.
    monkeypatch.setattr("tests.spec.rules.CALLS_PER_EVENT", 180)
    check(group(mode, "http"), step("flood", group="g"), publish(1), RECEIVE)


@pytest.mark.long
@pytest.mark.parametrize("restarts", [0, 1])
def test_an_expired_retry_does_not_block_its_key(restarts):
    failed = group("keyed"), publish(1, expires=1.5), publish(2), RECEIVE, nack(hours=30)
    check(*failed, *[step("restart", how="crash", partition=0)] * restarts, advance(3), RECEIVE)


def test_an_expired_event_does_not_become_a_dead_letter():
    check(group(consumer="http"), publish(1, expires=0.5), RECEIVE, advance(1), max_attempts=1)


@pytest.mark.long
def test_a_tombstone_outlasts_the_values_of_its_key():
    deleted = publish(1), publish(0), advance(1), advance(25)
    check(*deleted, advance(1), advance(3), advance(25), cleanup="compact")


@pytest.mark.long
def test_a_transaction_refuses_a_publish_that_repeats_an_ended_event():
    again = {"id": "e1", "key": "ann", "number": 1}
    repeat = step("transact", group="g", index=0, verb="publish", **again)
    check(group(), publish(1), publish(2), step("work", group="g"), RECEIVE, repeat, partitions=3)
    check(publish(1, at=1.5), publish(1, via="transaction", at=1.5), partitions=3)


@pytest.mark.long
def test_an_events_later_failures_do_not_displace_those_of_another():
    timed_out = group("fair", "http"), publish(1), publish(2), RECEIVE, RECEIVE, advance(3)
    waits = RECEIVE, nack(hours=30)
    check(*timed_out, *waits, step("struggle", group="g", times=12), max_attempts=20)


@pytest.mark.long
@pytest.mark.parametrize("ended_as", [None, "failed", "retried"])
def test_an_outcome_and_a_history_are_told_and_erased(ended_as):
    created = step("create_group", **group()[1] | {"history": True})
    finished = RECEIVE, nack(), AUDIT, RECEIVE, step("ack", group="g", index=0, ended_as=ended_as)
    erased = step("erase", via="native", key="ann"), step("await_erasure")
    check(created, publish(1), *finished, AUDIT, *erased, max_attempts=2)


@pytest.mark.parametrize(
    ("cleanup", "hours", "told", "is_rejected"),
    [
        ("compact", 3, "unknown", False),
        ("compact", 3, "failed", True),
        ("compact", 1, "unknown", True),
        ("delete", 3, "unknown", True),
    ],
)
def test_only_an_old_compacted_event_may_lack_its_ending(
    monkeypatch, cleanup, hours, told, is_rejected
):
    async def altered(db, tell, *arguments, **options):
        found = await tell(db, *arguments, **options)
        return replace(found, groups=[structs.replace(one, status=told) for one in found.groups])

    for name in "story", "wait":
        monkeypatch.setattr(Client, name, partialmethod(altered, getattr(Client, name)))
    # The id of an event that has just fired is found, however long ago it was published.
    steps = group(), publish(1, at=hours - 0.5), advance(hours), step("work", group="g"), AUDIT
    with pytest.raises(Disagreement, match="story's status") if is_rejected else nullcontext():
        check(*steps, cleanup=cleanup)


@pytest.mark.long
def test_releasing_an_event_that_another_group_has_given_up():
    withdraw = step("cancel", via="native", id="e1", key="ann", reach="queued")
    release = step("release", group="g", index=0)
    check(group(), group(name="h"), publish(1), RECEIVE, withdraw, release, AUDIT)


@pytest.mark.long
@pytest.mark.parametrize("how", ["stop", "crash"])
@pytest.mark.parametrize("consumer", ["native", "http"])
def test_a_running_event_keeps_its_key_through_a_restart(consumer, how):
    restart = step("restart", how=how, partition=0, resume=True)
    before = [group("keyed", consumer), publish(1), publish(2), RECEIVE]
    check(*before, restart, RECEIVE, AUDIT, nack(), RECEIVE, AUDIT)


@pytest.mark.long
def test_a_retry_is_found_by_an_id_that_is_forgotten():
    retry = step("retry_now", via="native", group="g", id="e1")
    check(group(), publish(1), RECEIVE, nack(hours=30), advance(25), retry, cleanup="delete")


def debounce(number, **fields):
    return publish(number, **{"id": "a", "at": 30.5, "replace": True, "max_wait": 1.8} | fields)


@pytest.mark.parametrize("how", ["stop", "crash", "rebuild", "restore"])
def test_a_deadline_outlasts_a_restart(how):
    restart = step("restart", how=how, partition=0)
    check(debounce(1), advance(1), restart, debounce(2, max_wait=None), cleanup="compact")


@pytest.mark.parametrize("hours", [1, 3])
def test_a_rescheduled_event_keeps_its_deadline_until_that_passes(hours):
    moved = step("reschedule", via="native", id="a", key="ann", at=9.5)
    check(debounce(1), moved, advance(hours), debounce(2))


def test_a_restored_event_has_no_deadline():
    restore = step("restore", via="native", steps=1, key=None, overdue=None, dry_run=False)
    cancel = step("cancel", via="native", id="a", key="ann")
    check(debounce(1), cancel, restore, AUDIT, advance(1), debounce(2))


@pytest.mark.long
@pytest.mark.parametrize("consumer", ["native", "http"])
def test_a_running_event_counts_for_a_new_limit_and_a_new_leader(consumer):
    limit = step("limit_keys", via="native", group="g", concurrency=1, rated=False)
    restart = step("restart", how="crash", partition=0, resume=True)
    before = [group("fair", consumer), publish(1), publish(2), RECEIVE]
    check(*before, limit, RECEIVE, restart, RECEIVE, AUDIT, nack(), RECEIVE, RECEIVE)


def test_raising_a_limit_keeps_the_order_of_a_key():
    one, two = (
        step("limit_keys", via="native", group="g", concurrency=n, rated=n > 1) for n in (1, 2)
    )
    check(group("fair"), one, RECEIVE, publish(1), publish(2), two)


@pytest.mark.long
def test_expired_events_take_no_room_in_the_line_of_a_limited_key():
    limit = step("limit_keys", via="native", group="g", concurrency=None, rated=True)
    run(Program(Settings(), [group("fair", "http"), limit, step("flood", group="g")], small=True))


@pytest.mark.parametrize("via", ["native", "http"])
def test_a_publish_that_is_refused_under_overload_changes_nothing(via):
    check(publish(1), group(), RECEIVE, step("overload", via=via), RECEIVE, AUDIT)


def test_a_running_event_outlasts_the_restart_of_a_proxy():
    check(publish(1), group(), RECEIVE, step("restart_proxy", seconds=4), RECEIVE, AUDIT)


SPLIT = step("split", via="native", factor=4)


@pytest.mark.parametrize("splits", [[], [SPLIT]], ids=["whole", "split"])
def test_an_extended_lease_outlasts_a_restart_and_the_ack_timeout(splits):
    check(publish(1), group(consumer="http"), RECEIVE, *splits, step("outlast", index=0), AUDIT)


@pytest.mark.long
def test_an_erasure_reaches_the_copies_of_a_refused_effect():
    clash = publish(2, "bob", "transaction", id="e1", at=4.5, replace=True)
    check(publish(1, at=4.5), clash, SPLIT, step("erase", via="native", key="bob"))


@pytest.mark.long
def test_a_bulk_withdrawal_counts_a_moved_event_once():
    withdraw = step("cancel_where", via="native", key=None, end=None, reach="queued")
    check(publish(1), publish(2, "bob"), SPLIT, withdraw)


@pytest.mark.long
def test_a_retry_is_listed_only_where_its_event_has_moved():
    check(group(), publish(1), RECEIVE, nack(hours=2), SPLIT, AUDIT)


@pytest.mark.long
def test_a_cancel_reaches_past_an_event_of_its_id_that_has_moved():
    uses = [publish(n, key, id="b", replace=True) for n, key in enumerate(["bob", None, "bob"], 1)]
    cancel = step("cancel", via="native", id="b", key="bob", reach="queued")
    check(group(), *uses, SPLIT, cancel, AUDIT)


@pytest.mark.long
def test_a_split_does_not_multiply_the_gaps_of_a_compaction():
    values = map(publish, range(1, 5))
    compacted = [step("advance", hours=25), step("advance", hours=25)]
    check(
        publish(9, None),
        *values,
        *compacted,
        group("fair", "http"),
        SPLIT,
        AUDIT,
        cleanup="compact",
    )


@pytest.mark.long
def test_a_rate_that_a_split_has_logged_outlasts_a_crash():
    limit = step("limit_keys", via="native", group="g", concurrency=None, rated=True)
    work = step("work", group="g")
    crash = step("restart", how="crash", partition=0)
    check(group("fair", "http"), limit, publish(1), publish(2), work, SPLIT, crash, RECEIVE)


@pytest.mark.long
def test_effects_that_waited_may_fire_by_due_time():
    full = [step("limit_pending", via="native", count=1), publish(1, at=9.5)]
    times = {2: 9.5, 3: None, 4: 1.5}
    waiting = [publish(number, via="transaction", at=at) for number, at in times.items()]
    lifted = step("limit_pending", via="native", count=0)
    check(*full, *waiting, step("advance", hours=2), lifted, AUDIT)


@pytest.mark.parametrize("offsets", [[0, 1], [0, 1, 2, 2], [1, 0, 2]], ids=str)
def test_a_race_excuses_no_lost_repeated_or_reordered_timer(offsets):
    model = Model(Settings())
    for number in range(3):
        model.publish(Content(f"e{number}", None, number))
    assert not model.saw_race(0, 2, offsets)
    assert model.saw_race(0, 2, [2, 0, 1])


@pytest.mark.long
def test_a_brief_pause_keeps_a_run_that_jitter_delays():
    def schedule(verb, **fields):
        return "schedule", {"via": "native", "verb": verb, "name": "s", **fields}

    put = schedule("put", payload="s1", every=1, catch_up="all", jitter=1)
    check(put, *[step("advance", hours=1), schedule("pause"), schedule("resume")] * 12)


@pytest.mark.long
@pytest.mark.parametrize("change", [SPLIT, step("restart", how="stop", partition=0)])
def test_a_keys_rate_outlasts_an_orderly_change(change):
    limit = step("limit_keys", via="native", group="g", concurrency=None, rated=True)
    work = step("work", group="g")
    check(group("fair", "http"), limit, publish(1), publish(2), work, change, RECEIVE)
