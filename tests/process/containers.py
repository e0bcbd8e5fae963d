"""Stand-ins for containers: network namespaces on one bridge, with a read-only root."""

import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.process.faults_machine import Refused, lacking, run

BIN = Path(sys.executable).parent
USER = "10001"


def unsupported():
    """Return why this host cannot run containers, or None if it can."""
    if reason := lacking("ip", "bwrap"):
        return reason
    try:
        with network(1) as ((namespace, _),):
            run(
                "ip",
                "netns",
                "exec",
                namespace,
                "bwrap",
                "--unshare-user",
                "--bind",
                "/",
                "/",
                "true",
            )
    except Refused as error:
        return str(error)
    return None


@contextmanager
def network(count):
    """Yield the names and addresses of namespaces that can reach only each other."""
    hub = f"chronos-hub-{os.getpid()}"
    hosts = [(f"{hub}-{n}", f"10.77.0.{n + 1}") for n in range(count)]
    with ExitStack() as stack:
        for name in (hub, *dict(hosts)):
            run("ip", "netns", "add", name)
            stack.callback(run, "ip", "netns", "del", name)
        run("ip", "-n", hub, "link", "add", "br0", "up", "type", "bridge")
        for n, (name, address) in enumerate(hosts):
            for line in (
                f"{hub} link add v{n} up master br0 type veth peer eth0 netns {name}",
                f"{name} addr add {address}/24 dev eth0",
                f"{name} link set eth0 up",
                f"{name} link set lo up",
            ):
                run("ip", "-n", *line.split())
        yield hosts


def prefix(namespace, *, files, volumes, variables):
    """Return the command prefix for a container. Mounts map container paths to host paths."""
    words = f"ip netns exec {namespace} bwrap --die-with-parent --clearenv --unshare-user".split()
    words += f"--uid {USER} --gid {USER} --ro-bind / / --dev /dev".split()
    words += ["--tmpfs", "/etc", "--tmpfs", "/run", "--tmpfs", "/var/lib"]
    for flag, mounts in (("--ro-bind", files), ("--bind", volumes)):
        for inside, outside in mounts.items():
            words += [flag, str(outside), inside]
    for name, value in {"PATH": str(BIN), **variables}.items():
        words += ["--setenv", name, value]
    return words


def https_probe(path, port):
    get = f"u.urlopen('https://127.0.0.1:{port}{path}', context=ssl._create_unverified_context())"
    return ["python3", "-c", f"import ssl, urllib.request as u; {get}"]


@contextmanager
def running(words, **options):
    with subprocess.Popen(words, **options) as process:
        try:
            yield process
        finally:
            process.kill()
