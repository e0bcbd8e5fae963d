"""Says why a Celery worker has refused a message."""

from traceback import format_exception

from chronosdb.client import error_trace
from chronosdb.contrib.celery.leases import Ending


def refusal(error: Exception, task: str | None, *, has_details: bool) -> Ending:
    """Describe the exception that has kept a worker from making a task of a message."""
    if isinstance(error, KeyError | TypeError) and task is None:
        return Ending("failed", "it names no task")
    if isinstance(error, KeyError) and error.args == (task,):
        return Ending("failed", f"the task {task!r} is not registered")
    text = "".join(format_exception(error)) if has_details else ""
    trace = error_trace(type(error), error.__traceback__, text)
    details = f": {error}" if has_details else ""
    return Ending("failed", f"the task cannot be read: {trace.error_type}{details}", trace)


def rejection_reason(ending: Ending | None) -> str:
    """Return the reason of the dead letter that a rejected message becomes."""
    why = f": {ending.reason}" if ending and ending.reason else "; see the worker's log"
    return f"the consumer rejected the message{why}"
