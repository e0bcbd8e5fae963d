"""`chronos demo`: the guarantees hold, and it cleans up when stopped."""

import datetime as dt
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from tests.process.harness import chronos


@pytest.fixture
def log(tmp_path: Path) -> Path:
    """A package manager log with 300 lines spanning ten minutes."""
    start = dt.datetime(2026, 1, 31, 8, 0, tzinfo=dt.UTC)
    times = (start + dt.timedelta(seconds=2 * n) for n in range(300))
    path = tmp_path / "package.log"
    path.write_text(
        "".join(f"{time:%Y-%m-%d %H:%M:%S} install thing {time:%M%S}\n" for time in times)
    )
    return path


def left_behind(directory: Path) -> list[Path]:
    return list(directory.glob("chronos-demo-*"))


@pytest.mark.long
async def test_the_demo_shows_a_shop_and_leads_its_report_with_the_verdict() -> None:
    ended = await chronos("demo", "--seconds", "3", "--limit", "300")
    assert ended.code == 0, ended
    story, report = ended.out.split("\n\n")[:2]
    assert "payment   declined" in story
    assert re.search(r"failed events are retried +kept +13 of 13", ended.out)
    verdict, lateness = report.splitlines()
    assert re.fullmatch(
        r"All \d+ guarantees held through kill -9: 300 events, 0 lost, 0 early.", verdict
    )
    assert lateness.startswith("While the node was up")


@pytest.mark.soak
async def test_the_demo_reports_no_violations(log: Path) -> None:
    """Every event is published, fired, delivered and acked once despite a kill -9."""
    ended = await chronos("--json", "demo", "--input", str(log), "--seconds", "3")
    assert ended.code == 0, ended
    report = json.loads(ended.out)
    assert report["kept"]
    assert {
        report["figures"][name] for name in ("published", "fired", "delivered", "acks_confirmed")
    } == {300}
    assert report["figures"]["lost"] == report["figures"]["early"] == 0


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.soak
async def test_a_stopped_demo_removes_its_node_and_directory(
    log: Path, tmp_path: Path, number: signal.Signals
) -> None:
    process = await trio.lowlevel.open_process(
        [str(Path(sys.executable).with_name("chronos")), "demo", "--input", str(log)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )
    assert process.stdout is not None
    said = ""
    with trio.fail_after(20):
        while "is ready on" not in said:
            said += bytes(await process.stdout.receive_some()).decode()
        node = int(said.partition("node ")[2].partition(" ")[0])
        process.send_signal(number)
        said += b"".join([bytes(part) async for part in process.stdout]).decode()
        code = await process.wait()
    assert code == (130 if number is signal.SIGINT else 1), said
    assert "Traceback" not in said
    assert left_behind(tmp_path) == []
    with pytest.raises(ProcessLookupError):
        os.kill(node, 0)
