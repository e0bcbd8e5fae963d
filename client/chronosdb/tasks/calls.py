"""The handlers that run a task's jobs, and what a task can do while it runs."""

import inspect
from collections.abc import Awaitable, Callable, Generator
from contextlib import ExitStack
from contextvars import ContextVar
from typing import Any, Final

from chronosdb.client import Delivery, Reject, RetryLater, Transaction
from chronosdb.client.runtime.log import worker_log as log
from chronosdb.client.runtime.threads import new_lock
from chronosdb.client.sync import SyncDelivery
from chronosdb.client.transaction import TransactionBlock
from chronosdb.client.worker.signature import is_async
from chronosdb.common.json_payload import progress_json
from chronosdb.common.values.codec import UNFIT
from chronosdb.common.values.unknown import UnknownField
from chronosdb.tasks.signature import Signature
from chronosdb.wire.tasks import JOB_GROUP

#: A job with an unknown argument or field waits for a newer worker for this many attempts, about an hour.
_PATIENT_ATTEMPTS: Final = 90
_LONGEST_PAUSE_S: Final = 60


class _Call:
    """A running job, as its function sees it. Its threads and subtasks share it."""

    __slots__ = ("_lock", "block", "event", "is_open", "transaction")

    def __init__(self, event: Delivery | SyncDelivery) -> None:
        self.event = event
        self.is_open = True
        #: The block of the job's transaction, which is async or blocking like the event.
        self.block: Any = None
        self.transaction: Transaction | None = None
        self._lock = new_lock()

    def begin(self) -> Transaction:
        """Return the job's transaction, and begin it if need be."""
        with self._lock:
            if not self.is_open:
                raise RuntimeError(
                    "the job's task has returned, so transaction() would commit nothing: wait for"
                    " this code before the task returns, or use send"
                )
            if self.transaction is None:
                block = self.block = self.event.transaction()
                self.transaction = (
                    block.begin() if isinstance(block, TransactionBlock) else block.__enter__()
                )
            return self.transaction

    def close(self) -> None:
        """Note that the function has returned or raised."""
        with self._lock:
            self.is_open = False

    def hand_over(self, value: object, returns: Signature | None) -> None:
        """Make the function's return value the job's result."""
        if returns is None or (self.event.has_seen_stop and self.transaction is None):
            return
        try:
            result = returns.storable(value)
            if self.transaction is not None:
                self.transaction.set_result(result)
            elif result is not None:
                self.event.report("succeeded", result=result)
        except ValueError as error:
            raise Reject(f"the task has run, but {error}") from None


#: A worker gives each call its own context.
_call: Final = ContextVar[_Call]("chronosdb.tasks.call")


class _Done:
    def __await__(self) -> Generator[None]:
        yield from ()


def progress(value: object) -> Awaitable[None]:
    """Show a small JSON value as the running job's progress. Outside a job, only check it.

    This takes effect at once, so a `def` task calls it without `await`. So does a thread that has
    the job's context, such as one of `asyncio.to_thread`.
    """
    if (call := _call.get(None)) is None or not call.is_open:
        progress_json(value)
    else:
        call.event.progress(value)
    return _Done()


def current_event() -> Delivery | SyncDelivery:
    """Return the running job's event, with its `message_id`, `attempt` and `stop_requested`.

    In a hook for final failures, this is the dead letter. Its `meta` has the job's `message_id` and
    the `reason`.
    """
    return _current("current_event").event


def transaction() -> Transaction:
    """Return the running job's transaction, for `Task.send_in`. It needs no `with` block.

    It is committed with the job's result when the task returns, exactly once. After that, this
    function and the transaction's methods raise RuntimeError.
    """
    return _current("transaction").begin()


def _current(caller: str) -> _Call:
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
            return (
                signature.decode(letter.payload) if letter.meta.get("group") == JOB_GROUP else None
            )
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
        _call.set(call := _Call(event))
        try:
            try:
                value = await function(**given)
            finally:
                call.close()
            call.hand_over(value, returns)
        finally:
            if call.block is not None:
                call.block.close()  # After an exception, the worker settles the event.
        if call.block is not None:
            await call.block.__aexit__(None, None, None)

    def in_thread(event: SyncDelivery) -> object:
        if (given := arguments(event)) is None:
            return None
        _call.set(call := _Call(event))
        with ExitStack() as stack:
            try:
                value = function(**given)
            finally:
                call.close()
                if call.block is not None:
                    stack.push(call.block)
            if inspect.iscoroutine(value):
                return value  # The worker says what is wrong.
            call.hand_over(value, returns)
        return None

    handler = on_loop if is_async(function) else in_thread
    handler.__name__ = getattr(function, "__name__", "task")
    return handler
