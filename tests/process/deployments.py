"""The files in configs/, as containers that `containers.py` can run, and the guide's steps."""

import json
import re
import subprocess
import time
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import pytest
import yaml

from tests.process import containers
from tests.process.containers import BIN, https_probe, running
from tests.support.waiting import blocking_until
from tests.tidy.repository import read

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
        dict([unit["Environment"].split("=")])
        | {"CHRONOS_TLS_CA": f"{secrets}/ca.pem", "CHRONOS_TOKEN_FILE": f"{secrets}/admin.token"},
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


def create_stores(section, fleet):
    """Run the `--init` command of a section of the guide in each container."""
    pattern = rf"(?ims)^## {section}$.*?^[^\n]* (--config \S+ --init)"
    line = re.search(pattern, read("docs/deployment.md"))[1]
    for index, node in enumerate(fleet.nodes):
        name = node.variables.get("POD_NAME", node.names)
        words = re.sub(r"\$\w+", name, line).split()
        subprocess.run(fleet.inside(index) + ENTRYPOINT + words, check=True)


def wait_for_probes(inside, container):
    deadline = time.monotonic() + 90
    for probe in container.probes:
        while (
            ended := subprocess.run(inside + probe, capture_output=True, check=False)
        ).returncode:
            assert time.monotonic() < deadline, ended.stderr
            time.sleep(0.5)


class Fleet:
    """The containers of a deployment, and a further host for commands. Each has an index."""

    def __init__(self, nodes, hosts, folder, stack):
        self.nodes = nodes
        self.folder = folder
        self._namespaces = [namespace for namespace, _ in hosts]
        self._stack = stack
        self._processes = {}
        lines = [f"{ip} {node.names}\n" for node, (_, ip) in zip(nodes, hosts[:-1], strict=True)]
        (folder / "hosts").write_text("".join(lines))

    def volume(self, index):
        path = self.folder / f"volume-{index}"
        path.mkdir(exist_ok=True)
        return path

    def inside(self, index, volumes=None, *, is_beside=False):
        """Return the prefix for a command in a container, or in a copy of it on the further host."""
        node = self.nodes[index]
        return self.prefix(
            -1 if is_beside else index,
            node.files,
            {node.data: self.volume(index)} | (volumes or {}),
            node.variables,
        )

    def prefix(self, host, files, volumes, variables):
        files = files | {"/etc/hosts": self.folder / "hosts"}
        namespace = self._namespaces[host]
        return containers.prefix(namespace, files=files, volumes=volumes, variables=variables)

    def start(self, index):
        words = self.inside(index) + self.nodes[index].command
        self._processes[index] = self._stack.enter_context(running(words))

    def kill(self, index):
        """Kill a container if it runs, and wait until its node has let go of the volume."""
        if process := self._processes.pop(index, None):
            process.kill()
            process.wait()
            pids = ["ip", "netns", "pids", self._namespaces[index]]
            blocking_until(lambda: not subprocess.check_output(pids), 60, "the node's exit")

    def wait(self, *indexes):
        """Wait until some containers, or else all, pass their probes."""
        for index in indexes or range(len(self.nodes)):
            wait_for_probes(self.inside(index), self.nodes[index])

    def chronos(self, line, **options):
        server = f"{self.nodes[0].names.split()[0]}:9000"
        words = [*self.inside(len(self.nodes) - 1), "chronos", "--server", server, *line.split()]
        return subprocess.check_output(words, text=True, **options)


@contextmanager
def installed(platform, folder):
    """Yield a platform's containers with the guide's secrets, and with empty volumes."""
    if reason := containers.unsupported():
        pytest.skip(reason)
    nodes = list(platform(initialize(platform.__name__, folder)))
    with containers.network(len(nodes) + 1) as hosts, ExitStack() as stack:
        yield Fleet(nodes, hosts, folder, stack)


@contextmanager
def deployed(platform, folder):
    """Create the stores of a platform's containers, start them, and wait until they serve."""
    with installed(platform, folder) as fleet:
        create_stores(platform.__name__, fleet)
        for index in range(len(fleet.nodes)):
            fleet.start(index)
        fleet.wait()
        yield fleet


def steps(heading):
    """Return the shell code under a heading of the guide, after the guide's functions."""
    guide = read("docs/deployment.md")
    section = re.search(rf"(?ms)^### {heading}$(.*?)^##", guide)[1]
    functions = [one for one in _blocks(guide) if "() {" in one]
    return "".join([*functions, *(one for one in _blocks(section) if one not in functions)])


def _blocks(text):
    return re.findall(r"(?ms)^```sh\n(.*?)^```", text)
