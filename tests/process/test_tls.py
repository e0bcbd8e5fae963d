"""TLS on real processes: generated clusters, workers, renewal, and the move from plaintext."""

import http.client
import shutil
import signal
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from pathlib import Path

import pytest
import trio

from bench.host import free_ports
from chronosdb.client import AuthError, TlsError, connect, sync
from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from tests.process.cluster_nodes import Cluster
from tests.process.conftest import StartNode
from tests.process.harness import TOPIC, NodeProcess, Workers, events, free_port, http_get, now_ms
from tests.support.pki import Pki
from tests.support.waiting import until

pytestmark = pytest.mark.long


async def cli(*words: object) -> int:
    return await trio.to_thread.run_sync(run, list(map(str, words)))


async def scrape(address: str, pki: Pki, name: str, user: str = "") -> list[float]:
    """Return the values of a TLS metric, read over HTTPS as `admin` or with a user's certificate."""

    def get() -> str:
        context = pki.client(user) if user else ssl.create_default_context(cafile=pki.ca)
        headers = {} if user else {"Authorization": f"Bearer {pki.token}"}
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        with closing(http.client.HTTPSConnection(address, timeout=20, context=context)) as https:
            https.request("GET", "/metrics", headers=headers)
            return https.getresponse().read().decode()

    lines = (await trio.to_thread.run_sync(get)).splitlines()
    return [float(line.split()[-1]) for line in lines if line.startswith(f"chronosdb_tls_{name}")]


@asynccontextmanager
async def publishing(servers: str, topic: str = TOPIC, **credentials) -> AsyncIterator[None]:
    """Publish throughout the block; fail if a publish fails or an event is missing."""
    done = trio.Event()
    sent = []

    async def publish() -> None:
        while not done.is_set():
            batch = events(200, now_ms() + 3_600_000, str(len(sent)))
            sent.extend(await db.publish_many(topic, batch))
            await trio.sleep(0.05)

    async with connect(servers, timeout=60, **credentials) as db:
        await db.create_topic(topic, 3)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(publish)
            yield
            done.set()
        assert await db.count_pending(topic) == len(sent) > 0


@pytest.mark.soak
async def test_a_generated_cluster_changes_its_ca_under_load(tmp_path: Path, monkeypatch) -> None:
    first = free_ports(6)[0]
    old = tmp_path / "old"
    new = tmp_path / "new"
    ports = {"n1": first, "n2": first + 2, "n3": first + 4}
    peers = ",".join(f"{name}=localhost:{port + 1}" for name, port in ports.items())
    for out in (old, new):
        assert await cli("cluster", "init", peers, "--secure", "--out", out) is Exit.OK
    token = (old / "admin.token").read_text().strip()
    server = f"localhost:{first}"
    with (old / "ca.pem").open("a") as bundle:
        bundle.write((new / "ca.pem").read_text())
    monkeypatch.setenv("CHRONOS_TOKEN", token)
    monkeypatch.setenv("CHRONOS_TLS_CA", str(new / "ca.pem"))
    nodes = []

    async def all_trusted() -> bool:
        codes = [await cli("topic", "list", "--server", f"localhost:{p}") for p in ports.values()]
        return codes == [Exit.OK] * 3

    async with AsyncExitStack() as stack:
        for name, port in ports.items():
            options = ("--config", str(old / f"{name}.toml"), "--http", "off")
            node = NodeProcess(tmp_path / name, tmp_path / f"{name}.log", options)
            node.address = f"localhost:{port}"
            nodes.append(await stack.enter_async_context(node))
            await node.launch()
        with trio.fail_after(120):
            for node in nodes:
                await node.serving()
        async with publishing(server, tls=old / "ca.pem", token=token):
            assert await cli("topic", "list", "--server", server) is Exit.UNREACHABLE
            for path in (*new.glob("n?.pem"), *new.glob("n?.key")):
                shutil.copy(path, old)
            await until(all_trusted, 60)
        assert not [node for node in nodes if "lost the connection" in node.log_text()]


@pytest.mark.soak
async def test_workers_use_tls_on_every_port_and_reload(tmp_path: Path) -> None:
    pki = Pki(tmp_path / "pki", "localhost")  # Workers reach each other at 127.0.0.1.
    pki.renew(days=1, age_days=2)  # They also start with an expired certificate.
    async with Workers(tmp_path) as workers:
        workers.options += (*pki.options, "--admin-token-file", pki.token_file)
        workers.address = server = f"localhost:{free_port()}"
        https = workers.http.replace("127.0.0.1", "localhost")
        await workers.start(120)

        async def renewed() -> bool:
            with suppress(ssl.SSLCertVerificationError):
                return await scrape(https, pki, "certificate_expiry") == [pki.expires_s] * 2
            return False

        pki.renew()
        await until(renewed, 60)
        async with publishing(server, tls=pki.ca, token=pki.token):
            pki.renew(days=90)
            workers.send(signal.SIGHUP)
            await until(renewed, 60)
        async with connect(server, tls=pki.ca, token=pki.token) as db:
            await db.auth.create_user("prometheus", certificate="prometheus")
        assert await scrape(https, pki, "plaintext", "prometheus") == [0, 0]
        assert await http_get(https, "/health") == (400, "this port requires TLS; use https://\n")
        async with await trio.open_tcp_stream(
            "127.0.0.1", int(workers.peers.split(":")[1])
        ) as peer:
            await peer.send_all(b"\0")
            assert b"requires TLS" in await peer.receive_some()
        assert await workers.stop() == 0


async def test_a_client_certificate_replaces_the_token(start_node: StartNode, tmp_path) -> None:
    out = tmp_path / "secure"
    await cli("cluster", "init", "--secure", "--out", out)
    await cli("cluster", "cert", "ann", "--client", "--dir", out)
    node = await start_node("--config", str(out / "node.toml"))
    tls = ("--server", node.address, "--tls-ca", out / "ca.pem")
    admin = (*tls, "--token-file", out / "admin.token")
    cert = out / "ann.client.pem"
    key = out / "ann.client.key"
    ann = (*tls, "--tls-client-cert", cert, "--tls-client-key", key)
    assert await cli(*ann, "topic", "list") is not Exit.OK
    assert await cli(*admin, "auth", "user", "create", "ann", "--certificate", "ann") is Exit.OK
    assert await cli(*ann, "topic", "list") is Exit.OK


async def test_the_blocking_client_uses_tls(start_node: StartNode, tmp_path: Path) -> None:
    pki = Pki(tmp_path / "pki")
    payload = bytes(range(256)) * 3000
    node = await start_node(*pki.options, "--admin-token-file", pki.token_file)

    def work() -> None:
        with sync.connect(node.address, tls=pki.ca, token=pki.token) as db:
            db.create_topic(TOPIC)
            db.publish(TOPIC, payload)
            with db.consume(TOPIC, group="g") as deliveries:
                assert next(iter(deliveries)).payload == payload
        foreign = Pki(tmp_path / "other").client("ann", trusting=pki.ca)
        for tls, says in ((False, "requires TLS"), (True, "cannot verify"), (foreign, "rejected")):
            with pytest.raises(TlsError, match=says), sync.connect(node.address, tls=tls):
                pass

    await trio.to_thread.run_sync(work)


@pytest.mark.soak
async def test_a_running_cluster_moves_to_tls_and_authentication(tmp_path: Path) -> None:
    pki = Pki(tmp_path / "pki")
    cluster = Cluster(tmp_path / "nodes", ("--http", "off"))
    https = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}

    async def restart_each(topic: str, *options: str) -> None:
        for name, node in cluster.nodes.items():
            assert await node.process.stop() == 0
            node.process.options = (*plain[name], "--http", https[name], *pki.options, *options)
            await cluster.start(name)
            await until(lambda: cluster.level(topic), 60)

    async def no_plaintext() -> bool:
        return [await scrape(one, pki, "plaintext") for one in https.values()] == [[0]] * 3

    async with cluster.running():
        plain = {name: node.process.options for name, node in cluster.nodes.items()}
        async with publishing(cluster.servers, "first"):
            await restart_each("first", "--tls-allow-plaintext")
            assert not await no_plaintext()
        cluster.pki = pki
        async with publishing(cluster.servers, "second", **cluster.credentials):
            await until(no_plaintext, 60)
            await restart_each("second", "--admin-token-file", pki.token_file)
        for tls, error in ((False, TlsError), (pki.ca, AuthError)):
            with pytest.raises(error):
                async with connect(cluster.servers, tls=tls):
                    pass
