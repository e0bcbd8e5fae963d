"""What `chronos` tells a shell user about a real node: remedies and completions."""

import shlex
from types import SimpleNamespace

import pytest

from bench.host import free_ports
from bench.node_process import NodeProcess
from chronosdb.client import sync
from chronosdb.client.cli import completion
from chronosdb.client.cli.app import run

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    http, unused = (f"127.0.0.1:{port}" for port in free_ports(2))
    with NodeProcess(tmp_path_factory.mktemp("node"), ["--http", http]) as process:
        with sync.connect(process.address) as db:
            for topic, group in (("orders", "billing"), ("offers", "mailer")):
                db.create_topic(topic)
                with db.consume(topic, group=group):
                    db.publish(topic, "x", message_id="a", after=600, expires_after=60)
            db.schedules.put("nightly", "orders", "", cron="@yearly")
        yield SimpleNamespace(address=process.address, http=http, unused=unused)


@pytest.mark.parametrize(
    ("line", "ending"),
    [
        ("publish absent x", 'create it first with "chronos topic create"'),
        ("consume absent --group g", 'create it first with "chronos topic create"'),
        ("publish orders y --id a", "publish with --replace to replace the event"),
        ("pending move orders a --after 1d", "publish it again with --replace"),
        ("publish orders x --key ''", "(leave it out for no key)"),
        ("schedule put s orders x --cron '@every 5m'", "an interval as --every"),
        ("replay orders --follow --by scheduled", "--by published or --by fired"),
        ("topic list --server {http}", "connect to the node's client port (9000 by default)"),
    ],
)
def test_an_error_advises_the_shell(node, capsys, line, ending):
    assert run(["--server", node.address, *shlex.split(line.format(http=node.http))]) != 0
    assert capsys.readouterr().err.endswith(f"{ending}\n")


@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("publish ", "offers orders"),
        ("topic show or", "orders"),
        ("topic create ", ""),
        ("dlq retry ", "offers orders"),
        ("cluster status --topic of", "offers"),
        ("consume orders --group ", "billing"),
        ("consume offers --group m", "mailer"),
        ("consume --group ", ""),
        ("group show offers ", "mailer"),
        ("group show absent ", ""),
        ("schedule pause ", "nightly"),
        ("schedule put weekly ", "offers orders"),
        ("publish --server {unused} ", ""),
        ("publish --server {http} ", ""),
        ("publish --token-file /absent ", ""),
    ],
)
def test_names_are_completed(node, capsys, monkeypatch, line, offered):
    words = f"chronos {line.format(**vars(node))}"
    monkeypatch.setattr(completion, "_TIMEOUT_S", 0.1 if "unused" in line else 30)
    monkeypatch.setenv("CHRONOS_SERVER", node.address)
    monkeypatch.setenv("_CHRONOS_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", words)
    monkeypatch.setenv("COMP_CWORD", str(words.count(" ")))
    assert run([]) == 0
    out, err = capsys.readouterr()
    assert out.replace("plain,", "").split() == offered.split()
    assert err == ""


def test_an_import_advises_the_shell(node, capsys, tmp_path):
    (tmp_path / "events.jsonl").write_text('{"id": "a", "payload": "other"}\n')
    assert run(
        ["--server", node.address, "publish", "orders", "--file", f"{tmp_path}/events.jsonl"]
    )
    assert "or publish with --replace to" in capsys.readouterr().err
