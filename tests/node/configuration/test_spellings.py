"""Settings as people type them and as editors save them."""

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from chronosdb.node.configuration.config import Config, ConfigError, load_config
from chronosdb.node.datadir.bootstrap import read_previous_secret, read_secret
from chronosdb.wal import OsDisk

CLEAN = 'ack_timeout = "45s"\ndata_dir = "/srv/données"\n'


def load(content: bytes = b"", **environ: str) -> Config:
    return load_config(["--config", "node.toml"], environ, lambda _: content)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_byte_order_marks_and_line_endings_make_no_difference(encoding: str, newline: str) -> None:
    assert load(("\ufeff" + CLEAN.replace("\n", newline)).encode(encoding)) == load(CLEAN.encode())


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (CLEAN.encode("cp1252"), "line 2 is not UTF-8"),
        ("workers = 1".encode("utf-16-le"), "UTF-16"),
        ("ack_timeout = “45s”\n".encode(), "QUOTATION MARK"),
        ('ack_timeout\xa0= "45s"\n'.encode(), "NO-BREAK SPACE"),
        (b"```toml\n", "Markdown"),
        (b"ack_timeout = 45s\n", "need quotes"),
    ],
)
def test_an_unreadable_file_is_rejected_with_the_cause(content: bytes, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        load(content)


def test_ordinary_spellings_are_accepted() -> None:
    typed = b'log_level = "DEBUG"\nsegment_bytes = "512Mi"\nretention = 0\nhttp = "OFF"'
    clean = b'log_level = "debug"\nsegment_bytes = "512MiB"\nretention = "0s"\nhttp = "off"'
    assert load(typed) == load(clean)


@pytest.mark.parametrize(
    ("text", "value"), [("1", True), ("Yes", True), ("0", False), ("False", False)]
)
def test_booleans(text: str, value: bool) -> None:
    assert load(CHRONOS_INSECURE_I_KNOW=text).insecure_i_know is value


@pytest.mark.parametrize("key", ["log_level", "listen", "max_attempts", "backoff", "node_id"])
def test_a_huge_value_is_truncated_in_the_error(key: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load(**{f"CHRONOS_{key.upper()}": "x" * 100_000})
    assert len(str(caught.value)) < 300


def test_a_tilde_is_the_home_directory_unless_data_is_stored_under_it(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/ann")
    assert load(b'data_dir = "~/chronos"').data_dir == "/home/ann/chronos"
    (tmp_path / "~" / "chronos").mkdir(parents=True)
    assert load(b'data_dir = "~/chronos"').data_dir == "./~/chronos"


def test_a_byte_order_mark_in_the_secret_is_reported(tmp_path: Path, caplog) -> None:
    path = tmp_path / "secret"
    path.write_text("s" * 32, "utf-8-sig")
    config = Config(cluster_secret_file=str(path))
    assert read_secret(SimpleNamespace(disk=OsDisk()), config) == path.read_bytes()
    assert "byte order mark" in caplog.text


def test_the_warning_of_a_byte_order_mark_names_its_setting(tmp_path: Path, caplog) -> None:
    (path := tmp_path / "secret").write_text("s" * 32, "utf-8-sig")
    config = Config(previous_cluster_secret_file=str(path))
    read_previous_secret(SimpleNamespace(disk=OsDisk()), config)
    assert f"previous_cluster_secret_file {path} starts with a byte order mark" in caplog.text


@pytest.mark.long
def test_an_oversized_file_is_rejected_under_a_memory_cap(tmp_path: Path) -> None:
    path = tmp_path / "huge.toml"
    with path.open("wb") as file:
        file.truncate(2 * 10**9)
    script = 'ulimit -v 1500000; OPENBLAS_NUM_THREADS=1 exec "$0" --config "$1"'
    node = Path(sys.executable).with_name("chronos-node")
    done = subprocess.run(["sh", "-c", script, node, path], capture_output=True, check=False)
    assert done.returncode == 2
    assert b"too large for a settings file" in done.stderr
