"""Logging into a pipe that nobody reads."""

import fcntl
import logging
import os
import re
import subprocess
import sys

import pytest

from chronosdb.client.runtime.log_queue import AUDIT_LOGGER, LogQueue


def log(queue, text, logger="app"):
    queue.handle(logging.makeLogRecord({"name": logger, "msg": text}))


def full_pipe():
    out, into = os.pipe()
    os.write(into, b"x" * (fcntl.fcntl(into, fcntl.F_GETPIPE_SZ) - 1) + b"\n")
    return out, into


@pytest.fixture(params=["blocking", "non-blocking"])
def stalled(request):
    """A queue of 1,000 bytes on a full pipe, and a function that reads the pipe at last."""
    out, into = full_pipe()
    os.set_blocking(into, request.param == "blocking")
    queue = LogQueue(into, 1000)

    def read():
        log(queue, "end")
        return [line.rstrip() for line in iter(reader.readline, "end\n")][1:]

    with os.fdopen(out) as reader:
        yield queue, read
    os.close(into)


@pytest.mark.parametrize(
    ("logger", "kind"), [("app", "log lines"), (AUDIT_LOGGER, "audit records")]
)
def test_each_line_is_written_or_counted_and_the_last_ones_are_kept(stalled, logger, kind):
    queue, read = stalled
    for number in range(2000):
        log(queue, str(number), logger)
    lines = read()
    kept = [int(line) for line in lines if line.isdigit()]
    dropped = sum(map(int, re.findall(rf"(\d+) {kind} were dropped", "\n".join(lines))))
    assert kept[-100:] == list(range(1900, 2000))
    assert 0 < dropped == 2000 - len(kept)


@pytest.mark.long
def test_other_lines_do_not_displace_audit_records(stalled):
    queue, read = stalled
    for number in range(2000):
        log(queue, f"change {number}", "app" if number % 100 else AUDIT_LOGGER)
    assert {f"change {number}" for number in range(0, 2000, 100)} <= set(read())


@pytest.mark.soak
def test_a_node_with_a_bad_setting_exits_although_nobody_reads_why():
    out, into = full_pipe()
    command = [sys.executable, "-m", "chronosdb.node", "--lease-grace", "bad"]
    with os.fdopen(out), os.fdopen(into, "w"):
        assert subprocess.run(command, stderr=into, timeout=60, check=False).returncode == 2
