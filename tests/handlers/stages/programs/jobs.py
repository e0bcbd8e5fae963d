"""What the Python programs of this folder share. worker.mjs has the same for TypeScript.

A program finds its settings in the variable GENERATOR. It logs its calls to the file in "log".
"""

import json
import os
import re
import time
from pathlib import Path

SETTINGS = json.loads(os.environ["GENERATOR"])
OPTIONS = SETTINGS.get("options", {})
_TOKEN = re.compile(r"job<([^;]+);([^;]+);(\w*)>")


def log(what, *names):
    """Log one line for each name, all with the same time."""
    now_s = time.monotonic()
    with Path(SETTINGS["log"]).open("a") as file:
        file.write("".join(f"{what} {name} {os.getpid()} {now_s}\n" for name in names))


def names_in(payloads):
    return [found[1] for one in payloads if (found := _TOKEN.search(one))]


def run_task(payload, sleep=time.sleep):
    """Do a job as a framework's task, which is not repeated if it raises."""
    run(payload, sleep=sleep)
    if ";fail>" in payload:
        raise RuntimeError("as asked")


def run(payload, *, can_fail=False, sleep=time.sleep):
    """Do a job. Return "fail" or "reject" if this is the group's first call and the job says so."""
    if not (found := _TOKEN.search(payload)):
        return ""
    name, seconds, then = found.groups()
    log("start", name)
    if sleep(float(seconds)):
        log("stopped", name)
        return ""
    marker = Path(f"failed-{SETTINGS['group']}-{name}")
    if can_fail and then in {"fail", "reject"} and not marker.exists():
        marker.touch()
        log("fail", name)
        return then
    log("end", name)
    return ""
