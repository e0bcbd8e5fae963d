"""The job that every Python consumer runs; worker.mjs has the same for TypeScript.

A job notes its start in the file "starts". If it has a gate, it then waits for a file of that name.
The programs run in the folder of these files, and find their settings in the variable OUTAGES.
"""

import json
import os
import time
from pathlib import Path

SETTINGS = json.loads(os.environ["OUTAGES"])
CREDENTIALS = {"tls": SETTINGS["ca"], "token": SETTINGS["token"]} if SETTINGS["ca"] else {}


def run(consumer, job):
    with Path("starts").open("a") as starts:
        starts.write(f"{consumer} {job['id']} {time.time_ns() // 1_000_000}\n")
    while job["gate"] and not Path(job["gate"]).exists():
        time.sleep(0.1)
