"""Recognizes a task id that Celery has just generated, and that no waiting task can have.

Its form does not tell, because an application can send that id again. So the callers tell.
"""

from __future__ import annotations

import inspect
from types import FrameType


def is_just_generated(task_id: object) -> bool:
    """Tell whether this thread is in the `apply_async` that was given no id and got this one.

    `send_task` overwrites its argument, so an id is not recognized if another function called it.
    """
    frame = inspect.currentframe()
    while frame is not None and not _runs(frame, "celery.app.base", "send_task"):
        frame = frame.f_back
    return (
        frame is not None
        and (caller := frame.f_back) is not None
        and _runs(caller, "celery.app.task", "apply_async")
        and caller.f_locals.get("task_id", task_id) is None
        and frame.f_locals.get("task_id") == task_id
    )


def _runs(frame: FrameType, module: str, function: str) -> bool:
    return frame.f_code.co_name == function and frame.f_globals.get("__name__") == module
