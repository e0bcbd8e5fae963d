"""A cluster with TLS among name servers and a load balancer, each on a host of its own (I39)."""

import json
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.process import containers
from tests.process.containers import BIN, https_probe, running
from tests.process.faults_machine import run
from tests.process.http_support import NGINX, needs

pytestmark = pytest.mark.soak

HERE = Path(__file__).parent
NODES = ("n1", "n2", "n3")
STREAM_MODULE = Path("/usr/lib/nginx/modules/ngx_stream_module.so")
BALANCER = """load_module %s; daemon off; master_process off; pid nginx.pid; events {}
stream { upstream nodes { %s } server { listen 9000; proxy_pass nodes; } }"""


def until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.5)


class Site:
    """Three nodes, the balancer `db`, the application's host `app`, and the silent host `dead`."""

    def __init__(self, stack, home):
        names = (*NODES, "db", "app", "dead")
        hosts = dict(zip(names, stack.enter_context(containers.network(6)), strict=True))
        self.ips = {name: ip for name, (_, ip) in hosts.items()}
        self.home = home
        self.nodes = {}
        self._namespaces = {name: namespace for name, (namespace, _) in hosts.items()}
        self._stack = stack
        for name in names[:-1]:
            self.drop(name, "dead")
        self.set_names({})
        self.ask("db")
        self.start("db", sys.executable, HERE / "name_server.py", self.ips["db"], "names")
        members = ",".join(f"{name}={name}.test:9001" for name in NODES)
        self.chronos(
            f"cluster init {members} --secure --host db.test --out s --config-dir {home}/s"
        )
        self.start_nodes(*NODES)

    def drop(self, sender, receiver):
        """Have packets vanish, as at a firewall."""
        line = f"neigh replace {self.ips[receiver]} lladdr 02:00:00:00:00:99 dev eth0"
        run("ip", "-n", self._namespaces[sender], *line.split())

    def ask(self, *servers):
        (self.home / "resolv.conf").write_text(
            "".join(f"nameserver {self.ips[one]}\n" for one in servers)
        )

    def set_names(self, changed):
        records = {
            f"{name}.test": [self.ips[one] for one in changed.get(name, [name])]
            for name in self.ips
        }
        (self.home / "new").write_text(json.dumps(records))
        (self.home / "new").replace(self.home / "names")

    def on(self, host):
        """Return a command's prefix. Every step execs, so signals reach the command."""
        resolver = f'mount --bind {self.home}/resolv.conf /etc/resolv.conf && exec "$@"'
        variables = f"CHRONOS_SERVER=db.test PYTHONPATH={HERE} PATH={BIN}".split()
        if self.nodes and host == "app":
            variables += ["CHRONOS_TLS_CA=s/ca.pem", "CHRONOS_TOKEN_FILE=s/admin.token"]
        enter = "ip", "netns", "exec", self._namespaces[host]
        return [*enter, "sh", "-c", resolver, "sh", "env", "-i", "-C", self.home, *variables]

    def start(self, host, *command):
        with (self.home / f"{host}.log").open("ab") as log:
            return self._stack.enter_context(
                running([*self.on(host), *command], stdout=log, stderr=log)
            )

    def chronos(self, line, **options):
        return subprocess.check_output(
            [*self.on("app"), "chronos", *line.split()], text=True, timeout=120, **options
        )

    def start_nodes(self, *names):
        for name in names:
            self.nodes[name] = self.start(
                name, "chronos-node", "--config", f"s/{name}.toml", "--data-dir", name
            )
        for name in NODES:
            probe = self.on(name) + https_probe("/in-sync", 8080)
            until(lambda probe=probe: not subprocess.call(probe, stderr=subprocess.DEVNULL))

    def restart(self, name, how):
        getattr(self.nodes[name], how)()
        self.nodes[name].wait(60)
        time.sleep(3)
        self.start_nodes(name)

    def notes(self, kind):
        path = self.home / kind
        return Counter(path.read_text().split() if path.exists() else ())


@pytest.fixture
def site(tmp_path):
    if reason := containers.unsupported():
        pytest.skip(reason)
    with ExitStack() as stack:
        yield Site(stack, tmp_path)


def publish_and_count(site):
    chronos = "--server n1.test --timeout 30s"
    site.chronos(f"{chronos} topic create t --partitions 6")
    site.chronos(f"{chronos} publish t --file -", input='{"payload": "x", "after": "1h"}\n' * 30)
    return len(site.chronos(f"{chronos} pending list t --json").splitlines())


def test_a_dead_name_server_and_dead_first_addresses_only_delay(site):
    site.ask("dead", "db")
    site.set_names({name: ["dead", name] for name in NODES})
    site.restart("n3", "terminate")
    assert publish_and_count(site) == 30


def test_a_wrong_name_and_a_missing_one_fail_nothing(site):
    site.set_names({"n2": ["n3"], "n3": []})
    assert publish_and_count(site) == 30


@needs(NGINX and STREAM_MODULE.exists(), "apt-get install nginx libnginx-mod-stream")
def test_long_jobs_behind_a_balancer_outlive_restarts_kills_and_a_split(site):
    for name in NODES:
        site.drop("app", name)
    servers = "".join(f"server {site.ips[name]}:9000;" for name in NODES)
    (site.home / "nginx.conf").write_text(BALANCER % (STREAM_MODULE, servers))
    site.start("db", NGINX, "-p", site.home, "-c", "nginx.conf", "-e", "stderr")
    until((site.home / "nginx.pid").exists)
    for topic in ("jobs", "tasks"):
        site.chronos(f"topic create {topic} --partitions 3")
    for number in range(2):  # The other worker would take a job whose lease has ended.
        site.start("app", "chronos", "worker", "application:worker")
        site.start("app", *f"celery -A application worker -P threads -c 32 -n w{number}".split())
    publisher = site.start("app", "python", HERE / "application.py")
    until(lambda: sum("long" in name for name in site.notes("started")) == 24)
    for how in ("terminate", "kill"):
        for name in NODES:
            site.restart(name, how)
    for topic in ("jobs", "tasks"):
        site.chronos(f"topic split {topic} --partitions 6")
    site.chronos("backup create backup")
    (site.home / "gate").touch()
    assert publisher.wait(60) == 0
    until(lambda: site.notes("ended").keys() == site.notes("published").keys())
    assert [count for name, count in site.notes("started").items() if "long" in name] == [1] * 24
    assert "relayed through db.test:9000" in (site.home / "app.log").read_text()
