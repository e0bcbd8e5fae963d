"""State shared by all commands: global options, the connection and the output."""

import functools
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field, fields
from difflib import get_close_matches
from typing import Any, Concatenate, Final, Protocol

import anyio
import click

from chronosdb.client import Client, connect
from chronosdb.client.cli.output import Output
from chronosdb.client.cli.values import Seconds
from chronosdb.common.credentials import Credentials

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
    credentials: Credentials = field(default_factory=Credentials)
    connect: Connect = connect
    output: Output = field(default_factory=Output)

    def run[T](self, task: Callable[[Client], Awaitable[T]], *, backend: str = "trio") -> T:
        """Connect to the server, run `task` with the client and return its result."""
        credentials = self.credentials.connect_arguments()

        async def body() -> T:
            async with self.connect(self.server, timeout=self.timeout_s, **credentials) as client:
                return await task(client)

        return anyio.run(body, backend=backend)


def pass_app[**P, T](command: Callable[Concatenate[App, P], T]) -> Callable[P, T]:
    """Decorate a command function to receive the current `App` as its first argument."""

    @functools.wraps(command)
    def with_app(*args: P.args, **kwargs: P.kwargs) -> T:
        return command(app_of(click.get_current_context()), *args, **kwargs)

    return with_app


class Command(click.Command):
    """A command that also accepts --server, --timeout and --json after its name."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        own = {flag for param in self.params for flag in param.opts}
        self.params.extend(p for p in shared_options(environment=False) if own.isdisjoint(p.opts))


class SuggestingGroup(click.Group):
    """A command group that suggests similar commands, including those that it loads on demand."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command that `args` begins with, or fail with a suggestion."""
        name = args[0]
        names = self.list_commands(ctx)
        similar = [] if name in names or ctx.resilient_parsing else get_close_matches(name, names)
        if similar:
            ctx.fail(f"No such command {name!r}. Did you mean {' or '.join(map(repr, similar))}?")
        return super().resolve_command(ctx, args)


class Group(SuggestingGroup):
    """A command group that accepts --server, --timeout and --json, as do its subcommands."""

    command_class = Command

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **{"no_args_is_help": False, **kwargs})
        self.params.extend(shared_options(environment=False))


def shared_options(*, environment: bool) -> list[click.Parameter]:
    """Build the `--server`, `--timeout` and `--json` options, and those for credentials.

    Only the root command reads environment variables. Otherwise a variable would override a flag
    given before the subcommand's name.
    """
    return [
        _shared(["--server"], environment, metavar="HOST:PORT", help=_SERVER_HELP),
        _shared(
            ["--timeout", "timeout_s"],
            environment,
            type=Seconds(min=0, min_open=True),
            metavar="SECONDS",
            help=f"Timeout of each request.  [default: {DEFAULT_TIMEOUT_S:g}]",
        ),
        _shared(["--json"], environment, is_flag=True, default=None, help="Print JSON."),
        *_credential_options(root=environment),
    ]


def _credential_options(*, root: bool) -> list[click.Option]:
    """Build the token and TLS options. All commands take them; only the root's help lists them."""
    option = functools.partial(_shared, environment=root, hidden=not root)
    file = functools.partial(option, metavar="FILE")
    return [
        file(["--token-file"], help="Read the token from this file instead of CHRONOS_TOKEN."),
        option(["--tls"], is_flag=True, default=None, help="Use TLS, trusting the system's CAs."),
        option(
            ["--tls-external"],
            is_flag=True,
            default=None,
            help="Send the token without TLS, because a mesh or a VPN encrypts the connection.",
        ),
        file(["--tls-ca"], help="Use TLS, trusting the CAs in this file."),
        file(["--tls-client-cert"], help="Use TLS, and authenticate with this certificate."),
        file(["--tls-client-key"], help="The private key of --tls-client-cert."),
    ]


def _shared(names: list[str], environment: bool, **details: Any) -> click.Option:
    variable = "CHRONOS_" + names[0].removeprefix("--").upper().replace("-", "_")
    return click.Option(
        names,
        envvar=variable if environment else None,
        show_envvar=environment,
        expose_value=False,
        callback=_remember,
        **details,
    )


def _remember(context: click.Context, option: click.Parameter, value: object) -> None:
    if value is not None:
        context.meta[f"{_META}{option.name}"] = value


def app_of(context: click.Context) -> App:
    """Collect the shared options that were given at any level of the command line."""
    given = {
        key.removeprefix(_META): value
        for key, value in context.meta.items()
        if key.startswith(_META)
    }
    named = {one.name: given.pop(one.name) for one in fields(Credentials) if one.name in given}
    return App(**given, credentials=Credentials(**named), **(context.obj or {}))
