"""The commands against real processes. `python -m tests.node.backup.drill` adds clusters and kill -9."""

import pytest

from tests.node.backup.drill import BATCH, backup_and_restore
from tests.process.harness import chronos


@pytest.mark.soak
async def test_a_backup_taken_under_load_restores_event_by_event(tmp_path):
    report = await backup_and_restore(tmp_path, "node", "node", faults=False)
    assert report["events_checked"] >= 3 * BATCH


async def test_recover_leaves_a_foreign_directory_alone(tmp_path):
    done = await chronos("cluster", "recover", "--data-dir", str(tmp_path), "--yes")
    assert done.code == 1
    assert "not the data directory of a cluster member" in done.err
    assert list(tmp_path.iterdir()) == []
