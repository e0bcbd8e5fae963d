"""The `chronos` entry point: command lookup, dispatch and error reporting."""

import os
import sys
import warnings
from collections.abc import Mapping, Sequence
from importlib.metadata import EntryPoint, distributions, entry_points
from typing import Any, Final, NoReturn

import click
from click.shell_completion import shell_complete

from chronosdb.client.administration.schedules import ScheduleWarning
from chronosdb.client.cli.completion import COMPLETION_VARIABLE, offer_names
from chronosdb.client.cli.context import SuggestingGroup, shared_options
from chronosdb.client.cli.exits import Exit, outcome
from chronosdb.client.cli.output import printable
from chronosdb.client.cli.plugins import load_command
from chronosdb.client.runtime.log_queue import print_error
from chronosdb.client.runtime.standard_streams import open_closed_streams
from chronosdb.common.retention import RetentionWarning
from chronosdb.common.time_warning import ImplausibleTimeWarning

_PLUGINS: Final = "chronosdb.commands"
_PACKAGE: Final = "chronosdb.client.cli"
_BUILT_IN: Final = (
    EntryPoint("topic", f"{_PACKAGE}.topic:topic", _PLUGINS),
    EntryPoint("publish", f"{_PACKAGE}.publish:publish", _PLUGINS),
    EntryPoint("consume", f"{_PACKAGE}.consume:consume", _PLUGINS),
    EntryPoint("worker", f"{_PACKAGE}.worker:worker", _PLUGINS),
    EntryPoint("replay", f"{_PACKAGE}.replay:replay", _PLUGINS),
    EntryPoint("get", f"{_PACKAGE}.get:get", _PLUGINS),
    EntryPoint("pending", f"{_PACKAGE}.pending:pending", _PLUGINS),
    EntryPoint("erase", f"{_PACKAGE}.erase:erase", _PLUGINS),
    EntryPoint("group", f"{_PACKAGE}.group:group", _PLUGINS),
    EntryPoint("dlq", f"{_PACKAGE}.dlq:dlq", _PLUGINS),
    EntryPoint("schedule", f"{_PACKAGE}.schedule:schedule", _PLUGINS),
    EntryPoint("webhook", f"{_PACKAGE}.webhook:webhook", _PLUGINS),
    EntryPoint("top", f"{_PACKAGE}.top:top", _PLUGINS),
    EntryPoint("bench", f"{_PACKAGE}.bench:bench", _PLUGINS),
    EntryPoint("cluster", f"{_PACKAGE}.cluster:cluster", _PLUGINS),
    EntryPoint("auth", f"{_PACKAGE}.auth:auth", _PLUGINS),
    EntryPoint("completion", f"{_PACKAGE}.completion:completion", _PLUGINS),
)


class LazyGroup(SuggestingGroup):
    """A command group that imports built-in and plug-in commands on demand.

    The node package registers its commands in the entry point group `chronosdb.commands`.
    """

    def list_commands(self, _ctx: click.Context) -> list[str]:
        """List the built-in commands, then the plug-ins in name order."""
        return list(_entry_points())

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Load a command by name. An import error is reported only when that command runs."""
        # The search for plug-ins reads the metadata of every installed package.
        built_in = next((entry for entry in _BUILT_IN if entry.name == cmd_name), None)
        entry = built_in or _entry_points().get(cmd_name)
        command = None if entry is None else load_command(entry)
        if command is not None and ctx.resilient_parsing:  # A shell asks for completions.
            offer_names(command, cmd_name)
        return command


def main() -> NoReturn:
    """Run the `chronos` script and exit the process."""
    open_closed_streams()
    for stream in (sys.stdout, sys.stderr):
        # Escape characters that the locale cannot encode instead of failing mid-command.
        stream.reconfigure(errors="backslashreplace")  # type: ignore[union-attr]
    code = run(sys.argv[1:])
    if code in {Exit.BROKEN_PIPE, Exit.INTERRUPTED}:
        # Skip interpreter shutdown, which would flush a closed stdout pipe and try to lock stdin
        # while a thread is still reading it.
        os._exit(code)
    sys.exit(code)


def run(argv: Sequence[str], **overrides: Any) -> int:
    """Run the `chronos` command line and return the exit code.

    Tests pass `overrides` to replace defaults, such as the function that connects to a node.
    """
    try:
        # Times were checked as text. The library sees only numbers, and would doubt a date in 1970.
        with warnings.catch_warnings(action="ignore", category=ImplausibleTimeWarning):
            warnings.simplefilter("always", ScheduleWarning)
            warnings.simplefilter("always", RetentionWarning)
            warnings.showwarning = _show_warning
            _invoke(argv, overrides)
        sys.stdout.flush()
    except click.exceptions.Exit as done:
        return done.exit_code
    except (Exception, KeyboardInterrupt, BaseExceptionGroup) as error:  # noqa: BLE001 - top level
        code, message = outcome(error)
        if message:
            print_error(f"error: {printable(message)}")
        return code
    return Exit.OK


def _show_warning(message: Warning | str, *_where: object, **_more: object) -> None:
    sys.stderr.write(f"warning: {printable(str(message))}\n")


def _distribution() -> str:
    """Return the name under which this package was installed: with the server, or by itself."""
    return "chronosdb" if any(distributions(name="chronosdb")) else "chronosdb-client"


@click.group(
    cls=LazyGroup,
    params=shared_options(environment=True),
    invoke_without_command=True,
)
@click.version_option(package_name=_distribution())
@click.pass_context
def chronos(context: click.Context) -> None:
    """Publish events that fire at a scheduled time, and consume them.

    --server, --timeout and --json may also be written after the command.
    """
    if context.invoked_subcommand is None:
        click.echo(context.get_help())


def _invoke(argv: Sequence[str], overrides: dict[str, Any]) -> None:
    """Run the requested command, leaving error reporting and exit codes to the caller."""
    if completion_request := os.environ.get(COMPLETION_VARIABLE):
        shell_complete(
            chronos, {"obj": overrides}, "chronos", COMPLETION_VARIABLE, completion_request
        )
        return
    with chronos.make_context("chronos", list(argv), obj=overrides) as context:
        chronos.invoke(context)


def _entry_points() -> Mapping[str, EntryPoint]:
    plugins = sorted(entry_points(group=_PLUGINS), key=lambda entry: entry.name)
    built_in = {entry.name: entry for entry in _BUILT_IN}
    return built_in | {entry.name: entry for entry in plugins if entry.name not in built_in}
