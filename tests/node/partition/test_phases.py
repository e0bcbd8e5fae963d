"""The committer's bookkeeping, and the log writer's count of direct writes."""

from unittest.mock import Mock

import pytest

from chronosdb.node.partition.writing.counters import Bypass
from chronosdb.node.partition.writing.phases import (
    DECIDING,
    IDLE,
    REPLICATING,
    TRANSITIONS,
    Answers,
    Cycle,
    Phase,
)
from chronosdb.wal.journal import ENTRY_BYTES_MAX
from chronosdb.wire.errors import Overloaded
from tests.support.in_process import topic_broker
from tests.support.raw_client import event


@pytest.mark.parametrize("phase", Phase)
def test_every_phase_leads_back_to_idle(phase):
    reached = set(TRANSITIONS[phase])
    for _ in Phase:
        reached = reached.union(*map(TRANSITIONS.__getitem__, reached))
    assert IDLE in reached


@pytest.mark.parametrize("wrong", [REPLICATING, IDLE], ids=["unstored", "unanswered"])
async def test_a_group_cannot_skip_a_step(wrong):
    cycle = Cycle(float)
    cycle.enter(IDLE)
    cycle.begin(DECIDING, [Mock()], 0)
    with pytest.raises(AssertionError):
        cycle.enter(wrong)


def test_a_second_answer_is_an_error_and_does_not_reach_the_proposal():
    answers = Answers()
    proposal = Mock()
    answers.owed.add(id(proposal))
    answers.commit([proposal])
    with pytest.raises(KeyError):
        answers.refuse([proposal], Overloaded("late"))
    assert [call[0] for call in proposal.method_calls] == ["committed"]


@pytest.mark.parametrize(
    ("settings", "size", "expected"),
    [
        ({}, 1, {}),
        ({}, ENTRY_BYTES_MAX, {Bypass.LARGE: 3}),
        ({"fsync": "periodic"}, 1, {Bypass.PERIODIC: 3}),
    ],
)
async def test_direct_writes_are_counted_by_reason(clock, settings, size, expected):
    async with topic_broker(clock, **settings) as (node, client):
        for n in range(3):
            await client.publish(event(f"warm-up {n}"))
        [partition] = node.node.mode.partition_manager.open_partitions()
        counted = partition.counters.disk.direct_writes
        counted.clear()
        for n in range(3):
            await client.publish(event(f"e{n}", payload=bytes(size)))
        assert counted == expected
