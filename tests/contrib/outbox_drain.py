"""How fast `chronos outbox run` drains a table: `python -m tests.contrib.outbox_drain ROWS...`.

Each run has a new node, PostgreSQL server and relay. The time runs from the relay's first look at the
table. Beside held rows, it runs from the refusal of their topic, which takes one `--timeout`.
The CPU time is that of all three.
"""

import os
import re
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from chronosdb.client import sync
from chronosdb.contrib import outbox
from tests.contrib.conftest import running_node, running_postgresql
from tests.contrib.outbox_support import ASIDE, STATES, committed, in_state, make_full
from tests.process.programs import Program
from tests.support.waiting import blocking_until as until


def cpu_s(parent: int) -> float:
    """Return the CPU time of a process's descendants, including those that they have reaped."""
    total = 0.0
    for child in Path(f"/proc/{parent}/task/{parent}/children").read_text().split():
        with suppress(OSError):
            ticks = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()[11:15]
            total += sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK") + cpu_s(int(child))
    return total


def measure(state: str, count: int) -> str:
    with (
        tempfile.TemporaryDirectory() as folder,
        running_postgresql() as postgresql,
        running_node(Path(folder, "node")) as server,
        sync.connect(server) as db,
    ):
        dsn = postgresql.url
        db.create_topic("mail")
        make_full(db, ASIDE)
        with committed(dsn) as sql:
            outbox.create_table(sql)
        with in_state(dsn, state, "mail", count):
            with committed(dsn) as sql:
                last = outbox.publish(sql, "mail", b"")
            with Program(Path(folder), server, "chronos", "outbox", "run", "--dsn", dsn) as relay:
                until(lambda: (" wait: " if state == "held" else "relaying") in relay.output)
                began_s = time.monotonic()
                used_s = cpu_s(os.getpid())
                until(lambda: db.get("mail", last) or time.sleep(count / 5e6), 3600)
                cost_us = 1e6 * (cpu_s(os.getpid()) - used_s) / count
                rate = count / (time.monotonic() - began_s)
                status = Path(f"/proc/{relay.process.pid}/status").read_text()
    peak_mib = int(re.search(r"VmHWM:\s*(\d+)", status)[1]) // 1024
    return f"{count:,} rows: {rate:,.0f}/s, {cost_us:.0f} µs of CPU each, {peak_mib} MiB"


if __name__ == "__main__":
    for one in STATES:
        cells = [measure(one, int(rows)) for rows in sys.argv[1:] or (10_000, 1_000_000)]
        print(one, *cells, sep=" | ", flush=True)  # noqa: T201
