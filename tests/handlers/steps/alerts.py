"""Checks that an alert fires while nothing serves. Prometheus evaluates the shipped rules."""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
from math import inf
from pathlib import Path

import trio

from chronosdb.client import ChronosError
from tests.handlers.consumers import RECEIPTS
from tests.tidy.repository import ROOT

PROMTOOL = shutil.which("promtool")
#: A majority is out for this long before a publish tests whether anything serves.
_OUT_S = 8


async def watch_alerts(world):
    """Log all machines' metrics once in each outage that makes a publish time out."""

    def outages():
        since_s = trio.current_time() - _OUT_S
        own = [one for one in world.history.outages if one[1] < since_s and one[2] == inf]
        return own if 2 * len(own) > len(world.program.machines) else None

    tested = None
    while True:
        await trio.sleep(2)
        if (out := outages()) in (None, tested):
            continue
        tested = [list(one) for one in out]
        begin_s = trio.current_time()
        try:
            await world.db.publish(RECEIPTS, b"probe")
        except ChronosError:
            pages = [await machine.scrape() for machine in world.stage.machines]
            if outages() == tested:
                world.note("metrics in an outage", begin_s, pages)


def fires(pages):
    """Tell whether an alert fires if each machine's scrape stays the same. None is a failed one."""
    series = []
    for number, page in enumerate(pages):
        target = f'job="chronosdb",instance="{number}"'
        series.append({"series": f"up{{{target}}}", "values": f"{int(page is not None)}x20"})
        for line in (page or "").splitlines():
            if line.startswith("chronosdb_") and "_bucket" not in line:
                sample, _, value = line.rpartition(" ")
                name, _, labels = sample.removesuffix("}").partition("{")
                series.append({"series": f"{name}{{{target},{labels}}}", "values": f"{value}x20"})
    firing = {
        "expr": 'count(ALERTS{alertstate="firing",severity!="info"}) > bool 0',
        "eval_time": "6m",
        "exp_samples": [{"labels": "{}", "value": 1}],
    }
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [firing]}
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "test.json")
        file.write_text(json.dumps({"rule_files": [f"{ROOT}/configs/alerts.yml"], "tests": [test]}))
        done = subprocess.run([PROMTOOL, "test", "rules", file], capture_output=True, check=False)
    assert not done.returncode or b"got: nil" in done.stdout + done.stderr, done
    return not done.returncode
