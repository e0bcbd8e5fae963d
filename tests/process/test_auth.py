"""Authentication through real processes: commands, metrics, workers, backups and secrecy."""

import http.client
import json
from contextlib import closing
from pathlib import Path

import pytest
import trio

from chronosdb.client import AuthError, connect, sync
from chronosdb.client.cli.app import run
from chronosdb.node.configuration.config import node_command
from tests.process.harness import NodeProcess, Workers
from tests.support.pki import Pki

ADMIN = "canary-of-the-administrator"
WRONG = "canary-that-is-no-token"


def scrape(address, token):
    with closing(http.client.HTTPConnection(address, timeout=20)) as connection:
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        connection.request("GET", "/metrics", headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


class Terminal:
    """Runs `chronos` commands against a node, and keeps their output."""

    def __init__(self, node, capsys, monkeypatch):
        self.node = node
        self.capsys = capsys
        self.monkeypatch = monkeypatch
        self.outputs = []

    def __call__(self, command, token=ADMIN, code=0):
        self.monkeypatch.setenv("CHRONOS_TOKEN", token)
        found = run(["--server", self.node.address, *command.split()])
        self.outputs.append("".join(self.capsys.readouterr()))
        assert found == code, self.outputs[-1]
        return self.outputs[-1]


def administer(chronos):
    """Run every `chronos auth` command, and return the token of the user that remains."""
    chronos("topic create orders --partitions 4")
    chronos("topic create payroll")
    chronos("publish payroll x")
    token = json.loads(chronos("auth user create app --grant publish:orders --json"))["token"]
    chronos.outputs.pop()  # The only output that may hold the token.
    chronos("publish orders x", token)
    assert "permission denied" in chronos("publish payroll x", token, code=1)
    assert "token is wrong" in chronos("topic list", WRONG, code=1)
    assert chronos("auth whoami", token) == "app\n"
    chronos("auth role put readers read:*")
    chronos("auth user create old --role readers --expires-after 90d")
    chronos("auth grant old read:orders")
    assert "still has read:orders through role:readers" in chronos("auth revoke old read:orders")
    assert chronos("auth can old read orders") == "yes, through role:readers\n"
    assert chronos("auth can old operate", code=1) == "no\n"
    assert len(json.loads(chronos("auth user rotate old --grace 1h --json"))["tokens"]) == 2
    assert "readers\tread:*" in chronos("auth role list")
    chronos("auth user delete old --yes")
    chronos("auth role delete readers")
    chronos("auth user update app --publish-rate 500")
    assert chronos("auth user list").endswith("\napp\tpublish:orders\tnever\t-\t-\t500\n")
    with sync.connect(chronos.node.address, token=token) as db:
        assert db.auth.can(None, "publish:orders")
    return token


def check_metrics(address, token):
    statuses, pages = zip(*(scrape(address, t) for t in (None, WRONG, token, ADMIN)), strict=True)
    assert statuses == (401, 401, 200, 200)
    assert ['topic="orders"' in page for page in pages] == [False, False, True, True]
    assert ["payroll" in page for page in pages] == [False, False, False, True]
    assert 'event="login_failed"} 0.0' not in pages[-1]
    return pages


@pytest.mark.long
@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.soak)])
async def test_users_survive_a_restore_and_no_token_leaks(tmp_path, capsys, monkeypatch, workers):
    (tmp_path / "admin.token").write_text(f"{ADMIN}\n")
    flags = ("--admin-token-file", str(tmp_path / "admin.token"), "--log-level", "debug")
    home = tmp_path / "home"
    thread = trio.to_thread.run_sync
    home.mkdir()
    async with Workers(home) as node:
        node.ask_for(workers)
        node.options += flags
        await node.start(90)
        chronos = Terminal(node, capsys, monkeypatch)
        token = await thread(administer, chronos)
        outputs = [*await thread(check_metrics, node.http, token)]
        pids = (node.pid, *node.pids().values())
        outputs += [await trio.Path(f"/proc/{pid}/cmdline").read_text() for pid in pids]
        await thread(chronos, f"backup create {home}/backup")
        await node.stop()
    await thread(chronos, f"backup restore {home}/backup --data-dir {home}/restored")
    async with NodeProcess(home / "restored", node.log, ("--http", "off", *flags)) as restored:
        await restored.start()
        async with connect(restored.address, token=token) as db:
            await db.publish("orders", b"x")
            with pytest.raises(AuthError):
                await db.publish("payroll", b"x")
    node_command(print).main([*flags, "--print-config"], standalone_mode=False)
    text = "".join([*outputs, *chronos.outputs, capsys.readouterr().out])
    assert '"event": "login_failed", "user": "anonymous", "address": "127.0.0.1"' in node.log_text()
    for content in (text.encode(), *map(Path.read_bytes, filter(Path.is_file, home.rglob("*")))):
        assert [secret for secret in (ADMIN, WRONG, token) if secret.encode() in content] == []


@pytest.mark.long
async def test_a_client_certificate_logs_in_also_after_a_kill(tmp_path):
    pki = Pki(tmp_path / "pki")
    options = ("--http", "off", "--admin-token-file", pki.token_file, *pki.options)
    async with NodeProcess(tmp_path / "data", tmp_path / "log", options) as node:
        await node.start()
        async with connect(node.address, tls=pki.ca, token=pki.token) as admin:
            await admin.auth.create_user("app", certificate="app.example")
        await node.kill()
        await node.start()
        async with connect(node.address, tls=pki.client("app.example")) as db:
            assert await db.auth.whoami() == "app"
        with pytest.raises(AuthError, match="no user has the certificate name"):
            async with connect(node.address, tls=pki.client("admin")):
                pass
