"""Stop and resume the descendants of a process, without undoing a stop that a test has made.

Linux keeps a stop signal pending while its process is stopped, and SIGCONT discards it. So a
pending SIGSTOP shows that a test has stopped a frozen process too. The freezer also leaves a
signal of its own pending, whose absence shows that a test has resumed the process.
"""

import os
import signal
import time
from contextlib import contextmanager, suppress
from pathlib import Path

_MARK = signal.SIGTTIN
#: A thread that waits for a disk stops only afterwards.
_STOP_S_MAX = 0.2


def descendants(root):
    """Map each descendant but this process to its parent. Parents come before their children."""
    pids = sorted(int(path.name) for path in Path("/proc").glob("[0-9]*"))
    parents = {pid: int(_status(pid).get("PPid", 0)) for pid in pids if pid != os.getpid()}
    found = {}
    generation = {root}
    while generation := {pid: parent for pid, parent in parents.items() if parent in generation}:
        found |= generation
    return found


def is_stopped(pid):
    return _status(pid).get("State", "").startswith("T")


@contextmanager
def frozen(parents, chosen):
    """Stop the chosen ones among the `descendants`, and yield those that were running.

    Their ancestors pause for a moment at both ends, so that no test in one of them can send a
    signal between the freezer's look at a process and its own signal.
    """
    ancestors = {one for pid in chosen for one in _ancestors(parents, pid)} - set(chosen)
    stopped = []

    def stop(pids):
        stopped.extend(pid for pid in parents if pid in pids and _stop(pid, parents[pid]))

    def resume(pids):
        for pid in reversed(parents):
            if pid in pids and pid in stopped:
                _resume(pid)
                stopped.remove(pid)

    try:
        stop({*ancestors, *chosen})
        resume(ancestors)
        yield list(stopped)
        stop(ancestors)
    finally:
        resume(parents)


def _ancestors(parents, pid):
    while (pid := parents[pid]) in parents:
        yield pid


def _stop(pid, parent):
    """Stop a process, unless it has ended or someone else controls it. Return whether it did."""
    status = _status(pid)
    if status.get("PPid") != str(parent) or status["TracerPid"] != "0":
        return False
    if status["State"][0] in "TZ" or _has(status, "ShdPnd", signal.SIGSTOP):
        return False
    if _has(status, "SigIgn", _MARK):
        return False
    try:
        os.kill(pid, signal.SIGSTOP)
        os.kill(pid, _MARK)
        deadline_s = time.monotonic() + _STOP_S_MAX
        while _is_running(pid) and time.monotonic() < deadline_s:
            time.sleep(0.001)
        if is_stopped(pid):
            os.kill(pid, _MARK)  # A process in `sigwait` can take the first one before it stops.
    except ProcessLookupError, PermissionError:
        return False
    return True


def _resume(pid):
    status = _status(pid)
    if not _has(status, "ShdPnd", _MARK):
        return
    if _has(status, "ShdPnd", signal.SIGSTOP) and status["State"][0] == "T":
        return
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGCONT)


def _is_running(pid):
    with suppress(OSError):
        threads = [one.name for one in Path(f"/proc/{pid}/task").iterdir()]
        return any(_status(one).get("State", "Z")[0] not in "TZ" for one in threads)
    return False


def _status(pid):
    """Return the fields of a process's status, or none if it has ended."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
    except OSError:
        return {}
    return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}


def _has(status, mask, number):
    return bool(int(status.get(mask, "0"), 16) >> (number - 1) & 1)
