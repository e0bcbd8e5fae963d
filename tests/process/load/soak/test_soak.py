"""The soak's judgement, and a run that is too short to judge growth."""

import pytest

from tests.process.load.soak.growth import ALLOWED, Samples
from tests.process.load.soak.run import run_soak
from tests.process.load.soak.tasks import problems


def grows(gauge, values):
    samples = Samples()
    for value in values:
        samples.add("n1", {gauge: value})
    [trend] = samples.trends()
    return trend.grows


@pytest.mark.parametrize("gauge", ALLOWED)
def test_steady_growth_fails(gauge):
    assert grows(gauge, range(100, 200))


@pytest.mark.parametrize("gauge", ALLOWED)
def test_a_warm_up_and_a_spike_pass(gauge):
    assert not grows(gauge, [*range(60, 100), *[100] * 59, 500])


@pytest.mark.parametrize("leaked", [0, 10])
def test_series_that_come_and_go_pass_but_hide_no_leak(leaked):
    later = [count + leaked for count in (100, 100, 110, 110, 110)]
    assert grows("series", [100, 100, 100, 110, 110] * 10 + later * 10) == bool(leaked)


def start(name, attempt=1):
    return {"f": "start", "id": name, "attempt": attempt}


def ended(name, kind, *seen):
    return {"f": "ended", "id": name, "kind": kind, "seen": list(seen)}


RESULT = ["a", 1]
SOUND = [start("a"), start("a/next"), ended("a", "quick", RESULT, RESULT, RESULT)]


def test_a_sound_history_of_tasks_passes():
    assert problems(SOUND) == []


@pytest.mark.parametrize(
    "history",
    [
        pytest.param([], id="no jobs"),
        pytest.param([*SOUND, start("a", 2)], id="a repeated job"),
        pytest.param([*SOUND, start("a/next", 2)], id="a repeated next step"),
        pytest.param([SOUND[0], SOUND[2]], id="a lost next step"),
        pytest.param([*SOUND[:2], ended("a", "quick", RESULT, None, RESULT)], id="a lost result"),
        pytest.param([*SOUND, ended("b", "quick")], id="a failed call"),
    ],
)
def test_a_broken_history_of_tasks_fails(history):
    assert problems(history)


@pytest.mark.soak
async def test_every_activity_works(tmp_path):
    outcome = await run_soak(tmp_path, 90, workers=1)
    assert outcome.problems == []
