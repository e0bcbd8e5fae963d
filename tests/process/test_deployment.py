"""The files in configs/ work with the commands of docs/deployment.md."""

import json
import os
import re
import shutil
import socket
import subprocess
import time
from contextlib import ExitStack
from dataclasses import dataclass

import pytest
import yaml
from cryptography import x509

from tests.process import containers
from tests.process.containers import BIN, https_probe, running
from tests.tidy.repository import ROOT, read

UNIT = "configs/systemd/chronosdb.service"
ENTRYPOINT = json.loads(re.search(r"ENTRYPOINT (.*)", read("configs/container/Containerfile"))[1])
CMD = json.loads(re.search(r"CMD (.*)", read("configs/container/Containerfile"))[1])
VOLUME = "/var/lib/chronosdb"


@dataclass
class Container:
    names: str
    command: list
    files: dict
    data: str
    variables: dict
    probes: list


def systemd(secrets):
    unit = dict(re.findall(r"^(\w+)=(.*)", read(UNIT), re.MULTILINE))
    yield Container(
        "db.example.com",
        unit["ExecStart"].removeprefix("/opt/chronosdb/bin/").split(),
        {"/etc/chronosdb": secrets},
        f"/var/lib/{unit['StateDirectory']}",
        {"CHRONOS_TLS_CA": f"{secrets}/ca.pem", "CHRONOS_TOKEN_FILE": f"{secrets}/admin.token"},
        [https_probe("/ready", 8080)],
    )


def compose(secrets):
    file = yaml.safe_load(read("configs/container/compose.yaml"))
    for name, service in file["services"].items():
        yield Container(
            name,
            ENTRYPOINT + service["command"],
            {
                f"/run/secrets/{s}": secrets.parent / file["secrets"][s]["file"]
                for s in service["secrets"]
            },
            service["volumes"][0].partition(":")[2],
            service["environment"],
            [service["healthcheck"]["test"][1:]],
        )


def value_of(variable, references):
    match variable:
        case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
            return references[path]
        case {"valueFrom": {"resourceFieldRef": {"resource": path}}}:
            return references[path]
    return variable["value"]


def kubernetes(secrets):
    *_, stateful_set = yaml.safe_load_all(read("configs/kubernetes/chronosdb.yaml"))
    spec = stateful_set["spec"]
    (node,) = spec["template"]["spec"]["containers"]
    mounts = {mount["name"]: mount["mountPath"] for mount in node["volumeMounts"]}
    ports = {port["name"]: port["containerPort"] for port in node["ports"]}
    probes = [value["httpGet"] for key, value in node.items() if key.endswith("Probe")]
    for n in range(spec["replicas"]):
        pod = f"{stateful_set['metadata']['name']}-{n}"
        # What the kubelet resolves the references of the manifest to.
        references = {
            "metadata.name": pod,
            "metadata.labels['topology.kubernetes.io/zone']": f"zone-{n}",
            "requests.cpu": node["resources"]["requests"]["cpu"],
        }
        yield Container(
            f"chronosdb.chronosdb.svc {pod}.{spec['serviceName']}.chronosdb.svc",
            ENTRYPOINT + [word.replace("$(POD_NAME)", pod) for word in node["args"]],
            {mounts["config"]: secrets},
            mounts["data"],
            {variable["name"]: value_of(variable, references) for variable in node["env"]},
            [https_probe(probe["path"], ports[probe["port"]]) for probe in probes],
        )


def initialize(section, directory):
    pattern = rf"(?ims)^## {section}$.*?^chronos (cluster init[^\n]*)"
    line = re.search(pattern, read("docs/deployment.md"))[1]
    subprocess.run(f"{BIN}/chronos {line}", shell=True, cwd=directory, check=True)
    return directory / "secrets"


def wait_for_probes(inside, container):
    deadline = time.monotonic() + 90
    for probe in container.probes:
        while (
            ended := subprocess.run(inside + probe, capture_output=True, check=False)
        ).returncode:
            assert time.monotonic() < deadline, ended.stderr
            time.sleep(0.5)


@pytest.mark.soak
@pytest.mark.parametrize("platform", [systemd, compose, kubernetes])
def test_a_deployment_keeps_its_events_when_a_node_is_killed(platform, tmp_path):
    if reason := containers.unsupported():
        pytest.skip(reason)
    nodes = list(platform(initialize(platform.__name__, tmp_path)))
    with containers.network(len(nodes)) as hosts, ExitStack() as stack:
        lines = [f"{ip} {node.names}\n" for node, (_, ip) in zip(nodes, hosts, strict=True)]
        (tmp_path / "hosts").write_text("".join(lines))
        started = []
        for node, (namespace, _) in zip(nodes, hosts, strict=True):
            (tmp_path / namespace).mkdir()
            inside = containers.prefix(
                namespace,
                files=node.files | {"/etc/hosts": tmp_path / "hosts"},
                volumes={node.data: tmp_path / namespace},
                variables=node.variables,
            )
            started.append((inside, node, stack.enter_context(running(inside + node.command))))
        for inside, node, _ in started:
            wait_for_probes(inside, node)

        def chronos(line, **options):
            server = f"{nodes[0].names.split()[0]}:9000"
            words = [*started[-1][0], "chronos", "--server", server, *line.split()]
            return subprocess.check_output(words, text=True, **options)

        if len(nodes) > 1:
            members = json.loads(chronos("cluster status --json"))["nodes"]
            assert len(members) == 6
            assert len({(member["machine"], member["rack"]) for member in members}) == 3
            assert len({member["rack"] for member in members}) == 3
        chronos("topic create t --partitions 3")
        chronos("publish t --file -", input='{"payload": "x", "after": "1h"}\n' * 30)
        inside, node, process = started[0]
        process.kill()
        process.wait()
        stack.enter_context(running(inside + node.command))
        wait_for_probes(inside, node)
        assert len(chronos("pending list t --json").splitlines()) == 30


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
