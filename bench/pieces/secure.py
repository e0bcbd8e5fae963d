"""Measure batched publishing with TLS and authentication against plaintext."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

from bench.case import Case, Figures, Piece
from bench.lab import Lab
from bench.load import pending
from bench.node_process import NodeProcess
from bench.publishing import publish
from chronosdb.client.cli.cluster_files import TOKEN_FILE, Plan, standalone_node, write_files
from chronosdb.client.cli.cluster_secrets import security_files


def piece(
    events: int = 3_000_000, seconds: float = 10.0, callers: int = 8, batch: int = 1000
) -> Piece:
    """Build the plaintext case and the secured case."""
    measure = partial(_measure, events, seconds, batch, callers)
    cases = [
        Case("plaintext", partial(measure, secure=False)),
        Case("TLS and a token", partial(measure, secure=True)),
    ]
    title = f"secure: one client, batches of {batch:,}, {callers} in flight"
    return Piece("secure", title, cases, baseline="plaintext")


def _measure(
    events: int, seconds: float, batch: int, callers: int, lab: Lab, *, secure: bool
) -> Figures:
    load = replace(pending("bench", events), batch=batch, callers=callers)
    with lab.home() as home:
        options, credentials = _secure(home) if secure else ([], {})
        with NodeProcess(home, options) as node:
            idle_s = node.cpu_s()
            spent = lab.run(publish, node.address, load, seconds, **credentials)
            node_s = node.cpu_s() - idle_s
    return {
        "events/s": spent.events / spent.wall_s,
        "client CPU µs/event": spent.cpu_s / spent.events * 1e6,
        "node CPU µs/event": node_s / spent.events * 1e6,
    }


def _secure(home: Path) -> tuple[list[str], dict[str, str]]:
    """Write the files of a secure node; return its options and the arguments of `connect`."""
    plan = Plan("bench", (standalone_node(()),), str(home), str(home), secure=True, standalone=True)
    files = security_files(plan, ())
    write_files(plan, home, files)
    credentials = {"tls": str(home / "ca.pem"), "token": files[TOKEN_FILE].strip()}
    return ["--config", str(home / "node.toml")], credentials
