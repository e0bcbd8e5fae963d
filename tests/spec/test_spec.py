"""A few random programs, and the tests of the specification itself."""

import ast
from collections import Counter

import pytest

from tests.spec import state_table
from tests.spec.audit import Disagreement
from tests.spec.generator import (
    AGING_SEEDS,
    FIXED_SEEDS,
    PRIORITY_EVERY,
    RATE_SEEDS,
    SPLIT_SEEDS,
    STOP_SEEDS,
    THEMES,
)
from tests.spec.model import Model, Settings
from tests.spec.programs import Program, agrees, explore, run, shrink
from tests.support.soak import soak_after
from tests.tidy.repository import read

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", soak_after(15, range(1, FIXED_SEEDS + 1)))
def test_a_node_agrees_with_the_model(seed):
    agrees(seed, 1)


def seeds_about(step):
    """Return twenty seeds whose theme has a step."""
    seeds = range(FIXED_SEEDS + 1, FIXED_SEEDS + 1 + 20 * len(THEMES))
    return [seed for seed in seeds if step in THEMES[seed % len(THEMES)].steps]


@pytest.mark.parametrize("seed", soak_after(4, seeds_about("limit_keys")))
def test_limits_per_key_agree_with_the_model(seed):
    agrees(seed, 1)


@pytest.mark.parametrize("seed", soak_after(4, RATE_SEEDS[:12]))
def test_rates_per_key_agree_with_the_model(seed):
    agrees(seed, 1)


@pytest.mark.parametrize("seed", soak_after(4, seeds_about("debounce")))
def test_bursts_agree_with_the_model(seed):
    agrees(seed, 1)


@pytest.mark.parametrize("seed", soak_after(4, seeds_about("supersede")))
def test_replacing_and_keeping_until_the_start_agree_with_the_model(seed):
    agrees(seed, 1)


@pytest.mark.parametrize("seed", soak_after(4, range(SPLIT_SEEDS, SPLIT_SEEDS + 20)))
def test_splits_agree_with_the_model(seed):
    agrees(seed, 1)


@pytest.mark.parametrize("seed", soak_after(2, range(STOP_SEEDS, STOP_SEEDS + 40, 2)))
def test_stops_agree_with_the_model(seed):
    agrees(seed, 1)


@pytest.mark.parametrize("number", soak_after(3, range(100, 120)))
def test_pauses_of_priorities_agree_with_the_model(number):
    agrees(number * PRIORITY_EVERY, 1)


@pytest.mark.parametrize("seed", soak_after(2, range(1, 5)))
def test_a_cluster_agrees_with_the_model(seed):
    agrees(seed, 3)


def test_a_seed_always_gives_the_same_program():
    first = Counter()
    second = Counter()
    assert explore(7, 1, first) == explore(7, 1, second)
    assert first == second


def test_a_disagreement_shrinks_to_the_steps_that_cause_it(monkeypatch):
    monkeypatch.setattr(Model, "reschedule", lambda *_: {"not_found"})
    cause = [
        ("publish", {"via": "native", "id": "a", "key": None, "number": 1, "at": 0.5}),
        ("reschedule", {"via": "http", "id": "a", "key": None, "at": 1.5}),
    ]
    program = Program(Settings(), [("audit", {}), cause[0], ("audit", {}), cause[1]])
    with pytest.raises(Disagreement) as caught:
        run(program)
    assert shrink(program, caught.value)[0].steps == cause


@pytest.mark.parametrize("name", ["model", "job_model"])
def test_the_model_imports_only_the_standard_library(name):
    nodes = list(ast.walk(ast.parse(read(f"tests/spec/{name}.py"))))
    modules = {one.module for one in nodes if isinstance(one, ast.ImportFrom)}
    modules |= {name.name for one in nodes if isinstance(one, ast.Import) for name in one.names}
    assert not {module.partition(".")[0] for module in modules} & {"chronosdb", "tests"}


def test_the_manuals_table_of_states_is_current():
    hint = "run python -m tests.spec.state_table"
    assert state_table.PAGE.read_text() == state_table.current_page(), hint


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(6, range(AGING_SEEDS, AGING_SEEDS + 30)))
def test_old_events_agree_with_the_model(seed):
    agrees(seed, 1)
