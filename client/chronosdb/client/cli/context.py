"""State shared by all commands: global options, the connection and the output."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Any, Concatenate, Final, ParamSpec, Protocol, TypeVar

import anyio
import click

from chronosdb.client import Client, connect
from chronosdb.client.cli.output import Output

P = ParamSpec("P")
T = TypeVar("T")

_META: Final = "chronosdb.client.cli."

DEFAULT_SERVER: Final = "127.0.0.1:9000"
DEFAULT_TIMEOUT_S: Final = 10.0
_SERVER_HELP: Final = f"Node address, or several separated by commas.  [default: {DEFAULT_SERVER}]"


class Connect(Protocol):
    """A client factory: `chronosdb.client.connect`, or a replacement in tests."""

    def __call__(
        self, addresses: str, *, timeout: float
    ) -> AbstractAsyncContextManager[Client]: ...


@dataclass(frozen=True, slots=True)
class App:
    """The options, such as --server and --timeout, shared by all commands of one CLI run."""

    server: str = DEFAULT_SERVER
    timeout_s: float = DEFAULT_TIMEOUT_S
    json: bool = False
    connect: Connect = connect
    output: Output = field(default_factory=Output)

    def run(self, task: Callable[[Client], Awaitable[T]]) -> T:
        """Connect to the server, run `task` with the client and return its result."""

        async def body() -> T:
            async with self.connect(self.server, timeout=self.timeout_s) as client:
                return await task(client)

        return anyio.run(body, backend="trio")


def pass_app(command: Callable[Concatenate[App, P], T]) -> Callable[P, T]:
    """Decorate a command function to receive the current `App` as its first argument."""

    @functools.wraps(command)
    def with_app(*args: P.args, **kwargs: P.kwargs) -> T:
        return command(_app(click.get_current_context()), *args, **kwargs)

    return with_app


class Command(click.Command):
    """A command that also accepts --server, --timeout and --json after its name."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.params.extend(shared_options(environment=False))


class Group(click.Group):
    """A command group that accepts --server, --timeout and --json, as do its subcommands."""

    command_class = Command

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **{"no_args_is_help": False, **kwargs})
        self.params.extend(shared_options(environment=False))


def shared_options(*, environment: bool) -> list[click.Parameter]:
    """Build the `--server`, `--timeout` and `--json` options.

    Only the root command reads environment variables. Otherwise a variable would override a flag
    given before the subcommand's name.
    """
    return [
        _shared(["--server"], environment, metavar="HOST:PORT", help=_SERVER_HELP),
        _shared(
            ["--timeout", "timeout_s"],
            environment,
            type=click.FloatRange(min=0, min_open=True),
            metavar="SECONDS",
            help=f"Timeout of each request.  [default: {DEFAULT_TIMEOUT_S:g}]",
        ),
        _shared(["--json"], environment, is_flag=True, default=None, help="Print JSON."),
    ]


def _shared(names: list[str], environment: bool, **details: Any) -> click.Option:
    variable = "CHRONOS_" + names[0].removeprefix("--").upper() if environment else None
    return click.Option(
        names,
        envvar=variable,
        show_envvar=environment,
        expose_value=False,
        callback=_remember,
        **details,
    )


def _remember(context: click.Context, option: click.Parameter, value: object) -> None:
    if value is not None:
        context.meta[f"{_META}{option.name}"] = value


def _app(context: click.Context) -> App:
    given = {
        key.removeprefix(_META): value
        for key, value in context.meta.items()
        if key.startswith(_META)
    }
    return App(**given, **(context.obj or {}))
