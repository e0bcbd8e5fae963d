"""When a node that has started counts as reachable."""

from math import inf

import pytest
import trio

from chronosdb.node.runtime.reachability import Reachability

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def test_without_probes_a_node_is_reachable_when_it_is_ready():
    node = Reachability()
    assert node.since_s == inf
    await trio.sleep(3)
    node.note_ready()
    await trio.sleep(3)
    assert node.since_s == 3


async def test_only_each_probers_first_success_counts():
    node = Reachability()
    node.note_ready()
    for prober in "aba":
        await trio.sleep(1)
        node.note_probe(prober)
    assert node.since_s == 2


@pytest.mark.parametrize(("probes_after_s", "since_s"), [(7, 7), (11, 0)])
async def test_a_balancer_may_notice_a_start_for_a_while(probes_after_s, since_s):
    node = Reachability()
    node.note_ready()
    await trio.sleep(probes_after_s)
    assert node.may_be_unnoticed() == bool(since_s)
    node.note_probe("balancer")
    assert node.since_s == since_s


async def test_a_worker_awaits_its_machine_for_a_while():
    worker = Reachability()
    worker.await_machine()
    worker.note_ready()
    assert worker.since_s == 60
    await trio.sleep(20)
    worker.note_machine()
    assert worker.since_s == 20


async def test_a_supervisor_hears_of_each_new_way_to_its_machine():
    machine = Reachability()
    heard = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(machine.follow, lambda: heard.append(trio.current_time()))
        machine.note_ready()
        await trio.sleep(7)
        machine.note_probe("balancer")
        await trio.sleep(30)
        nursery.cancel_scope.cancel()
    assert heard == [0, 7]
