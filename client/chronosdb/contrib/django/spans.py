"""What a task adds to its handler's OpenTelemetry span, if there is one."""

from __future__ import annotations

import sys


def describe(task_path: str, error: BaseException | None = None) -> None:
    """Name the task in the current span, and with an error, mark the span as failed."""
    if "chronosdb.contrib.otel" in sys.modules:
        from chronosdb.contrib.otel.tracing import describe_call  # noqa: PLC0415 - optional

        describe_call(task_path, error)
