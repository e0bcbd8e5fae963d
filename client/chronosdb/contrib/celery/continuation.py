"""Recognizes the messages with which Celery continues a task: retry, replacement, chain and callback.

No header marks them all, and kombu connects before it shows a message. So the callers tell.
"""

from __future__ import annotations

import inspect
import sys
from typing import Final

_TRACE: Final = "celery.app.trace"
_TASK: Final = "celery.app.task"
_SENDERS: Final = ("celery.canvas", "celery.app.amqp", "celery.backends.")


def is_continuation() -> bool:
    """Tell whether this thread is sending the continuation of the task that a worker runs in it."""
    celery = sys.modules.get("celery")
    if celery is None or not celery.current_task or celery.current_task.request.is_eager:
        return False
    callee = ""
    frame = inspect.currentframe()
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        function = frame.f_code.co_name
        if module in {_TASK, _TRACE} and function in {"__call__", "__protected_call__"}:
            return False  # The body of a task is sending.
        if module == _TASK and function in {"retry", "replace"}:
            return True
        if module == _TRACE:
            return callee.startswith(_SENDERS)
        callee = module
        frame = frame.f_back
    return False
