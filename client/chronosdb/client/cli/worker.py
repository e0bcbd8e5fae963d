"""`chronos worker`: run an application's handlers until a signal stops them."""

from __future__ import annotations

import logging
import os
import pkgutil
import signal
import sys
import traceback
from pathlib import Path

import click

from chronosdb.client import ChronosError, Client, Worker
from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.exits import Exit, Failure
from chronosdb.client.cli.output import json_line
from chronosdb.client.cli.values import Seconds
from chronosdb.client.worker.signals import TERMINATION, on_signals
from chronosdb.wire.text import printable
from chronosdb.wire.times import format_time


@click.command(cls=Command)
@click.argument("target", metavar="MODULE:NAME")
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
@pass_app
def worker(app: App, target: str, *, grace_s: float | None, backend: str, log_level: str) -> None:
    """Run the handlers of a Python Worker.

    For `worker = Worker()` in ./app.py, run `chronos worker app:worker`.

    SIGTERM or Ctrl-C lets running handlers finish and exits with 0. At the end of the grace period
    or on a second signal, unfinished events return to their group without counting as failures.
    """
    loaded = _load(target)
    handler = logging.StreamHandler()
    handler.setFormatter(_Formatter(json=app.json))
    logging.basicConfig(level=log_level.upper(), handlers=[handler])
    app.run(lambda db: _run(loaded, db, grace_s), backend=backend)


async def _run(loaded: Worker, db: Client, grace_s: float | None) -> None:
    graces = [grace_s, 0]

    def stop() -> None:
        if not graces:  # The event loop is blocked, or the application's cleanup hangs.
            os._exit(Exit.INTERRUPTED)
        loaded.stop(graces.pop(0))

    with on_signals((*TERMINATION, signal.SIGINT), stop, replace=True):
        try:
            await loaded.run(db, signals=False)
        except ChronosError:
            raise
        except Exception as error:
            traceback.print_exc()
            raise Failure(f"the worker failed: {error!r}") from error


def _load(target: str) -> Worker:
    module, _, name = target.partition(":")
    if module.endswith(".py") or not all(map(str.isidentifier, module.split("."))):
        raise click.UsageError(
            f"{target!r} is not MODULE:NAME; for shop/app.py, use shop.app:worker"
        )
    sys.path.insert(0, str(Path.cwd()))
    try:
        found = pkgutil.resolve_name(f"{module}:")
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
            raise click.UsageError(
                f"no module {module!r} in {Path.cwd()} or on the Python path"
            ) from None
        traceback.print_exc()
        raise Failure(f"importing {module} failed: {error!r}") from error
    name = name or "worker"
    for part in name.split("."):
        found = getattr(found, part, None)
    if not isinstance(found, Worker):
        raise click.UsageError(f"{module} has no Worker named {name!r}; add `{name} = Worker()`")
    return found


class _Formatter(logging.Formatter):
    """A log format in which text from events cannot pose as a record or control a terminal."""

    def __init__(self, *, json: bool) -> None:
        super().__init__()
        self._json = json

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        fields = {
            "time": format_time(int(record.created * 1000)),
            "level": record.levelname.lower(),
            "logger": record.name,
        }
        if self._json:
            return json_line(fields | {"message": text})
        return " ".join([*fields.values(), "\n  ".join(map(printable, text.split("\n")))])
