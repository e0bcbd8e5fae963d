"""Stand-ins for `docker` and `kubectl`, which carry out the guide's steps on real nodes.

A shell expands the steps into commands. The `chronos` commands among them run as they are written.
"""

import shlex
import shutil
import subprocess
import time

import yaml

from tests.process.deployments import steps
from tests.tidy.repository import read

#: Each of these programs prints its command line, with a tab after each word.
_TRACERS = "".join(
    f'{name}() {{ printf "%s\\t" {name} "$@"; echo; }}\n' for name in ("docker", "kubectl", "sudo")
)


class Engine:
    def __init__(self, fleet):
        self.fleet = fleet
        self.backups = fleet.folder / "backups"

    def follow(self, heading):
        trace = subprocess.check_output(["sh", "-ec", _TRACERS + steps(heading)], text=True)
        for line in trace.splitlines():
            self.do(line.split("\t")[:-1])

    def do(self, words):
        raise AssertionError(f"the test does not know `{shlex.join(words)}`")


class Docker(Engine):
    """`tries` limits the loop that waits for a cluster without problems."""

    HOST_DIRECTORY = "/srv/chronosdb-backups"

    def __init__(self, fleet, tries=30):
        super().__init__(fleet)
        self.replaced = []
        self._tries = tries
        self._services = [node.names for node in fleet.nodes]

    def do(self, words):
        fleet = self.fleet
        words = [word.replace(self.HOST_DIRECTORY, str(self.backups)) for word in words]
        match words[2:] if words[:2] == ["docker", "compose"] else words:
            case ["build"]:
                pass
            case ["sudo", "install", "-d", *_, directory]:
                assert directory == str(self.backups)
                self.backups.mkdir(exist_ok=True)
            case ["sudo", "mv", source, target]:
                shutil.move(source, target)
            case ["exec", service, *command]:
                self._exec(self._services.index(service), command)
            case ["run", "--rm", "--volume", volume, "--entrypoint", program, service, *arguments]:
                outside, inside = volume.split(":")
                copy = fleet.inside(
                    self._services.index(service), {inside: outside}, is_beside=True
                )
                subprocess.run([*copy, program, *arguments], check=True)
            case ["down", "--volumes"]:
                for index in range(len(self._services)):
                    fleet.kill(index)
                    shutil.rmtree(fleet.volume(index))
            case ["up", "--detach", "--wait", *services]:
                indexes = [self._services.index(one) for one in services or self._services]
                for index in indexes:
                    fleet.kill(index)
                    fleet.start(index)
                fleet.wait(*indexes)
                self.replaced += indexes
            case _:
                super().do(words)

    def _exec(self, index, command):
        words = self.fleet.inside(index) + command
        for _ in range(self._tries - 1 if "--check" in command else 0):
            if subprocess.run(words, check=False).returncode == 0:
                return
            time.sleep(1)
        subprocess.run(words, check=True)


class Kubectl(Engine):
    """test_kubernetes.py shows that Kubernetes treats patches and deletions in this way."""

    def __init__(self, fleet):
        super().__init__(fleet)
        self.backups.mkdir()
        self._patches = set()
        #: The patches with which each pod was created.
        self._pods = [set() for _ in fleet.nodes]
        self._deleted_claims = set()

    def do(self, words):
        match words[3:] if words[:3] == ["kubectl", "--namespace", "chronosdb"] else words:
            case ["wait" | "apply", *_] | ["patch", "cronjob", *_]:
                pass
            case ["patch", "statefulset", "chronosdb", "--patch-file", file]:
                name = file.removeprefix("configs/kubernetes/patches/").removesuffix(".yaml")
                self._patches = set() if name == "serve" else self._patches | {name}
            case ["delete", "--wait=false", "pvc", *claims]:
                self._deleted_claims |= set(map(_ordinal, claims))
            case ["delete", "pod", *pods]:
                for pod in pods:
                    self._recreate(_ordinal(pod))
            case ["exec", pod, "--", *command]:
                index = _ordinal(pod)
                volumes = (
                    {"/var/lib/backups": self.backups} if "backups" in self._pods[index] else {}
                )
                self._run(self.fleet.inside(index, volumes), command)
            case ["create", "job", _, "--from", "cronjob/chronosdb-backup"]:
                self._run_job()
            case _:
                super().do(words)

    def _recreate(self, index):
        self.fleet.kill(index)
        if index in self._deleted_claims:
            self._deleted_claims.remove(index)
            shutil.rmtree(self.fleet.volume(index))
        self._pods[index] = self._patches
        if "idle" not in self._patches:
            self.fleet.start(index)

    def _run_job(self):
        _, cron_job = yaml.safe_load_all(read("configs/kubernetes/backup.yaml"))
        pod = cron_job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
        (secret,) = (volume["secret"] for volume in pod["volumes"] if "secret" in volume)
        files = {
            f"{mounts['login']}/{item['path']}": self.fleet.folder / "secrets" / item["key"]
            for item in secret["items"]
        }
        variables = {variable["name"]: variable["value"] for variable in container["env"]}
        inside = self.fleet.prefix(-1, files, {mounts["backups"]: self.backups}, variables)
        self._run(inside, container["command"])

    def _run(self, inside, command):
        # The containers' PATH has only ChronosDB and Python.
        program = command[0] if command[0].startswith("chronos") else shutil.which(command[0])
        subprocess.run([*inside, program, *command[1:]], check=True)


def _ordinal(name):
    return int(name.rpartition("-")[2])
