"""The disposal of a removed worker's directory."""

from chronosdb.node.datadir.worker_directories import delete_discarded, discard, further_workers
from chronosdb.wal import OsDisk

DISK = OsDisk()


def test_a_directory_without_logs_is_deleted(tmp_path):
    (tmp_path / "worker-2/partitions").mkdir(parents=True)
    (tmp_path / "worker-2/identity").touch()
    discard(DISK, str(tmp_path / "worker-2"))
    assert list(tmp_path.iterdir()) == []


def test_a_directory_with_logs_is_kept_under_another_name(tmp_path):
    for _ in range(2):
        (tmp_path / "worker-2/partitions/1-0").mkdir(parents=True)
        discard(DISK, str(tmp_path / "worker-2"))
    assert DISK.listdir(str(tmp_path)) == ["worker-2.removed-1", "worker-2.removed-2"]
    assert further_workers(DISK, str(tmp_path)) == []


def test_an_interrupted_deletion_is_finished_and_touches_nothing_else(tmp_path):
    for name in ("worker-2.removed-1/raft", "worker-3/raft", "notes.removed-1"):
        (tmp_path / name).mkdir(parents=True)
    delete_discarded(DISK, str(tmp_path))
    assert DISK.listdir(str(tmp_path)) == ["notes.removed-1", "worker-3"]


def test_a_directory_that_the_operator_has_deleted_is_no_error(tmp_path):
    discard(DISK, str(tmp_path / "worker-2"))
    assert list(tmp_path.iterdir()) == []
