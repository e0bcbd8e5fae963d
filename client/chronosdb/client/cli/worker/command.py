"""The options of `chronos worker`."""

from importlib.util import find_spec
from typing import Any

import click

from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.values import Seconds
from chronosdb.client.cli.worker.process import Options, WorkerProcess


@click.command(cls=Command)
@click.argument("target", metavar="MODULE:NAME")
@click.option(
    "--task",
    "tasks",
    multiple=True,
    metavar="NAME",
    help="Of a Tasks, run only this task. Repeatable.",
)
@click.option(
    "--concurrency",
    type=click.IntRange(1, 10_000),
    metavar="N",
    help="Of a Tasks, run at most N jobs at once in each process.",
)
@click.option(
    "--grace",
    "grace_s",
    type=Seconds(0, 86_400),
    metavar="SECONDS",
    help="Time for running handlers to finish after a signal.  [default: the Worker's, or 25]",
)
@click.option(
    "--backend",
    type=click.Choice(["asyncio", "trio"]),
    default="asyncio",
    show_default=True,
    help="Event loop for async handlers.",
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"], case_sensitive=False),
    default="info",
    show_default=True,
    help="Log level on stderr, unless the application configures logging.",
)
@click.option(
    "--wait",
    "wait_s",
    type=Seconds(0, 86_400),
    default=0.0,
    metavar="SECONDS",
    help="At start, wait this long for a node and for the handlers' topics.",
)
@click.option(
    "--max-events",
    type=click.IntRange(1, 2**53),
    metavar="N",
    help="Exit with 0 after N calls. With several processes, replace each after its N calls.",
)
@click.option(
    "--processes",
    type=click.IntRange(1, 256),
    default=1,
    metavar="N",
    help="Run N processes, such as one per core. With several, replace any that ends.",
)
@click.option("--http", metavar="HOST:PORT", help="Serve /health and Prometheus /metrics.")
@click.option(
    "--reload",
    is_flag=True,
    help="For development: restart when a Python file in this folder changes.",
)
@pass_app
def worker(app: App, /, *, processes: int, http: str | None, reload: bool, **options: Any) -> None:
    """Run a Python application's tasks or handlers.

    For `jobs = Tasks("shop")` in ./app.py, run `chronos worker app:jobs`. For `worker = Worker()`,
    run `chronos worker app:worker`.

    SIGTERM or Ctrl-C lets running handlers finish and exits with 0. At the end of the shutdown
    grace (--grace) or on a second signal, unfinished events return to their group without counting
    as failures.

    A worker whose handlers hang for good exits with 1, so run it under a supervisor.
    """
    if reload and find_spec("watchfiles") is None:
        raise click.UsageError("--reload needs the `reload` extra: pip install watchfiles")
    if processes == 1 and http is None and not reload:
        WorkerProcess(app, Options(**options)).run()
        return
    from chronosdb.client.cli.worker.pool import Pool  # noqa: PLC0415 - slow, and rarely needed

    click.get_current_context().exit(
        Pool(app, Options(**options), processes, reload=reload).run(http)
    )
