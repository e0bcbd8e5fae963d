"""The jobs of a typed task agree with their model, which notices when they do not."""

import pytest

from tests.spec.audit import Disagreement
from tests.spec.job_generator import JOB_SEEDS
from tests.spec.job_model import JobModel
from tests.spec.model import Settings
from tests.spec.programs import Program, agrees, run
from tests.support.soak import soak_after

SEND = "job", {"verb": "send", "via": "send", "name": "a", "number": 1}
START = "job", {"verb": "start"}


def finish(how, index=0):
    return "job", {"verb": "finish", "index": index, "how": how}


def resolve(action):
    return "job", {"verb": "resolve", "action": action, "name": "a"}


#: Each program depends on the method of the model that names it.
PROGRAMS = {
    "cancel": [SEND, ("job", {"verb": "cancel", "index": 0, "running": True}), SEND],
    "lose_leases": [SEND, START, ("job", {"verb": "lose_leases"}), *[finish("succeed")] * 2],
    "supersede": [SEND, START, finish("reject"), SEND, resolve("retry")],
    "rerun": [SEND, START, finish("reject"), resolve("retry"), START, finish("commit")],
    "purge": [SEND, START, finish("reject"), resolve("purge")],
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_job_is_one_thing_for_its_whole_life(name):
    run(Program(Settings(), PROGRAMS[name]))


@pytest.mark.long
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_model_that_skips_a_step_disagrees(name, monkeypatch):
    monkeypatch.setattr(JobModel, name, lambda *_, **__: True)
    with pytest.raises(Disagreement):
        run(Program(Settings(), PROGRAMS[name]))


@pytest.mark.parametrize("seed", JOB_SEEDS[:3])
def test_a_few_programs_agree_with_the_model(seed):
    agrees(seed, 1)


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(12, JOB_SEEDS[3:60]))
def test_jobs_on_a_node_agree_with_the_model(seed):
    agrees(seed, 1)


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(1, JOB_SEEDS[:6]))
def test_jobs_in_a_cluster_agree_with_the_model(seed):
    agrees(seed, 3)


@pytest.mark.long
@pytest.mark.parametrize("reuse", ["replace", "keep"])
@pytest.mark.parametrize("via", ["send", "transaction"])
def test_a_send_repeats_one_of_a_transaction(reuse, via):
    first = SEND[1] | {"via": "transaction", "reuse": reuse}
    run(Program(Settings(), [("job", first), ("job", SEND[1] | {"via": via})]))


@pytest.mark.long
@pytest.mark.parametrize("action", ["retry", "rerun"])
def test_a_job_that_has_failed_on_a_full_disk_goes_on_once(action):
    last = "job", finish("reject")[1] | {"is_disk_full": True}
    failing = [SEND, START, finish("fail"), ("advance", {"hours": 1}), START, last]
    run(Program(Settings(), [*failing, resolve(action), START]))


@pytest.mark.long
@pytest.mark.parametrize("via", ["send", "transaction"])
@pytest.mark.parametrize("call", [{}, {"number": 2}, {"reuse": "replace"}, {"reuse": "keep"}])
@pytest.mark.parametrize("steps", [[], [START, finish("succeed")], [START, finish("fail")]])
def test_an_id_outlasts_the_dedup_window_with_its_job(steps, call, via):
    again = "job", SEND[1] | call | {"via": via}
    run(Program(Settings(), [SEND, ("advance", {"hours": 3}), *steps, again]))


@pytest.mark.long
def test_a_new_leader_finds_a_job_that_has_ended_after_the_dedup_window():
    restarts = [("restart", {"how": how, "partition": 0}) for how in ("stop", "rebuild")]
    steps = [SEND, ("advance", {"hours": 3}), START, restarts[0], finish("succeed"), restarts[1]]
    run(Program(Settings(), steps, nodes=3, small=True, seed=JOB_SEEDS[2]))
