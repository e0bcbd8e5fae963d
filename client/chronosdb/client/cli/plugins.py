"""Lazy loading of plug-in commands, which keeps the client independent of the node package."""

from importlib.metadata import EntryPoint, EntryPoints, entry_points
from typing import NoReturn

import click

from chronosdb.client.cli.context import Group
from chronosdb.client.cli.exits import Failure


class ExtensibleGroup(Group):
    """A command group that plug-ins can extend through `chronosdb.commands.<name>` entry points."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """List the built-in commands and the plug-ins."""
        return sorted({*super().list_commands(ctx), *self._plugins().names})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return a built-in command, or load a plug-in."""
        command = super().get_command(ctx, cmd_name)
        return command or next(map(load_command, self._plugins().select(name=cmd_name)), None)

    def _plugins(self) -> EntryPoints:
        return entry_points(group=f"chronosdb.commands.{self.name}")


def load_command(entry: EntryPoint) -> click.Command:
    """Import a command. If that fails, return a command that reports the failure."""
    try:
        command = entry.load()
    except (ImportError, AttributeError) as error:
        return _unavailable(entry.name, error)
    assert isinstance(command, click.Command)
    return command


def _unavailable(name: str, error: Exception) -> click.Command:
    def refuse() -> NoReturn:
        raise Failure(f'"{name}" is not available here: {error}')

    any_arguments = {"ignore_unknown_options": True, "allow_extra_args": True}
    note = f"(not available: {error})"
    return click.Command(name, any_arguments, callback=refuse, help=note, short_help=note)
