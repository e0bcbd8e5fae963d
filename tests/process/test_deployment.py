"""The files in configs/ work with the commands of docs/deployment.md."""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from tests.process import containers
from tests.tidy.repository import ROOT, read

BIN = Path(sys.executable).parent
UNIT = "configs/systemd/chronosdb.service"
ENTRYPOINT = json.loads(re.search(r"ENTRYPOINT (.*)", read("configs/container/Containerfile"))[1])


@dataclass
class Container:
    names: str
    command: list
    files: dict
    data: str
    variables: dict
    probes: list


def https_probe(path, port):
    get = f"u.urlopen('https://127.0.0.1:{port}{path}', context=ssl._create_unverified_context())"
    return ["python3", "-c", f"import ssl, urllib.request as u; {get}"]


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


@contextmanager
def running(words, **options):
    with subprocess.Popen(words, **options) as process:
        try:
            yield process
        finally:
            process.kill()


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
