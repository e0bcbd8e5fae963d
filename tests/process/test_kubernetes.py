"""The manifests and the `kubectl` steps of docs/deployment.md, in a real control plane."""

import subprocess

import pytest

from tests.process.control_plane import control_plane, is_ready, unsupported
from tests.process.deployments import steps
from tests.support.waiting import blocking_until
from tests.tidy.repository import read

pytestmark = pytest.mark.soak

MANIFEST = "configs/kubernetes/chronosdb.yaml"
PODS = ["chronosdb-0", "chronosdb-1", "chronosdb-2"]


@pytest.fixture
def plane(tmp_path):
    if reason := unsupported():
        pytest.skip(reason)
    with control_plane(tmp_path) as plane:
        plane.kubectl(f"apply --filename {MANIFEST}")
        wait_for_ready(plane, PODS)
        yield plane


@pytest.fixture
def update(tmp_path):
    """The steps of an update, with a manifest that has another image."""
    changed = tmp_path / "changed.yaml"
    changed.write_text(read(MANIFEST).replace("image: localhost/", "image: localhost/next/"))
    return steps("Update the pods").replace(MANIFEST, str(changed))


def wait_for_ready(plane, names):
    def is_so():
        ready = [name for name, pod in plane.get("pods").items() if is_ready(pod)]
        budget = plane.get("pdb")["chronosdb"]["status"]
        return ready == names and budget["currentHealthy"] == len(names)

    blocking_until(is_so, 120, f"{names} to be ready")


def follow(plane, script):
    """Run steps, and return for each `exec` its pod, the pod's command and volumes, and its own."""
    with plane.shell(script) as shell:
        output, _ = shell.communicate(timeout=300)
    assert shell.returncode == 0, output
    return [line.split("|")[1:] for line in output.splitlines() if line.startswith("exec|")]


def uids(plane, kind):
    return {name: one["metadata"]["uid"] for name, one in plane.get(kind).items()}


def renewed(plane, kind, before):
    return [name for name, uid in uids(plane, kind).items() if uid != before.get(name)]


def template(plane):
    return plane.get("statefulsets")["chronosdb"]["spec"]["template"]


def test_an_update_replaces_one_pod_at_a_time(plane, update):
    plane.fewest_ready = 3
    follow(plane, update)
    pods = plane.get("pods").values()
    assert ["next" in pod["spec"]["containers"][0]["image"] for pod in pods] == [True] * 3
    assert all(map(is_ready, pods))
    assert plane.fewest_ready == 2


@pytest.mark.parametrize("down", PODS)
def test_an_update_stops_no_second_pod(plane, update, down):
    others = [name for name in PODS if name != down]
    plane.broken.add(down)
    wait_for_ready(plane, others)
    before = uids(plane, "pods")
    plane.fewest_ready = 2
    with plane.shell(update, stderr=subprocess.PIPE) as shell:
        refusals = (line for line in shell.stderr if "disruption budget" in line)
        assert all(next(refusals, None) for _ in range(10))
        assert set(renewed(plane, "pods", before)) <= {down}
        plane.broken.clear()
        shell.communicate(timeout=300)
    assert shell.returncode == 0
    assert renewed(plane, "pods", before) == PODS
    assert plane.fewest_ready == 2


def test_the_stores_are_created_in_idle_pods(plane):
    original = template(plane)
    claims = uids(plane, "pvc")
    commands = follow(plane, steps("Create the stores"))
    assert [pod for pod, _, _, command in commands if "--init" in command] == PODS
    assert {program for _, program, _, _ in commands} == {"sh"}
    wait_for_ready(plane, PODS)
    assert renewed(plane, "pvc", claims) == []
    assert template(plane) == original


def test_a_volume_is_replaced_once_and_in_the_nodes_own_pod(plane):
    pods = uids(plane, "pods")
    claims = uids(plane, "pvc")
    original = template(plane)
    [(pod, program, _, command)] = follow(plane, steps("Replace a lost volume"))
    assert pod == "chronosdb-1"
    assert program == "sh"
    assert "cluster replace" in command
    wait_for_ready(plane, PODS)
    assert renewed(plane, "pods", pods) == ["chronosdb-1"]
    assert renewed(plane, "pvc", claims) == ["data-chronosdb-1"]
    assert template(plane) == original


def test_a_backup_is_restored_to_new_volumes_in_idle_pods(plane):
    original = template(plane)
    follow(plane, steps("Back up the pods"))
    claims = uids(plane, "pvc")
    commands = follow(plane, steps("Restore the pods"))
    assert [pod for pod, _, _, command in commands if "backup restore" in command] == PODS
    assert {program for _, program, _, _ in commands} == {"sh"}
    assert all("backups" in volumes for _, _, volumes, _ in commands)
    wait_for_ready(plane, PODS)
    assert renewed(plane, "pvc", claims) == [f"data-{pod}" for pod in PODS]
    assert template(plane) == original
    assert not plane.get("cronjobs")["chronosdb-backup"]["spec"]["suspend"]
