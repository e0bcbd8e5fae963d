"""`chronos completion`: tab completion of commands, options, topics, groups and schedules."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, TypeAlias, override

import anyio
import click
from click.shell_completion import CompletionItem, get_completion_class
from click.types import StringParamType

from chronosdb.client import ChronosError, Client
from chronosdb.client.cli.context import app_of
from chronosdb.client.cli.output import Output

COMPLETION_VARIABLE: Final = "_CHRONOS_COMPLETE"
#: The shell is frozen while it waits, first for the connection and then for the names.
_TIMEOUT_S: Final = 1.0

_Lister: TypeAlias = Callable[[Client, click.Context], Awaitable[list[str]]]

#: The \b marker stops click from rewrapping the paragraph after it.
_HELP: Final = """\
Print the tab-completion script for a shell.

It also completes the names of topics, groups and schedules, by asking the node.

\b
bash, zsh:  eval "$(chronos completion bash)"        in ~/.bashrc or ~/.zshrc
fish:       chronos completion fish | source         in config.fish
"""


@click.command(help=_HELP)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print the completion script for `shell`."""
    script = get_completion_class(shell)
    assert script is not None
    root = context.find_root().command
    Output().write(script(root, {}, "chronos", COMPLETION_VARIABLE).source())


def offer_names(command: click.Command, subject: str) -> None:
    """Make a command and its subcommands complete the parameters that name existing objects.

    A parameter called "name" names the `subject`, as in `chronos topic show NAME`.
    """
    for param in command.params:
        kind = subject if param.name == "name" and command.name != "create" else param.name
        if kind in _LISTERS and param.type is click.STRING:
            param.type = _Name(_LISTERS[kind])
    if isinstance(command, click.Group):
        for inner in command.commands.values():
            offer_names(inner, subject)


class _Name(StringParamType):
    def __init__(self, lister: _Lister) -> None:
        self._lister = lister

    @override
    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        async def fetch(db: Client) -> list[str]:
            with anyio.move_on_after(_TIMEOUT_S):
                return await self._lister(db, ctx)
            return []

        try:
            names = replace(app_of(ctx), timeout_s=_TIMEOUT_S).run(fetch)
        except ChronosError:  # A message would garble the line that is being typed.
            return []
        return [CompletionItem(name) for name in names if name.startswith(incomplete)]


async def _topics(db: Client, _context: click.Context) -> list[str]:
    return [topic.name for topic in await db.topics()]


async def _groups(db: Client, context: click.Context) -> list[str]:
    # While an option lacks its value, click leaves the arguments unassigned.
    topic = context.params.get("topic") or next(iter(context.args), "")
    return [group.name for group in await db.groups(topic)]


async def _schedules(db: Client, _context: click.Context) -> list[str]:
    return [schedule.name async for schedule in db.schedules.list()]


_LISTERS: Final[dict[str | None, _Lister]] = {
    "topic": _topics,
    "group": _groups,
    "schedule": _schedules,
}
