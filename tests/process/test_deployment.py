"""The files in configs/ work with the commands of docs/deployment.md."""

import json
import os
import re
import shutil
import socket
import subprocess

import pytest
import yaml
from cryptography import x509

from tests.process import containers
from tests.process.containers import BIN, running
from tests.process.deployments import (
    CMD,
    ENTRYPOINT,
    UNIT,
    VOLUME,
    Container,
    compose,
    deployed,
    initialize,
    installed,
    kubernetes,
    systemd,
    wait_for_probes,
)
from tests.process.engines import Docker, Kubectl
from tests.tidy.repository import ROOT, read

EVENTS = '{"payload": "x", "after": "1h"}\n' * 30


def pending(fleet):
    return len(fleet.chronos("pending list t --json").splitlines())


def fill(fleet):
    fleet.chronos("topic create t --partitions 3")
    fleet.chronos("publish t --file -", input=EVENTS)


@pytest.mark.soak
@pytest.mark.parametrize("platform", [systemd, compose, kubernetes])
def test_a_deployment_keeps_its_events_when_a_node_is_killed(platform, tmp_path):
    with deployed(platform, tmp_path) as fleet:
        if len(fleet.nodes) > 1:
            members = json.loads(fleet.chronos("cluster status --json"))["nodes"]
            assert len(members) == 6
            assert len({(member["machine"], member["rack"]) for member in members}) == 3
            assert len({member["rack"] for member in members}) == 3
        fill(fleet)
        fleet.kill(0)
        fleet.start(0)
        fleet.wait(0)
        assert pending(fleet) == 30


@pytest.mark.long
@pytest.mark.parametrize("platform", [systemd, compose, kubernetes])
def test_a_node_without_its_volume_stops(platform, tmp_path):
    with installed(platform, tmp_path) as fleet:
        words = fleet.inside(0) + fleet.nodes[0].command
        ended = subprocess.run(words, capture_output=True, text=True, timeout=60, check=False)
    assert ended.returncode == 2
    assert "check that its volume is mounted" in ended.stderr


@pytest.mark.soak
def test_the_steps_create_the_pods_stores(tmp_path):
    with installed(kubernetes, tmp_path) as fleet:
        Kubectl(fleet).follow("Create the stores")
        fleet.wait()
        fill(fleet)
        assert pending(fleet) == 30


@pytest.mark.soak
@pytest.mark.parametrize(
    ("platform", "engine", "what"),
    [(compose, Docker, "containers"), (kubernetes, Kubectl, "pods")],
    ids=["compose", "kubernetes"],
)
def test_the_steps_restore_a_backup_and_go_on_backing_up(platform, engine, what, tmp_path):
    with deployed(platform, tmp_path) as fleet:
        operator = engine(fleet)
        fill(fleet)
        operator.follow(f"Back up the {what}")
        fleet.chronos("publish t --file -", input=EVENTS)
        operator.follow(f"Restore the {what}")
        fleet.wait()
        assert pending(fleet) == 30
        operator.follow(f"Back up the {what}")
        assert len(list(operator.backups.iterdir())) == 2


@pytest.mark.soak
def test_the_steps_replace_a_pods_volume(tmp_path):
    with deployed(kubernetes, tmp_path) as fleet:
        fill(fleet)
        Kubectl(fleet).follow("Replace a lost volume")
        fleet.wait()
        members = json.loads(fleet.chronos("cluster status --json"))["nodes"]
        assert "chronosdb-1.1" in {member["name"] for member in members}
        assert pending(fleet) == 30


@pytest.mark.soak
def test_the_steps_upgrade_every_container(tmp_path):
    with deployed(compose, tmp_path) as fleet:
        fill(fleet)
        docker = Docker(fleet)
        docker.follow("Upgrade the containers")
        assert docker.replaced == [0, 1, 2]
        assert pending(fleet) == 30


@pytest.mark.soak
def test_the_steps_upgrade_no_container_while_another_is_down(tmp_path):
    with deployed(compose, tmp_path) as fleet:
        fill(fleet)
        fleet.kill(2)
        docker = Docker(fleet, tries=2)
        with pytest.raises(subprocess.CalledProcessError, match="exit status 7"):
            docker.follow("Upgrade the containers")
        assert docker.replaced == []


def test_the_backup_job_has_the_image_of_the_nodes():
    files = "configs/kubernetes/chronosdb.yaml", "configs/kubernetes/backup.yaml"
    nodes, job = (re.findall(r"image: (.*)", read(name)) for name in files)
    assert job == nodes


def test_a_change_of_the_manifest_stops_no_pod():
    *_, stateful_set = yaml.safe_load_all(read("configs/kubernetes/chronosdb.yaml"))
    assert stateful_set["spec"]["updateStrategy"] == {"type": "OnDelete"}


def guide_service():
    block = re.search(r"(?s)```yaml\n(.*?)```", read("docs/deployment.md"))[1]
    return yaml.safe_load(block)["services"]["chronosdb"]


@pytest.fixture
def image(tmp_path):
    """Yield a function that gives the prefix for a command on the host `chronosdb`, or beside it."""
    if reason := containers.unsupported():
        pytest.skip(reason)
    (tmp_path / "volume").mkdir()
    with containers.network(2) as hosts:
        (tmp_path / "hosts").write_text(f"{hosts[0][1]} chronosdb\n")

        def inside(variables, host=0):
            mounts = {
                "files": {"/etc/hosts": tmp_path / "hosts"},
                "volumes": {VOLUME: tmp_path / "volume"},
            }
            return [
                *containers.prefix(hosts[host][0], variables=variables, **mounts),
                "--chdir",
                VOLUME,
            ]

        yield inside


def refusal(inside):
    ended = subprocess.run(
        inside + ENTRYPOINT + CMD, capture_output=True, text=True, timeout=60, check=False
    )
    assert ended.returncode
    return ended.stderr


@pytest.mark.soak
@pytest.mark.parametrize(
    "more", [{}, {"CHRONOS_WORKERS": "2", "CHRONOS_ADVERTISE": "elsewhere:9000"}]
)
def test_one_container_serves_by_its_name_and_its_store_cannot_be_hidden(image, more):
    service = guide_service()
    variables = service["environment"] | more
    node = Container("", [], {}, "", {}, [service["healthcheck"]["test"][1:]])

    def beside(*words, **options):
        return subprocess.check_output(
            [*image({"CHRONOS_SERVER": "chronosdb"}, 1), *words], text=True, **options
        )

    with running(image(variables) + ENTRYPOINT + CMD):
        # Docker can put a proxy's address into every container.
        wait_for_probes(image(variables | {"http_proxy": "http://127.0.0.1:1"}), node)
        beside("chronos", "topic", "create", "t", "--partitions", "4")
        beside(
            "chronos", "publish", "t", "--file", "-", input='{"payload": "x", "after": "1h"}\n' * 30
        )
        get = "u.urlopen('http://chronosdb:8080/api/v1/topics/t/events').read().decode()"
        assert (
            beside("python3", "-c", f"import urllib.request as u; print({get})").count("message_id")
            == 30
        )
    del variables["CHRONOS_DATA_DIR"]
    assert f"--data-dir {VOLUME}. " in refusal(image(variables))


@pytest.mark.long
def test_a_container_is_unsecured_only_on_request(image):
    variables = guide_service()["environment"]
    del variables["CHRONOS_INSECURE_I_KNOW"]
    assert "--insecure-i-know" in refusal(image(variables))


@pytest.mark.long
def test_an_unwritable_volume_gets_the_remedy(image, tmp_path):
    os.chown(tmp_path / "volume", 1234, 1234)
    assert "chown -R 10001:10001" in refusal(image(guide_service()["environment"]))


def test_the_run_line_matches_the_service():
    guide = read("docs/deployment.md")
    service = guide_service()
    del service["environment"]["CHRONOS_HTTP_HOSTS"]
    assert dict(re.findall(r"--env (\w+)=(\S+)", guide)) == service["environment"]
    assert re.findall(r"--publish (127.0.0.1:\S+)", guide) == service["ports"]


def test_the_image_fetches_only_what_it_installs():
    image, run, full = (
        set(re.findall(r"(?m)^([a-z0-9._-]+)==(\S+)", read(name)))
        for name in (
            "configs/container/requirements.lock",
            "requirements-run.lock",
            "requirements.lock",
        )
    )
    assert image <= full
    assert {name for name, _ in image - run} == {"kio", "cramjam", "crc32c"}
    assert {name for name, _ in run - image} == {"editables"}


@pytest.mark.long
def test_a_pods_certificate_has_every_name_of_the_service(tmp_path):
    pem = (initialize("kubernetes", tmp_path) / "chronosdb-0.pem").read_bytes()
    extensions = x509.load_pem_x509_certificate(pem).extensions
    names = {
        str(one.value)
        for one in extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    }
    ends = "", ".chronosdb", ".chronosdb.svc", ".chronosdb.svc.cluster.local"
    assert names >= {"127.0.0.1", *(f"chronosdb{end}" for end in ends)}


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd-analyze is not installed")
def test_the_unit_is_hardened():
    words = ["systemd-analyze", "security", "--offline=true", "--threshold=16", ROOT / UNIT]
    subprocess.run(words, check=True)


@pytest.mark.long
def test_a_node_reports_its_state_to_systemd(tmp_path):
    name = f"chronos-notify-{os.getpid()}"
    env = os.environ | {"NOTIFY_SOCKET": f"@{name}", "WATCHDOG_USEC": "200000"}
    words = [BIN / "chronos-node", "--data-dir", tmp_path, "--listen=127.0.0.1:0", "--http=off"]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        manager.settimeout(60)
        states = iter(lambda: manager.recv(256), None)
        with running(words, env=env) as node:
            assert b"READY=1" in states
            assert next(states) == b"WATCHDOG=1"
            node.terminate()
            assert b"STOPPING=1" in states
            assert node.wait() == 0
