"""The backup command of the last release goes on working against today's node."""

import subprocess
import sys

import pytest

from chronosdb.client.sync import connect
from tests.support.releases import PREVIOUS, extract


@pytest.mark.long
def test_the_command_of_the_last_release_backs_up_a_split_topic(server, tmp_path):
    released = extract(PREVIOUS, tmp_path / "released")
    with connect(server, timeout=60) as db:
        db.create_topic("orders")
        db.publish("orders", "later", after="30d")
        db.split_topic("orders", 2)
    chronos = [sys.executable, "-P", "-c", "from chronosdb.client.cli import main; main()"]
    backups = tmp_path / "backups"
    subprocess.run(
        [*released, *chronos, "--server", server, "backup", "create", backups], check=True
    )
    subprocess.run([*chronos, "backup", "verify", backups], check=True)
