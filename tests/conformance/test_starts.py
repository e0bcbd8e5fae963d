"""What every client promises at the moment when a handler starts (I30)."""

import signal
import time

import pytest
import trio

from tests.conformance.conftest import CLIENTS
from tests.conformance.scene import until

pytestmark = [
    pytest.mark.soak,
    pytest.mark.parametrize("client", [*CLIENTS, "django"], indirect=True, scope="session"),
]


async def test_a_second_key_does_not_wait_behind_a_flood(scene):
    await scene.create(mode="fair")
    await scene.warm_up(mode=None)
    await scene.publish({"gate": scene.gated}, "flood")
    await scene.started("gate")
    await scene.publish({f"flood{n}": {"sleep": 0.1} for n in range(60)}, "flood")
    await scene.publish({"other": {}})
    await trio.sleep(1)
    scene.open_gate()
    await scene.started("other")
    assert scene.ids().index("other") <= 5


async def test_a_keys_rate_holds_after_its_worker_was_busy(scene):
    await scene.create(mode="fair")
    await scene.db.update_group(scene.topic, scene.group, key_rate=2)
    await scene.publish({"gate": scene.gated})
    await scene.start()
    await scene.started("gate")
    await scene.publish({name: {} for name in "abcd"}, "limited")
    await trio.sleep(2)
    opened_s = time.monotonic()
    scene.open_gate()
    await scene.started("d")
    assert time.monotonic() - opened_s > 1.3
    assert scene.ids() == ["gate", *"abcd"]


async def test_what_a_frozen_worker_has_not_started_moves_and_never_starts_there(scene):
    await scene.create(ack_timeout_ms=4000)
    await scene.publish({"first": {}})
    frozen = await scene.start()
    await scene.drained()
    await trio.sleep(0.5)
    frozen.send_signal(signal.SIGSTOP)
    await scene.publish({name: {} for name in "abcd"})
    await scene.start()
    await scene.drained()
    frozen.send_signal(signal.SIGCONT)
    await trio.sleep(1.5)
    assert sorted(scene.ids()) == [*"abcd", "first"]


async def test_whatever_a_handler_raises_uses_an_attempt(scene):
    scene.needs("retries by the node")
    await scene.create(max_attempts=2)
    await scene.publish({"a": {"then": "panic"}, "b": {}})
    await scene.start()
    await scene.drained()
    await until(lambda: scene.ids("end"))
    assert sorted(scene.ids()) == ["a", "a", "b"]
