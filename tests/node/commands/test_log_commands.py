"""`chronos log verify`, `dump` and `replay` on real files."""

import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from chronosdb.node.integrity.journal import JournalKeeper
from chronosdb.node.integrity.watermarks import Mark, Watermarks
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.removal import remove_partition
from chronosdb.node.partition.stored import records
from chronosdb.wal import Log, LogOptions, MemoryKV, OsDisk
from chronosdb.wal.layout import DataDir
from chronosdb.wal.segment import SEGMENT_HEADER_BYTES
from chronosdb.wire import EventBatch, Row, encode_batch

Read = Callable[[], Any]

LOG_ID = bytes(range(16))


def write_log(directory: Path) -> Path:
    """Write a batch of three events, a batch of one and an epoch record."""
    log = Log.open(OsDisk(), str(directory), LogOptions(), log_id=LOG_ID)
    rows = [Row(b"id-%d" % n, 1000 + n, b"", b"", b"payload-%d" % n) for n in range(4)]
    for batch in (rows[:3], rows[3:]):
        log.append([records.publish(EventBatch(encode_batch(batch)), 500, 1)])
    log.append([records.epoch_start("n1", 1002, 2)])
    log.sync()
    log.close()
    return directory


def damage(log: Path) -> None:
    """Flip a bit of the first payload."""
    (segment,) = log.glob("*.log")
    content = bytearray(segment.read_bytes())
    content[content.index(b"payload-0")] ^= 1
    segment.write_bytes(content)


@pytest.fixture
def printed(capsys: pytest.CaptureFixture[str]) -> Read:
    """Return a function that parses stdout as JSON lines."""
    return lambda: [json.loads(line) for line in capsys.readouterr().out.splitlines()]


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    """Create a data directory with two partitions."""
    for partition in ("1-0", "1-1"):
        write_log(tmp_path / "partitions" / partition)
    return tmp_path


def test_verify_walks_a_whole_data_directory(data_dir: Path, printed: Read) -> None:
    assert run(["log", "verify", str(data_dir), "--json"]) == Exit.OK
    reports = printed()
    assert [(report["ok"], report["records"]) for report in reports] == [(True, 3)] * 2
    assert [Path(report["directory"]).name for report in reports] == ["1-0", "1-1"]


def test_verify_reports_only_the_corrupt_log(
    data_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    damage(data_dir / "partitions" / "1-1")
    assert run(["log", "verify", str(data_dir)]) == Exit.ERROR
    out, err = capsys.readouterr()
    assert "DAMAGED:" in out
    assert "\nok\n" in out
    assert err.startswith("error: corruption in 1 of 2 logs")


def test_verify_does_not_ask_for_a_restore_of_a_quarantined_copy(data_dir, capsys):
    log = data_dir / "partitions" / "1-1"
    damage(shutil.copytree(log, log.with_name("1-1.aside-5")))
    assert run(["log", "verify", str(data_dir)]) == Exit.ERROR
    assert "only quarantined copies are damaged" in " ".join(capsys.readouterr().err.split())


def test_verify_and_dump_start_at_the_first_retained_segment(tmp_path: Path, printed: Read) -> None:
    options = LogOptions(segment_bytes=1024, max_record_bytes=512)
    log = Log.open(OsDisk(), str(tmp_path), options, log_id=LOG_ID)
    for n in range(20):
        batch = EventBatch(encode_batch([Row(b"id-%d" % n, 1000, b"", b"", b"x")]))
        log.append([records.publish(batch, 500, 1)])
    log.drop_before(log.end_lsn)
    start = log.segments()[0].start
    log.close()
    assert 0 < start.offset < 20
    assert run(["log", "verify", str(tmp_path), "--json"]) == Exit.OK
    (report,) = printed()
    assert report["ok"] is True
    assert report["start_lsn"] == start.lsn
    assert report["notes"] == []
    assert run(["log", "dump", str(tmp_path), "--json"]) == Exit.OK
    assert [line["offset"] for line in printed()] == list(range(start.offset, 20))
    assert run(["log", "dump", str(tmp_path), "--from-offset", "0"]) == Exit.ERROR


def test_verify_tolerates_concurrent_segment_deletion(
    tmp_path: Path, printed: Read, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = LogOptions(segment_bytes=1024, max_record_bytes=512)
    log = Log.open(OsDisk(), str(tmp_path), options, log_id=LOG_ID)
    for n in range(20):
        log.append([records.epoch_start("n1", 1000 + n, 2 + n)])
        log.append([records.epoch_start("n" * 200, 1000 + n, 2 + n)])
    later = log.segments()[-2]
    open_file = OsDisk.open

    def drop_first(disk: OsDisk, path: str, *, create: bool, writable: bool = True) -> Any:
        monkeypatch.setattr(OsDisk, "open", open_file)
        file = open_file(disk, path, create=create, writable=writable)
        log.drop_before(later.start.lsn)
        return file

    monkeypatch.setattr(OsDisk, "open", drop_first)
    assert run(["log", "verify", str(tmp_path), "--json"]) == Exit.OK
    (report,) = printed()
    assert report["ok"] is True
    assert report["start_lsn"] == later.start.lsn
    log.close()


def test_verify_tolerates_concurrent_topic_deletion(
    data_dir: Path, printed: Read, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_file = OsDisk.open

    def delete(disk: OsDisk, path: str, *, create: bool, writable: bool = True) -> Any:
        monkeypatch.setattr(OsDisk, "open", open_file)
        file = open_file(disk, path, create=create, writable=writable)
        remove_partition(disk, DataDir(str(data_dir)), MemoryKV(), PartitionId("", 1, 0))
        return file

    monkeypatch.setattr(OsDisk, "open", delete)
    assert run(["log", "verify", str(data_dir), "--json"]) == Exit.OK
    (report,) = printed()
    assert Path(report["directory"]).name == "1-1"


def test_verify_changes_nothing(data_dir: Path) -> None:

    def content() -> dict[str, bytes]:
        return {str(path): path.read_bytes() for path in data_dir.rglob("*") if path.is_file()}

    before = content()
    run(["log", "verify", str(data_dir)])
    assert content() == before


def test_dump_prints_each_record(tmp_path: Path, printed: Read) -> None:
    assert run(["log", "dump", str(write_log(tmp_path)), "--json"]) == Exit.OK
    first, second, epoch = printed()
    assert first["kind"] == second["kind"] == "publish"
    assert first["events"][1] == {"offset": 1, "message_id": "id-1", "schedule_ts": 1001}
    assert second["offset"] == 3
    assert second["events"][0]["offset"] == 3
    assert epoch["kind"] == "epoch"
    assert epoch["node_id"] == "n1"
    assert epoch["ts_ms"] == 1002


def test_dump_shows_payloads_when_asked(tmp_path: Path, printed: Read) -> None:
    run(["log", "dump", str(write_log(tmp_path)), "--json", "--payload", "--limit", "1"])
    (record,) = printed()
    assert [event["payload"] for event in record["events"]] == [
        "payload-0",
        "payload-1",
        "payload-2",
    ]


@pytest.mark.parametrize(("offset", "first"), [(0, 0), (2, 0), (3, 3)])
def test_dump_starts_at_the_record_containing_the_offset(
    offset: int, first: int, tmp_path: Path, printed: Read
) -> None:
    argv = ["log", "dump", str(write_log(tmp_path)), "--from-offset", str(offset), "--limit", "1"]
    run([*argv, "--json"])
    assert [record["offset"] for record in printed()] == [first]


def test_dump_prints_one_text_line_per_record(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run(["log", "dump", str(write_log(tmp_path))])
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 3
    assert lines[0].split()[:3] == ["0", "1970-01-01T00:00:00.500Z", "publish"]


def test_dump_stops_at_corruption(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log = write_log(tmp_path)
    damage(log)
    assert run(["log", "dump", str(log)]) == Exit.ERROR
    out, err = capsys.readouterr()
    assert "payload" not in out
    assert "chronos log verify" in err


def test_dump_rejects_an_offset_outside_the_log(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["log", "dump", str(write_log(tmp_path)), "--from-offset", "99"]) == Exit.ERROR
    assert "offset 99 is outside the log, which spans 0 to 4" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["verify", "dump"])
def test_a_directory_without_a_log_is_not_found(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["log", command, str(tmp_path)]) == Exit.NOT_FOUND
    assert "there is no log in" in capsys.readouterr().err


def test_dump_lists_the_choices_if_there_are_several_logs(
    data_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["log", "dump", str(data_dir)]) == Exit.USAGE
    err = capsys.readouterr().err
    assert "holds 2 logs; name one:" in err
    assert "partitions/1-0" in err


@pytest.mark.parametrize(("name", "code"), [("lost+found", Exit.OK), ("worker-2", Exit.ERROR)])
def test_verify_skips_lost_and_found_but_no_other_unreadable_folder(
    name, code, tmp_path, monkeypatch
):
    write_log(tmp_path / "partitions" / "1-0")
    (tmp_path / name).mkdir()
    listdir = OsDisk.listdir

    def denied(disk, path):  # Permission bits would not stop root.
        if path.endswith(name):
            raise PermissionError(path)
        return listdir(disk, path)

    monkeypatch.setattr(OsDisk, "listdir", denied)
    assert run(["log", "verify", str(tmp_path)]) is code


@pytest.fixture
def killed(tmp_path: Path) -> Path:
    """Create a data directory with a log whose three records are only in the journal."""
    disk = OsDisk()
    data_dir = DataDir(str(tmp_path))
    keeper = JournalKeeper(disk, data_dir, Watermarks(disk, data_dir.watermarks))
    journal = keeper.create(LogOptions(disk_reserve_bytes=0, disk_floor_bytes=0))
    journal.reserve()
    log = Log.open(disk, data_dir.partition("1-0"), LogOptions(), log_id=LOG_ID)
    log.reserve(1000, emergency=True)
    for n in range(3):
        batch = EventBatch(encode_batch([Row(b"id-%d" % n, 1000, b"", b"", b"payload-%d" % n)]))
        journal.append(log, [records.publish(batch, 500, 1)], 0)
        journal.commit()
    return tmp_path


def files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_verify_and_dump_see_the_journal_and_change_nothing(killed: Path, printed: Read) -> None:
    before = files(killed)
    assert run(["log", "verify", str(killed), "--json"]) == Exit.OK
    assert [report["records"] for report in printed()] == [3]
    assert run(["log", "dump", str(killed), "--json"]) == Exit.OK
    assert [record["offset"] for record in printed()] == [0, 1, 2]
    assert files(killed) == before


@pytest.mark.parametrize("lose", [damage, shutil.rmtree])
def test_a_damaged_journal_fails_verify_and_is_named_by_dump(
    killed: Path, capsys: pytest.CaptureFixture[str], lose: Callable[[Path], None]
) -> None:
    lose(killed / "journal")
    assert run(["log", "verify", str(killed)]) == Exit.ERROR
    out, err = capsys.readouterr()
    assert "DAMAGED" not in out
    assert f"the journal in {killed}/journal is damaged" in err
    assert run(["log", "dump", str(killed)]) == Exit.OK
    assert "may lack their last records" in capsys.readouterr().err


def test_replay_moves_the_journal_into_the_logs(killed: Path, printed: Read) -> None:
    assert run(["log", "replay", str(killed), "--json"]) == Exit.OK
    assert printed() == [{"directory": str(killed), "logs": 1}]
    assert not (killed / "journal").exists()
    assert run(["log", "dump", str(killed), "--json"]) == Exit.OK
    assert len(printed()) == 3


def test_replay_gives_up_records_only_when_told_to(
    killed: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    damage(killed / "journal")
    assert run(["log", "replay", str(killed)]) == Exit.ERROR
    assert "--accept-loss" in capsys.readouterr().err
    assert run(["log", "replay", str(killed), "--accept-loss"]) == Exit.OK
    assert "may be lost" in capsys.readouterr().err
    assert run(["log", "verify", str(killed)]) == Exit.OK


def test_replay_refuses_the_directory_of_a_running_node(
    killed: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    lock = OsDisk().lock(DataDir(str(killed)).lock)
    try:
        assert run(["log", "replay", str(killed)]) == Exit.ERROR
    finally:
        lock.release()
    assert "in use" in capsys.readouterr().err
    assert (killed / "journal").exists()


def test_verify_reports_a_log_that_ends_before_its_watermark(
    killed: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["log", "replay", str(killed)]) == Exit.OK
    disk = OsDisk()
    [segment] = (killed / "partitions/1-0").glob("*.log")
    used = len(segment.read_bytes().rstrip(b"\0"))
    marks = Watermarks(disk, DataDir(str(killed)).watermarks)
    marks.cell(PartitionId("", 1, 0).log_id, Mark.SYNCED_LSN).set(used - SEGMENT_HEADER_BYTES)
    assert run(["log", "verify", str(killed)]) == Exit.OK
    os.truncate(segment, used // 2)
    assert run(["log", "verify", str(killed)]) == Exit.ERROR
    assert "DAMAGED" in capsys.readouterr().out
    segment.unlink()
    assert run(["log", "verify", str(killed)]) == Exit.ERROR
    assert "no segments are left of the logs 1-0" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["journal", "journal.obsolete"])
def test_a_symlinked_journal_is_refused_with_the_reason(
    killed: Path, capsys: pytest.CaptureFixture[str], name: str
) -> None:
    (killed / "journal").rename(killed / "elsewhere")
    (killed / name).symlink_to(killed / "elsewhere")
    before = files(killed)
    assert run(["log", "replay", str(killed)]) == Exit.ERROR
    assert "is a symbolic link or a mount point" in capsys.readouterr().err
    assert before.items() <= files(killed).items()
