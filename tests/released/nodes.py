"""Real nodes of the installed version, on loopback ports that are held before anything is dialled."""

import ctypes
import io
import json
import os
import random
import re
import signal
import socket
import socketserver
import ssl
import subprocess
import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import (
    ExitStack,
    chdir,
    closing,
    contextmanager,
    redirect_stderr,
    redirect_stdout,
    suppress,
)
from dataclasses import dataclass, field
from functools import cache, partial
from http.client import HTTPConnection, HTTPSConnection
from http.server import BaseHTTPRequestHandler
from importlib.metadata import distribution, distributions, requires
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import IO, Any
from unittest.mock import patch

HOST = "127.0.0.1"
SCRIPTS = Path(sysconfig.get_path("scripts"))
#: Places in a block of ports. The first is listened on, and so keeps a second check out of the block.
RECEIVER = 0
CLIENT = 1
PEER = 4
HTTP = 7
SPARE = 10
KAFKA = 11
BLOCK = 14
#: 2090-01-01, epoch ms.
FAR_MS = 3_786_912_000_000
#: The limit of every wait, in seconds. Only a failure takes this long; speed is not checked here.
PATIENCE = 300
#: So that a busy machine costs no leadership, delivery or connection.
PATIENT = (
    "--lease 3s --replica-lag-max 1m --max-clock-skew 30s --ack-timeout 10m --handshake-timeout 1m"
)
#: The name of the cluster in the layout `machines`.
MACHINES = "shop"
#: A folder of each site, in which its nodes look for modules first.
MODULES = "modules"
#: A file of a site. While it exists, new secrets of webhooks are derived from it.
WEBHOOK_KEY = "webhook.key"
#: What a user gives a webhook. The secret is the base64 of "only for the recorded data".
OWN_SECRET = "whsec_b25seSBmb3IgdGhlIHJlY29yZGVkIGRhdGE="
OWN_HEADERS = {"X-Shop": "number 7"}
#: PR_SET_PDEATHSIG: a check that is killed leaves no node behind.
END_WITH_PARENT = partial(ctypes.CDLL(None).prctl, 1, signal.SIGKILL)


@dataclass(frozen=True)
class Site:
    """Where the nodes of one layout keep their data, and the first of their ports.

    The layout `secure` is one node with the files of `chronos cluster init --secure`. In `machines`,
    two of three have workers, which take the places of SPARE and KAFKA.
    """

    layout: str
    folder: Path
    port: int
    #: That of the user `admin`; None: the nodes ask for none.
    token: str | None
    kafka: bool
    #: Whether webhooks may call the places RECEIVER and SPARE. They may call nothing else.
    webhooks: bool = False
    #: Path, headers and body of each call that RECEIVER has answered.
    calls: list[tuple[str, dict[str, str], bytes]] = field(default_factory=list)

    def address(self, place: int = CLIENT) -> str:
        return f"{HOST}:{self.port + place}"

    def flags(self) -> list[list[str]]:
        """Those of each node."""
        peers = ",".join(f"n{n + 1}={self.address(PEER + n)}" for n in range(3))
        first = self.address(PEER)
        workers = "--workers 2 --workers-port"
        machines = [
            f"--initial-cluster n1={first} {workers} {self.port + SPARE - 2}",
            f"--join worker-1={first} {workers} {self.port + KAFKA}",
            f"--join worker-1={first}",
        ]
        peer_places = (PEER, KAFKA if self.layout == "machines" else PEER + 1, PEER + 2)
        own = {
            "single": [""],
            "secure": ["--config node.toml"],
            "workers": [f"{workers} {self.port}"],
            "cluster": [f"--node-id n{n} --rack r{n} --initial-cluster {peers}" for n in (1, 2, 3)],
            "machines": [
                f"--cluster-name {MACHINES} --node-id n{n} --rack r{n} {words}"
                for n, words in enumerate(machines, 1)
            ],
        }[self.layout]
        guard = "--admin-token-file admin.token" if self.token else ""
        window = "" if self.layout == "secure" else "--dedup-window 3660d"
        if self.webhooks:
            guard += (
                f" --webhook-allow http://{self.address(RECEIVER)},http://{self.address(SPARE)}"
            )
            guard += f" --webhook-allow-net {HOST}"
        if (self.folder / WEBHOOK_KEY).exists():
            guard += f" --webhook-key-file {WEBHOOK_KEY}"
        return [
            f"--data-dir n{n + 1} --listen {self.address(CLIENT + n)} --http {self.address(HTTP + n)}"
            f" --kafka-listen {self.address(KAFKA + n) if self.kafka else 'off'} {guard} {PATIENT}"
            f" --peer-listen {self.address(peer_places[n])} {window} {words}".split()
            for n, words in enumerate(own)
        ]

    def login(self) -> dict[str, Any]:
        """The arguments of `connect`, after the address."""
        tls = str(self.folder / "ca.pem") if self.layout == "secure" else None
        given = {"timeout": PATIENCE, "token": self.token, "tls": tls}
        return {name: value for name, value in given.items() if value}

    def options(self) -> list[str]:
        """The same for `chronos`."""
        words = ["--server", self.address(), "--timeout", str(PATIENCE), "--json"]
        words += ["--token-file", str(self.folder / "admin.token")] if self.token else []
        return words + (["--tls-ca", self.login()["tls"]] if self.layout == "secure" else [])

    def run(self, *words: str) -> tuple[int, list[str], str]:
        """Exit code, lines and errors of `chronos`. In this process: a hundred starts take long."""
        out, err = (io.TextIOWrapper(io.BytesIO(), "utf-8") for _ in range(2))
        argv = ["chronos", *self.options(), *words]
        try:
            with (
                patch("sys.argv", argv),
                chdir(self.folder),
                redirect_stdout(out),
                redirect_stderr(err),
            ):
                sys.exit(chronos_main()())
        except SystemExit as end:
            out.seek(0), err.seek(0)
            return int(end.code or 0), out.readlines(), err.read()

    def chronos(self, *words: str) -> None:
        """The same, for a command that must succeed."""
        code, lines, errors = self.run(*words)
        if code:
            said = "".join([*lines, errors])[-2000:]
            raise RuntimeError(f"chronos {' '.join(words[:3])}: exit code {code}\n{said}")

    def page(
        self, route: str, node: int = 0, method: str = "GET", body: Any = None
    ) -> tuple[int, str]:
        """Status and text; status 0 while nothing answers."""
        kind: Any = HTTPConnection
        if self.layout == "secure":
            kind = partial(
                HTTPSConnection, context=ssl.create_default_context(cafile=self.login()["tls"])
            )
        headers = {"authorization": f"Bearer {self.token}"} if self.token else {}
        headers |= {} if body is None else {"content-type": "application/json"}
        http = kind(HOST, self.port + HTTP + node, timeout=PATIENCE)
        with suppress(OSError), closing(http):
            http.request(method, route, None if body is None else json.dumps(body), headers)
            answer = http.getresponse()
            return answer.status, answer.read().decode()
        return 0, ""


class _Receiver(socketserver.ThreadingTCPServer):
    """The endpoint of a site's webhooks."""

    allow_reuse_address = daemon_threads = True

    def __init__(self, port: int) -> None:
        super().__init__((HOST, port), _Call)
        self.calls: list[tuple[str, dict[str, str], bytes]] = []

    def handle_error(self, *_: Any) -> None:
        """Nodes are killed in the middle of calls."""


class _Call(BaseHTTPRequestHandler):
    server: _Receiver

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        self.server.calls.append((self.path, {k.lower(): v for k, v in self.headers.items()}, body))
        self.send_response_only(204)
        self.end_headers()


@cache
def chronos_main() -> Any:
    return distribution("chronosdb").entry_points["chronos"].load()


@cache
def has_kafka() -> bool:
    """Whether all that the extra `kafka` names is installed."""
    extra = [one for one in requires("chronosdb") or () if re.search("extra == .kafka.", one)]
    names = [re.split(r"[^\w.-]", one)[0] for one in extra]
    return all(any(distributions(name=name)) for name in names)


@cache
def absent() -> list[str]:
    """The extras that are not installed, of those that something here needs."""
    tasks = find_spec("django") and (
        find_spec("django_tasks") or int(distribution("django").version.split(".")[0]) >= 6
    )
    present = {
        "kafka": has_kafka(),
        "celery": find_spec("celery"),
        "django": tasks,
        "otel": any(distributions(name="opentelemetry-api")),
        "sentry": find_spec("sentry_sdk"),
    }
    return [extra for extra, found in present.items() if not found]


def clear_environment() -> None:
    """The caller's variables must neither configure anything nor switch assertions off."""
    for name in list(os.environ):
        if name.startswith(("CHRONOS_", "CELERY_", "DJANGO_", "OTEL_", "PYTHONOPTIMIZE")):
            del os.environ[name]


def wait_for(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {PATIENCE} s for {what}")
        time.sleep(0.05)


@cache
def _unrecorded_blocks() -> list[int]:
    """Above the ports that Linux hands out, and apart from those that stored data needs."""
    files = Path(__file__).parent.glob("*/data/*.json")
    taken = [json.loads(file.read_text())["given"]["port"] for file in files]
    return [n for n in range(61_000, 65_000, BLOCK) if all(abs(n - t) >= BLOCK for t in taken)]


@contextmanager
def new_site(
    layout: str,
    port: int = 0,
    *,
    token: str | None = None,
    kafka: bool = False,
    webhooks: bool = False,
) -> Iterator[Site]:
    """An empty folder and a block of ports: the one that stored data names, or any that is free."""
    with TemporaryDirectory() as temporary, ExitStack() as held:
        folder = Path(temporary)
        first = port
        calls = []

        def hold() -> bool:
            nonlocal first, calls
            first = port or random.choice(_unrecorded_blocks())
            with suppress(OSError), ExitStack() as block:
                receiver = block.enter_context(_Receiver(first + RECEIVER))
                for place in range(1, BLOCK):
                    # Bound and not listening: fails where another listens, and lets a node in.
                    one = block.enter_context(socket.socket())
                    one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    one.bind((HOST, first + place))
                if webhooks:
                    threading.Thread(target=receiver.serve_forever, args=[0.1], daemon=True).start()
                    block.callback(receiver.shutdown)
                    calls = receiver.calls
                held.push(block.pop_all())
                return True
            return False

        wait_for(f"{BLOCK} free ports from {port or 'anywhere'} on; no node was started", hold)
        # The Kafka library loads hypothesis where it is installed, which adds seconds to a start.
        (folder / MODULES).mkdir()
        (folder / MODULES / "hypothesis.py").write_text("raise ImportError\n")
        if layout == "secure":
            plain = Site("single", folder, first, None, False)
            plain.chronos("cluster", "init", "--secure", "--out", "made")
            for file in (folder / "made").iterdir():
                (folder / file.name).symlink_to(file)
            token = (folder / "admin.token").read_text().strip()
        elif token:
            (folder / "admin.token").write_text(token)
        yield Site(layout, folder, first, token, kafka and has_kafka(), webhooks, calls)


@contextmanager
def running(site: Site, *flags: str, clean_stop: bool = False) -> Iterator[None]:
    """The nodes of a site, ready. They end by `kill -9` unless `clean_stop`."""
    with TemporaryFile("a+") as log, ExitStack() as stack:
        commands = [[SCRIPTS / "chronos-node", *own, *flags] for own in site.flags()]
        nodes = [stack.enter_context(started(site, one, log)) for one in commands]

        def ready() -> bool:
            if any(node.poll() is not None for node in nodes):
                raise RuntimeError("a node ended while it started")
            return all(site.page("/ready", n)[0] == 200 for n in range(len(nodes)))

        try:
            wait_for("/ready", ready)
            yield
        except Exception as error:
            log.seek(0)
            error.add_note("The nodes' last lines:\n" + "".join(log.readlines()[-12:]))
            raise
        if clean_stop:
            for node in nodes:
                node.terminate()
            codes = [node.wait(PATIENCE) for node in nodes]
            assert not any(codes), codes
    wait_for_end(site)


def wait_for_end(site: Site) -> None:
    wait_for("the nodes' ports to close", lambda: not _listening(site))


@contextmanager
def started(
    site: Site, command: list[Any], log: IO[str], **variables: str
) -> Iterator[subprocess.Popen[bytes]]:
    """A process in the site's folder. It ends by `kill -9`, unless it has ended before."""
    paths = [str(site.folder / MODULES), os.environ.get("PYTHONPATH")]
    process = subprocess.Popen(
        command,
        cwd=site.folder,
        env=os.environ | variables | {"PYTHONPATH": os.pathsep.join(filter(None, paths))},
        stdout=log,
        stderr=log,
        start_new_session=True,
        preexec_fn=END_WITH_PARENT,  # noqa: PLW1509 - it only makes a system call
    )
    try:
        yield process
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def _listening(site: Site) -> bool:
    """Workers outlive their killed supervisor by a moment, and hold the directory until then."""
    try:
        for place in range(1, BLOCK):
            with socket.socket() as one:
                one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                one.bind((HOST, site.port + place))
    except OSError:
        return True
    return False
