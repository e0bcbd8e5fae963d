"""`chronos demo --cluster`: run `ClusterScenario` and report the results."""

import signal
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

import click
import trio

from chronosdb.client.cli.cluster_view import show_cluster
from chronosdb.client.cli.context import App
from chronosdb.client.cli.exits import Failure
from chronosdb.node.commands.demo.cluster_scenario import ClusterScenario, Findings
from chronosdb.wire.messages import ClusterState


def play_cluster(app: App, directory: Path, act_s: float, *, stay: bool) -> None:
    """Run the cluster demo with its files in `directory`.

    Raises:
        Failure: a guarantee was violated.
        Abort: the demo was interrupted before the final check.
    """
    checked: list[Findings] = []

    def say(text: str) -> None:
        if not app.json:
            app.output.text([f"── {text}"])

    def show(state: ClusterState) -> None:
        if not app.json:
            show_cluster(app, state, None)

    def on_checked(findings: Findings) -> None:
        checked.append(findings)
        _report(app, findings)

    trio.run(_play, ClusterScenario(directory, say, show, act_s), on_checked, stay)
    if not checked:
        raise click.Abort
    if not checked[0].kept:
        raise Failure(
            "a guarantee was violated: events were lost, not consumed, or stored or started twice"
        )


async def _play(
    scenario: ClusterScenario, on_checked: Callable[[Findings], None], stay: bool
) -> None:
    """Run the scenario until it finishes or a termination signal arrives."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(end_on_signal, nursery.cancel_scope)
        await scenario.play(checked=on_checked, stay=stay)
        nursery.cancel_scope.cancel()


async def end_on_signal(scope: trio.CancelScope) -> None:
    """Cancel `scope` on Ctrl-C, SIGTERM or SIGHUP."""
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
        async for _ in signals:
            scope.cancel()


def _report(app: App, findings: Findings) -> None:
    if app.json:
        app.output.json({**asdict(findings), "kept": findings.kept})
        return
    app.output.key_values(
        [
            ("published", f"{findings.published:,}, each acked by a quorum of its replicas"),
            ("lost", findings.lost),
            ("stored twice", findings.repeated),
            ("consumed", f"{findings.consumed:,} of {findings.published:,}"),
            (
                "long jobs",
                f"{findings.jobs} ran through the kill, with {findings.job_starts} starts",
            ),
            ("longest publish", f"{findings.longest_ms} ms, including the failover"),
            ("in sync again", f"{findings.healed_ms} ms after the node restarted"),
        ]
    )
