"""`chronos cluster init --secure` and `chronos cluster cert`."""

from dataclasses import replace
from pathlib import Path

import pytest

from chronosdb.client.certificates import hosts_of
from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from chronosdb.node.configuration.config import Config, ConfigError, load_config


def init(out: Path, *words: str) -> int:
    return run(["cluster", "init", "--secure", "--out", str(out), *words])


def cert(out: Path, *words: str) -> int:
    return run(["cluster", "cert", "--dir", str(out), *words])


def config_of(path: Path) -> Config:
    return load_config(["--config", str(path)], {}, lambda _: path.read_bytes())


def contents(out: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in out.iterdir()}


def test_a_named_node_binds_all_addresses_and_advertises_its_name(tmp_path: Path) -> None:
    init(tmp_path, "n1=db-0.db.svc:9001,n2=[fd00::2]:9001", "--host", "db.example")
    n1 = config_of(tmp_path / "n1.toml")
    n2 = config_of(tmp_path / "n2.toml")
    assert {n1.listen.host, n1.peer_listen.host, n1.http.host} == {"0.0.0.0"}
    assert str(n1.advertise) == "db-0.db.svc:9000"
    assert str(n1.peer_advertise) == "db-0.db.svc:9001"
    assert str(n2.listen) == "[fd00::2]:9000"
    assert n2.insecure_i_know is False
    assert hosts_of(Path(n1.tls_cert).read_bytes())[:2] == ["db-0.db.svc", "db.example"]


def test_without_nodes_the_node_is_standalone_and_can_have_workers(tmp_path: Path) -> None:
    out = tmp_path / 'a "quoted" \\ name'
    init(out, "--host", "db.example")
    config = replace(config_of(out / "node.toml"), workers=2)
    assert config.in_cluster is False
    assert config.tls_key == str(out / "node.key")


@pytest.mark.parametrize(
    ("change", "missing"),
    [
        ({"admin_token_file": ""}, "no authentication"),
        ({"tls_cert": "", "tls_key": ""}, "no encryption"),
        ({"tls_allow_plaintext": True}, "no enforced encryption"),
    ],
)
def test_leaving_loopback_needs_tls_and_authentication(tmp_path: Path, change, missing) -> None:
    init(tmp_path, "--host", "db.example")
    config = config_of(tmp_path / "node.toml")
    with pytest.raises(ConfigError, match=missing):
        replace(config, **change)
    replace(config, **change, insecure_i_know=True)


def test_secrets_are_private_and_not_printed(tmp_path: Path, capsys) -> None:
    init(tmp_path, "n1=a:9001")
    printed = "".join(capsys.readouterr())
    for name in ("ca.key", "n1.key", "admin.token", "secret"):
        assert (tmp_path / name).stat().st_mode & 0o777 == 0o600
        assert (tmp_path / name).read_text()[:20] not in printed


@pytest.mark.parametrize(
    "words", [["ca=a:9001"], *(["--host", host] for host in ("a:1", "a,b", "ü", "", "0.0.0.0"))]
)
def test_bad_input_writes_nothing(tmp_path: Path, words: list[str]) -> None:
    assert init(tmp_path, *words) is Exit.USAGE
    assert contents(tmp_path) == {}


def test_a_renewal_keeps_the_names_and_the_file_mode(tmp_path: Path) -> None:
    assert cert(tmp_path, "n1", "--new-ca", "--host", "*.db", "--host", "10.0.0.1") is Exit.OK
    (tmp_path / "n1.key").chmod(0o640)
    before = contents(tmp_path)
    assert cert(tmp_path, "n1") is Exit.OK
    after = contents(tmp_path)
    assert {name for name in after if after[name] != before[name]} == {"n1.pem", "n1.key"}
    assert hosts_of(after["n1.pem"]) == hosts_of(before["n1.pem"])
    assert (tmp_path / "n1.key").stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize("words", [["ca"], ["node", "--new-ca"], ["../a", "--client"], ["unknown"]])
def test_a_refused_certificate_changes_nothing(tmp_path: Path, words: list[str]) -> None:
    init(tmp_path)
    before = contents(tmp_path)
    assert cert(tmp_path, *words) is not Exit.OK
    assert contents(tmp_path) == before


@pytest.mark.parametrize("has_chown", [True, False])
def test_a_renewal_reaches_whoever_has_mounted_the_file(tmp_path, monkeypatch, has_chown):
    init(tmp_path, "n1=10.0.0.1:9001")
    if not has_chown:
        monkeypatch.delattr("os.chown")
    path = tmp_path / "n1.pem"
    before = path.read_bytes()
    with path.open("rb") as mounted:
        assert cert(tmp_path, "n1") == 0
        assert mounted.read() == path.read_bytes() != before
