"""The replication model never loses a committed record, unless a safety rule is disabled."""

from typing import Final

import pytest

from tests.node.replication.model import MACHINE_RULES, RULES, Lost, OnOneDisk, run, run_on_machines

_STEPS = 60


@pytest.mark.long
def test_every_later_leader_has_all_committed_records() -> None:
    lives = [run(seed, _STEPS) for seed in range(1500)]
    assert sum(len(model.committed) for model in lives) > 3000
    assert sum(model.epoch for model in lives) > 3000


#: The first seed that fails without each rule. The search starts there.
_MISSED_FROM: Final = {
    "followers reject older epochs once they are fenced": 38,
    "an election intersects every quorum": 1,
    "the longest log of the newest epoch wins": 0,
    "a leader counts what is synced, not what is written": 19,
    "a leader counts only with a record of its own epoch": 10,
    "both ISRs count while a change of it is undecided": 57,
    "no replica leaves the ISR unless the rest has what is committed": 2482,
    "no replica joins the ISR before it has what is committed": 13087,
    "a follower cuts back what its leader does not have": 43,
    "an election leaves the ISR as it was": 434,
}


@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_needed(rule: str) -> None:
    with pytest.raises(Lost):
        _live(rule, _MISSED_FROM[rule])


def _live(rule: str, first: int) -> None:
    for seed in range(first, first + 20_000):
        run(seed, _STEPS, broken=rule)


@pytest.mark.long
def test_a_commit_is_on_two_machines_and_is_safe_beside_older_nodes() -> None:
    lives = [run_on_machines(seed, _STEPS) for seed in range(400)]
    assert sum(len(model.committed) for model in lives) > 400


@pytest.mark.parametrize("rule", MACHINE_RULES)
def test_every_rule_about_machines_is_needed(rule: str) -> None:
    with pytest.raises((Lost, OnOneDisk)):
        [run_on_machines(seed, _STEPS, broken=rule) for seed in range(400)]
