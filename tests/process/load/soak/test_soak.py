"""The soak's judgement, and a run that is too short to judge growth."""

import pytest

from tests.process.load.soak.growth import ALLOWED, Samples
from tests.process.load.soak.run import run_soak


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


@pytest.mark.soak
async def test_every_activity_works(tmp_path):
    outcome = await run_soak(tmp_path, 90, workers=1)
    assert outcome.problems == []
