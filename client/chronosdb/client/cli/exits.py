"""Exit codes, and the mapping from exceptions to error messages with remedies."""

from enum import IntEnum
from typing import Final

import click

from chronosdb.client.network.routes import UNREACHABLE
from chronosdb.client.runtime.errors import leaf_exceptions
from chronosdb.common.advice import START_ADVICE, reworded
from chronosdb.wire.errors import ChronosError


class Exit(IntEnum):
    """The exit codes of `chronos`."""

    OK = 0
    ERROR = 1
    USAGE = 2
    NOT_FOUND = 3
    UNREACHABLE = 4
    CONFLICT = 5
    TRY_AGAIN = 6
    UNHEALTHY = 7
    NOT_SUCCEEDED = 8
    NOT_ENDED = 9
    INTERRUPTED = 130
    BROKEN_PIPE = 141


class Failure(click.ClickException):
    """A command failure with a user-facing message and an exit code."""

    def __init__(self, message: str, code: Exit = Exit.ERROR) -> None:
        super().__init__(message)
        self.code = code


#: `ChronosError.code` → exit code and a remedy specific to the command line.
_ADVICE: Final[dict[str, tuple[Exit, str]]] = {
    "invalid_argument": (Exit.USAGE, ""),
    "not_found": (Exit.NOT_FOUND, ""),
    "connection_lost": (
        Exit.UNREACHABLE,
        "start a node with chronos-node, or name a running one with --server HOST:PORT",
    ),
    "tls": (Exit.UNREACHABLE, ""),
    "conflict": (Exit.CONFLICT, ""),
    "timeout": (Exit.TRY_AGAIN, "try again, or allow more time with --timeout SECONDS"),
    "overloaded": (Exit.TRY_AGAIN, "try again later"),
    "not_leader": (Exit.TRY_AGAIN, "try again"),
}


def outcome(error: BaseException) -> tuple[Exit, str]:
    """Map an exception to an exit code and a message; an empty message is not printed."""
    causes = list(leaf_exceptions(error))
    for cause in causes:
        if isinstance(cause, (KeyboardInterrupt, click.Abort)):
            return Exit.INTERRUPTED, ""
        if isinstance(cause, BrokenPipeError):
            return Exit.BROKEN_PIPE, ""
    code, message = _explain(causes[0])
    return code, reworded(message, "shell")


def _explain(error: BaseException) -> tuple[Exit, str]:
    match error:
        case click.UsageError(ctx=context):
            path = context.command_path if context else "chronos"
            problem = error.format_message()
            stop = "" if problem.endswith((".", "?", "?)")) else "."
            return Exit.USAGE, f'{problem}{stop} See "{path} --help".'
        case Failure(code=code):
            return code, error.message
        case click.ClickException():
            return Exit(error.exit_code), error.format_message()
        case ChronosError(code=code, message=message):
            exit_code, advice = _ADVICE.get(code, (Exit.ERROR, ""))
            message = message.removesuffix(f"; {START_ADVICE}")
            has_remedy = UNREACHABLE in error.details
            return exit_code, f"{message}; {advice}" if advice and not has_remedy else message
        case OSError():
            return Exit.ERROR, str(error)
        case _:
            return Exit.ERROR, f"bug in chronos, please report it: {type(error).__name__}: {error}"
