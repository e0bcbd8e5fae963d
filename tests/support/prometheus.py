"""Evaluates the shipped alert rules on recorded scrapes, with Prometheus's own `promtool`."""

import json
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.tidy.repository import read

needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="Prometheus's promtool is not installed"
)

_SAMPLE = re.compile(r"^(\w+)(?:\{(.*)\})? (\S+)$", re.MULTILINE)


def fired(scrapes, interval_s, file="alerts.yml"):
    """Return the names of the alerts that fire at any time.

    Each item of `scrapes` maps the targets to their pages, with None for a scrape that failed.
    """
    rules = read(f"configs/{file}")
    rounds = [_samples(pages, rules) for pages in scrapes]
    series = [
        {"series": name, "values": " ".join(one.get(name, "stale") for one in rounds)}
        for name in sorted({name for one in rounds for name in one})
    ]
    span = f"{interval_s * (len(rounds) - 1)}s"
    query = f'count by (alertname) (count_over_time(ALERTS{{alertstate="firing"}}[{span}]))'
    # The test expects no alert, so that promtool prints those that have fired.
    check = {"expr": query, "eval_time": span, "exp_samples": []}
    test = {"interval": f"{interval_s}s", "input_series": series, "promql_expr_test": [check]}
    plan = {"rule_files": ["alerts.yml"], "evaluation_interval": f"{interval_s}s", "tests": [test]}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "alerts.yml").write_text(rules)
        Path(folder, "test.yml").write_text(json.dumps(plan))
        command = ["promtool", "test", "rules", "test.yml"]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    names = set(re.findall(r'alertname="ChronosDB(\w+)"', done.stdout + done.stderr))
    assert bool(names) == bool(done.returncode), done.stdout + done.stderr
    return names


def fired_if_lasting(pages, minutes, file="alerts.yml"):
    """Return the alerts that fire if the targets go on serving these pages."""
    return fired([pages] * (minutes + 1), 60, file)


def _samples(pages, rules):
    samples = {}
    for target, page in pages.items():
        own = f'job="chronosdb",instance="{target}",pod="{target}"'
        samples[f"up{{{own}}}"] = str(int(page is not None))
        for name, labels, value in _SAMPLE.findall(page or ""):
            if name in rules:
                samples[f"{name}{{{own},{labels}}}"] = value
    return samples
