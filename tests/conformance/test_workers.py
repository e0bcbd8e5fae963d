"""What every client's worker promises."""

import pytest
import trio

from tests.conformance.proxy import FAULTS
from tests.conformance.scene import until


@pytest.mark.parametrize(("then", "calls"), [("fail", 3), ("reject", 1)])
async def test_a_failing_event_becomes_a_dead_letter(scene, then, calls):
    if then == "fail":
        scene.needs("retries by the node")
    await scene.create(max_attempts=3)
    await scene.publish({"a": {"then": then}})
    await scene.start()
    await scene.drained()
    assert len(scene.ids()) == calls
    assert (await scene.outcome("a")).state == "dead"


@pytest.mark.long
async def test_a_keys_events_run_one_after_another(scene):
    scene.needs("keyed groups")
    await scene.create(mode="keyed")
    await scene.publish({name: {"sleep": 0.06 - 0.02 * n} for n, name in enumerate("abc")}, "k")
    await scene.start(concurrency=4)
    await scene.drained()
    assert scene.ids("end") == list("abc")


@pytest.mark.long
async def test_a_key_at_its_concurrency_delays_no_other(scene):
    await scene.create(mode="fair")
    await scene.db.update_group(scene.topic, scene.group, key_concurrency=2)
    await scene.publish(dict.fromkeys("abcde", scene.gated), "busy")
    await scene.start(concurrency=4)
    await until(lambda: len(scene.ids()) >= 2)
    await scene.publish({"other": {}})
    await scene.started("other")
    assert sorted(scene.ids()) == ["a", "b", "other"]
    scene.open_gate()
    await scene.drained()
    assert [attempt for _, attempt, _ in scene.lines("start")] == [1] * 6


@pytest.mark.long
async def test_a_retry_waits_for_the_rate_of_its_key(scene):
    scene.needs("retries by the node")
    await scene.create(mode="fair")
    await scene.db.update_group(scene.topic, scene.group, key_rate=0.0001)
    await scene.publish({"a": {"then": "fail"}, "b": {}}, "busy")
    await scene.start(concurrency=4)
    with trio.fail_after(60):
        while not (await scene.outcome("a")).key_limited:  # noqa: ASYNC110 - polls the node
            await trio.sleep(0.05)
    await scene.publish({"other": {}})
    await scene.started("other")
    assert scene.ids() == ["a", "other"]


@pytest.mark.long
async def test_a_call_sees_nothing_of_the_previous_calls_context(scene):
    scene.needs("a context for each call")
    await scene.create()
    await scene.publish({"a": {"tenant": "acme"}, "b": {}, "c": {}})
    await scene.start()
    await scene.drained()
    assert [tenant for *_, tenant in scene.lines("start")] == [None] * 3


@pytest.mark.long
async def test_a_worker_for_dead_letters_can_precede_the_first(scene):
    scene.needs("workers for dead letters")
    await scene.create()
    await scene.start(topic=f"{scene.topic}.dlq")
    with trio.fail_after(60):
        while f"{scene.topic}.dlq" not in [one.name for one in await scene.db.topics()]:  # noqa: ASYNC110
            await trio.sleep(0.05)
    await scene.db.publish(f"{scene.topic}.dlq", json={}, message_id="letter")
    await scene.started("letter")


@pytest.mark.soak
async def test_an_event_that_kills_its_workers_becomes_a_dead_letter_alone(scene, nursery):
    async def supervise():
        while True:
            await (await scene.start(concurrency=4)).wait()

    await scene.create(max_attempts=1, ack_timeout_ms=3000)
    await scene.publish(
        {"a": {"sleep": 0.3, "then": "crash"}, **{key: {"sleep": 0.6} for key in "bcd"}}
    )
    nursery.start_soon(supervise)
    await scene.drained()
    assert [(await scene.outcome(name)).state for name in "abcd"] == ["dead", *["acked"] * 3]


@pytest.mark.soak
async def test_a_job_that_was_killed_twice_does_not_keep_a_whole_worker(scene):
    await scene.create(ack_timeout_ms=2000)
    await scene.publish({"long": scene.gated})
    for count in (1, 2, 3):
        worker = await scene.start(concurrency=2)
        await until(lambda count=count: len(scene.ids()) == count)
        if count < 3:
            worker.kill()
    await scene.publish({"short": {}})
    await scene.started("short")


@pytest.mark.soak
async def test_a_worker_whose_calls_hang_goes_on_or_exits_with_an_error(scene):
    scene.needs("timeouts")
    await scene.create(max_attempts=2)
    await scene.publish({"a": {"then": "hang"}})
    worker = await scene.start(concurrency=2, timeout=0.3)
    await scene.drained()
    await scene.publish({"b": {}})
    await until(lambda: "b" in scene.ids("end") or worker.returncode)


@pytest.mark.soak
@pytest.mark.parametrize("concurrency", [1, 4])
async def test_calls_that_block_cost_each_other_no_lease(scene, concurrency):
    await scene.create(max_attempts=1, ack_timeout_ms=4000)
    await scene.publish({"a": {"block": 2.2}, "b": {"block": 2.2}})
    await scene.start(concurrency=concurrency)
    await scene.drained()
    assert sorted(scene.ids()) == ["a", "b"]
    assert [(await scene.outcome(name)).failures for name in "ab"] == [[], []]


@pytest.mark.long
async def test_a_stop_finishes_the_running_call_and_hands_back_the_rest(scene):
    await scene.create()
    worker = await scene.warm_up()
    await scene.publish({"a": scene.gated, "b": {}})
    await scene.started("a")
    worker.terminate()
    await scene.start()
    await scene.started("b")
    scene.open_gate()
    assert await worker.wait() == 0
    await scene.drained()
    assert scene.lines("start") == [["a", 1, None], ["b", 1, None]]


@pytest.mark.soak
@pytest.mark.parametrize("state", ["down", "silent"])
@pytest.mark.parametrize("call", ["running", "finished"])
async def test_a_stop_keeps_to_its_grace_period_without_a_node(scene, state, call):
    scene.needs("a grace period")
    await scene.create()
    await scene.publish({"a": scene.gated})
    worker = await scene.start(grace=0.5)
    await scene.started("a")
    scene.proxy.state = state
    if call == "finished":
        scene.open_gate()
        await until(lambda: scene.ids("end"))
    worker.terminate()
    with trio.fail_after(8):
        assert await worker.wait() == 0


@pytest.mark.soak
@pytest.mark.parametrize("cause", ["erasure", "withdrawal", "pause", "expiry"])
async def test_a_buffered_event_that_has_been_stopped_does_not_start(scene, cause):
    await scene.create()
    await scene.warm_up()
    db = scene.db
    topic = scene.topic
    await db.pause_group(topic, scene.group)  # So that both events are fetched together.
    await scene.publish({"a": scene.gated})
    expiry = 1 if cause == "expiry" else None
    await db.publish(topic, scene.payload("b", {}), message_id="b", key="b", expires_after=expiry)
    await db.resume_group(topic, scene.group)
    await scene.started("a")
    if cause == "erasure":
        await db.erase(topic, key="b")
    elif cause == "withdrawal":
        assert (await db.cancel(topic, "b", queued=True)).outcome == "cancelled"
    else:
        if cause == "pause":
            await db.pause_group(topic, scene.group)
        await trio.sleep(1.1)
    scene.open_gate()
    await until(lambda: scene.ids("end"))
    await trio.sleep(0.3)
    assert scene.ids() == ["a"]


@pytest.mark.soak
@pytest.mark.parametrize("end", ["stop", "kill"])
async def test_a_running_job_outlives_its_leader(scene, node, end):
    await scene.create()
    await scene.publish({"a": scene.gated})
    await scene.start()
    await scene.started("a")
    await scene.start()
    await scene.publish({"b": {}})
    await scene.started("b")
    await trio.to_thread.run_sync(getattr(node, end))
    await trio.to_thread.run_sync(node.start)
    await trio.sleep(6)  # Longer than `lease_grace`.
    scene.open_gate()
    await scene.drained()
    assert scene.ids().count("a") == 1


@pytest.mark.soak
@pytest.mark.parametrize("fault", FAULTS)
async def test_no_fault_of_one_message_loses_or_fails_an_event(scene, fault):
    await scene.create(max_attempts=1)
    await scene.warm_up()
    for number in range(1, 9):
        scene.proxy.faults = {scene.proxy.count + number: fault}
        while scene.proxy.faults:
            await scene.publish({(name := f"e{scene.proxy.count}"): {}})
            await scene.drained()
            assert (await scene.outcome(name)).state == "acked"
            assert name in scene.ids("end")
