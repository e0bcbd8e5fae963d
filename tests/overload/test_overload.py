"""Demand overloads a simulated node, which keeps the rules."""

from dataclasses import astuple

import pytest

from chronosdb.node.runtime.scheduling.admission import Gate
from chronosdb.wire import messages as m
from tests.overload.kinds import FOLLOWING, NEW_WORK, URGENT
from tests.overload.programs import Source, program_of
from tests.overload.real import measured_costs_s, run_real
from tests.overload.rules import judge

#: A web site that floods the node through the same proxy as a quiet tenant.
BEHIND_A_PROXY = [
    Source("http", ("POST",), 5, timeout_s=1, length_s=2.5),
    Source("http", ("POST",), 0.1, timeout_s=10, length_s=2.5, user="bob"),
]


def complaints(requests):
    return {name: one.complaints[:3] for name, one in judge(requests).items() if one.complaints}


def requests_that(choice):
    kinds = [one for one in vars(m).values() if isinstance(one, type)]
    return {one.__name__ for one in kinds if issubclass(one, m.Request) and one.when_busy == choice}


def test_programs_send_every_kind_of_new_work():
    assert set(NEW_WORK) == requests_that("waits")


def test_workers_send_every_request_that_passes():
    sent_by_operators = {"PauseGroup", "PauseSchedule"}
    assert set(URGENT) == requests_that("passes") - sent_by_operators
    assert set(FOLLOWING) <= requests_that("follows")


@pytest.mark.long
@pytest.mark.parametrize("kind", NEW_WORK)
def test_a_request_declares_about_the_effort_that_it_takes(kind):
    costs_s = measured_costs_s()
    assert 0.5 < costs_s[kind] / costs_s["Publish"] / NEW_WORK[kind]("t", "name").effort < 2


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(12, marks=pytest.mark.long),
        *(
            pytest.param(seed, marks=pytest.mark.soak)
            for seed in (2, 3, 5, 9, 15, 19, 24, 27, 28, 32)
        ),
    ],
)
def test_an_overloaded_node_keeps_the_rules(seed):
    requests = run_real(program_of(seed), seed)
    assert complaints(requests) == {}
    unused = [name for name, one in judge(requests).items() if not one.cases]
    # The flood of seed 3 is an old publisher's, which the node slows down and need not refuse.
    assert unused == (["refusal"] if seed == 3 else [])


@pytest.mark.long
def test_a_program_has_the_same_history_each_time():
    first, second = (list(map(astuple, run_real(BEHIND_A_PROXY))) for _ in range(2))
    assert first == second


@pytest.mark.long
def test_the_judge_rejects_a_gate_that_refuses_everybody_for_one_flood(monkeypatch):
    assert complaints(run_real(BEHIND_A_PROXY)) == {}
    monkeypatch.setattr(Gate, "refuses", lambda gate, _caller, _cost: gate.waiting > 16)
    assert "share" in complaints(run_real(BEHIND_A_PROXY))
