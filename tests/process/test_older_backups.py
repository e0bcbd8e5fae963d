"""The backup command of a release goes on working against today's node."""

import subprocess
import sys

import pytest

from chronosdb.client.sync import connect
from tests.process.rolling_upgrade import extract


@pytest.mark.long
def test_the_command_of_0_6_0_backs_up_a_split_topic(server, tmp_path):
    released = extract("b0dd81d9", tmp_path / "released")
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
