"""The mapping from exceptions to exit codes and messages."""

import click
import pytest

from chronosdb.client.cli.exits import Exit, Failure, outcome
from chronosdb.wire.errors import (
    AuthError,
    ChronosError,
    Conflict,
    ConnectionLost,
    InvalidArgument,
    NotFound,
    Overloaded,
    Timeout,
)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (NotFound("x"), Exit.NOT_FOUND),
        (ConnectionLost("x"), Exit.UNREACHABLE),
        (Conflict("x"), Exit.CONFLICT),
        (Timeout("x"), Exit.TRY_AGAIN),
        (Overloaded("x"), Exit.TRY_AGAIN),
        (InvalidArgument("x"), Exit.USAGE),
        (AuthError("x"), Exit.ERROR),
        (ChronosError("x"), Exit.ERROR),
        (Failure("x", Exit.CONFLICT), Exit.CONFLICT),
        (click.UsageError("x"), Exit.USAGE),
        (OSError(2, "x"), Exit.ERROR),
        (ZeroDivisionError("x"), Exit.ERROR),
    ],
)
def test_each_error_has_its_code_and_a_message(error: Exception, code: Exit) -> None:
    found, message = outcome(error)
    assert found is code
    assert "x" in message


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (KeyboardInterrupt(), Exit.INTERRUPTED),
        (click.Abort(), Exit.INTERRUPTED),
        (BrokenPipeError(), Exit.BROKEN_PIPE),
    ],
)
def test_interrupts_and_broken_pipes_print_nothing(error: BaseException, code: Exit) -> None:
    assert outcome(error) == (code, "")


def test_exception_groups_are_unwrapped_and_interrupts_take_priority() -> None:
    wrapped = BaseExceptionGroup("", [BaseExceptionGroup("", [NotFound("x")])])
    assert outcome(wrapped) == outcome(NotFound("x"))
    both = BaseExceptionGroup("", [NotFound("x"), KeyboardInterrupt()])
    assert outcome(both) == (Exit.INTERRUPTED, "")


def test_an_unexpected_error_is_reported_as_a_bug() -> None:
    assert "please report it: ZeroDivisionError: x" in outcome(ZeroDivisionError("x"))[1]
