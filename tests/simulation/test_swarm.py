"""How a seed's configuration varies with the length of the run."""

import pytest

from tests.simulation.swarm import swarm

SEEDS = range(400)


@pytest.mark.long
@pytest.mark.parametrize("trouble_s", [4.0, 20.0])
def test_a_short_run_has_the_same_faults_more_often(trouble_s: float) -> None:
    for seed in SEEDS:
        long = swarm(seed, 3, 60.0)
        short = swarm(seed, 3, trouble_s)
        assert short.faults.keys() == long.faults.keys()
        assert all(short.faults[kind] < long.faults[kind] for kind in long.faults)


@pytest.mark.long
def test_the_share_of_thorough_runs_is_proportional_to_run_length() -> None:
    """Only thorough runs have recurring schedules. A run of 20 s is always thorough."""
    glimpses = [swarm(seed, 3, 4.0) for seed in SEEDS]
    thorough = [one for one in glimpses if one.thorough]
    assert len(thorough) == pytest.approx(len(SEEDS) * 4 / 20, rel=0.25)
    assert any(one.planners for one in thorough)
    assert not any(one.planners for one in glimpses if not one.thorough)
    assert all(swarm(seed, 3, 20.0).thorough for seed in SEEDS)
