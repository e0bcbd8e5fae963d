"""Runs the freezer beside the tests, and reports the freezes that each failed test has met."""

import json
import os
import subprocess
import sys
import tempfile

import pytest


class Freezes:
    def __init__(self, seed):
        if sys.platform != "linux":
            raise pytest.UsageError("--freeze needs Linux, whose /proc shows pending signals")
        self._seed = seed
        self._starts_s = {}
        self._failures_s = {}
        self._freezes = []

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self, session):
        command = [sys.executable, "-m", "tests.freezes", str(os.getpid()), str(self._seed)]
        with tempfile.TemporaryFile() as log:
            # In a session of its own, the freezer outlives a kill of pytest's process group.
            freezer = subprocess.Popen(
                command,
                cwd=session.config.rootpath,
                stdin=subprocess.PIPE,
                stdout=log,
                start_new_session=True,
            )
            try:
                result = yield
            finally:
                freezer.communicate(b"\n")
                log.seek(0)
                self._freezes = [json.loads(line) for line in log]
        if freezer.returncode:
            pytest.exit(f"the freezer failed with status {freezer.returncode}", returncode=3)
        return result

    def pytest_runtest_logreport(self, report):
        self._starts_s.setdefault(report.nodeid, report.start)
        if report.failed:
            self._failures_s[report.nodeid] = report.stop

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.section(f"{len(self._freezes)} freezes with seed {self._seed}")
        for test, failed_s in self._failures_s.items():
            began_s = self._starts_s[test]
            met = [
                f"  at {start_s - began_s:+.2f} s, for {stop_s - start_s:.2f} s, {what}"
                for start_s, stop_s, what in self._freezes
                if start_s < failed_s and stop_s > began_s
            ]
            terminalreporter.line(f"{test} failed after {failed_s - began_s:.2f} s")
            terminalreporter.line("\n".join(met) or "  no freeze overlapped it")
