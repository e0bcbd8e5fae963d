"""What a task tells OpenTelemetry and Sentry, whose middleware sees only the worker's handler."""

import sys


def describe(task_path: str, error: BaseException | None = None) -> None:
    """Name the running task, and report its error, to the integrations that the project uses."""
    for name in ("chronosdb.contrib.otel.tracing", "chronosdb.contrib.sentry"):
        if (integration := sys.modules.get(name)) is not None:
            integration.describe_call(task_path, error)
