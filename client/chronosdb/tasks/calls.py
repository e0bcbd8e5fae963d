"""The handlers that run a task's jobs, and what a task can do while it runs."""

import inspect
from collections.abc import Awaitable, Callable, Generator
from contextlib import ExitStack
from contextvars import ContextVar
from typing import Any, Final

from chronosdb.client import Delivery, Reject, RetryLater, Transaction
from chronosdb.client.runtime.log import worker_log as log
from chronosdb.client.sync import SyncDelivery
from chronosdb.client.worker.signature import is_async
from chronosdb.common.json_payload import progress_json
from chronosdb.common.values.codec import UNFIT
from chronosdb.common.values.unknown import UnknownField
from chronosdb.tasks.options import GROUP
from chronosdb.tasks.signature import Signature

#: A job with an unknown argument or field waits for a newer worker for this many attempts, about an hour.
_PATIENT_ATTEMPTS: Final = 90
_LONGEST_PAUSE_S: Final = 60

#: A worker gives each call its own context. The list holds the event, and then its open
#: transaction's block and value, so that a task's own threads and subtasks share them.
_call: Final = ContextVar[list[Any]]("chronosdb.tasks.call")


class _Done:
    def __await__(self) -> Generator[None]:
        yield from ()


def progress(value: object) -> Awaitable[None]:
    """Show a small JSON value as the running job's progress. Outside a job, only check it.

    This takes effect at once, so a `def` task calls it without `await`.
    """
    if (call := _call.get(None)) is None:
        progress_json(value)
    else:
        call[0].progress(value)
    return _Done()


def current_event() -> Delivery | SyncDelivery:
    """Return the running job's event, with its `message_id`, `attempt` and `stop_requested`.

    In a hook for final failures, this is the dead letter. Its `meta` has the job's `message_id` and
    the `reason`.
    """
    return _current("current_event")[0]  # type: ignore[no-any-return]


def transaction() -> Transaction:
    """Return the running job's transaction, for `Task.send_in`. It needs no `with` block.

    It is committed with the job's result when the task returns, exactly once.
    """
    if len(call := _current("transaction")) == 1:
        block = call[0].transaction()
        call += block, block.begin() if isinstance(call[0], Delivery) else block.__enter__()
    return call[2]  # type: ignore[no-any-return]


def _current(caller: str) -> list[Any]:
    if (call := _call.get(None)) is None:
        raise RuntimeError(f"{caller}() needs a running job: send the task instead of calling it")
    return call


def job_handler(function: Callable[..., Any], signature: Signature) -> Callable[[Any], object]:
    """Return the handler that runs a task's jobs."""

    def arguments(event: Delivery) -> dict[str, Any]:
        try:
            return signature.decode(event.payload)
        except UNFIT as error:
            raise _refusal(event, error) from None

    return _handler(function, arguments, signature if signature.has_result else None)


def hook_handler(function: Callable[..., Any], signature: Signature) -> Callable[[Any], object]:
    """Return the handler that calls a hook for each dead letter of a task's jobs."""

    def arguments(letter: Delivery) -> dict[str, Any] | None:
        try:
            return signature.decode(letter.payload) if letter.meta.get("group") == GROUP else None
        except UNFIT as error:
            if isinstance(refusal := _refusal(letter, error), RetryLater):
                raise refusal from None
            log.error("no hook is called for job %r: %r", letter.meta["message_id"], str(error))
            return None

    return _handler(function, arguments, None)


def _refusal(event: Delivery, error: Exception) -> Exception:
    if isinstance(error, UnknownField) and event.attempt < _PATIENT_ATTEMPTS:
        pause_s = min(event.attempt, _LONGEST_PAUSE_S)
        return RetryLater(pause_s, f"waiting for a newer worker: {error}", counts=False)
    return Reject(f"cannot decode the arguments: {error}")


def _handler(
    function: Callable[..., Any],
    arguments: Callable[[Any], dict[str, Any] | None],
    returns: Signature | None,
) -> Callable[[Any], object]:
    async def on_loop(event: Delivery) -> None:
        if (given := arguments(event)) is None:
            return
        _call.set(call := [event])
        value = await function(**given)
        if (returns or len(call) > 1) and _end(call, value, returns):
            await call[1].__aexit__(None, None, None)

    def in_thread(event: SyncDelivery) -> object:
        if (given := arguments(event)) is None:
            return None
        _call.set(call := [event])
        with ExitStack() as stack:
            try:
                value = function(**given)
                if inspect.iscoroutine(value):
                    return value  # The worker says what is wrong.
                _end(call, value, returns)
            finally:
                if len(call) > 1:
                    stack.push(call[1])
        return None

    handler = on_loop if is_async(function) else in_thread
    handler.__name__ = getattr(function, "__name__", "task")
    return handler


def _end(call: list[Any], value: object, returns: Signature | None) -> bool:
    """Hand a task's return value over, and return whether a transaction is to be committed."""
    event, *begun = call
    if event.has_seen_stop and not begun:
        return False
    try:
        if returns is not None:
            value = returns.storable(value)
            if begun:
                begun[1].set_result(value)
            elif value is not None:
                event.report("succeeded", result=value)
    except ValueError as error:
        raise Reject(f"the task has run, but {error}") from None
    return bool(begun)
