"""Text and JSON for what became of an event in a group."""

import json
from contextlib import suppress
from typing import Any, Final

from chronosdb.client import Attempt, FailedAttempt, GroupOutcome, WorkerInfo
from chronosdb.client.cli.output import json_line
from chronosdb.client.cli.values import bytes_text, format_time, struct_json

_REPORTED: Final[dict[tuple[str, str | None], str]] = {
    ("acked", "failed"): "acked, but the job failed",
    ("acked", "terminated"): "acked, but the job failed",
    ("acked", "retried"): "acked, and retried as a new event",
}


def outcome_as_json(outcome: GroupOutcome) -> dict[str, Any]:
    """Convert an outcome to its `--json` form."""
    shown = _with_worker(outcome)
    for name in ("result", "progress"):
        with suppress(ValueError, RecursionError):  # A value such as 1e999 stays a text.
            value = json.loads(shown[f"{name}_json"] or "null")
            json_line(value)
            shown[name] = value
            del shown[f"{name}_json"]
    return shown | {
        "failures": list(map(_with_worker, outcome.failures)),
        "attempts": list(map(_with_worker, outcome.attempts)),
    }


def summary(outcome: GroupOutcome, word: str | None = None) -> str:
    """Describe an outcome in one line, without its failures. `word` replaces its state."""
    parts: list[str] = [word or _REPORTED.get((outcome.state, outcome.status), outcome.state)]
    if outcome.attempt:
        parts.append(f"attempt {outcome.attempt}")
    if outcome.next_ts is not None:
        parts.append(f"due {format_time(outcome.next_ts)}")
    if outcome.worker is not None:
        where = "on" if "running" in {outcome.state, outcome.status} else "in the buffer of"
        parts.append(f"{where} {_worker(outcome.worker)}")
    if outcome.started_ts is not None:
        parts.append(f"since {format_time(outcome.started_ts)}")
    if outcome.stop_ts is not None:
        request = f"stop requested {format_time(outcome.stop_ts)} by {outcome.stopped_by}"
        parts.append(request + (", but the handler finished first" * (outcome.state == "acked")))
    if outcome.letter_id is not None:
        state = "" if outcome.letter_state is None else f" ({outcome.letter_state})"
        parts.append(f"letter {outcome.letter_id}{state}")
    if outcome.paused:
        parts.append("the group is paused")
    if outcome.key_limited:
        parts.append("waits for its key's limit")
    if outcome.held_by is not None:
        parts.append(f"held by: {outcome.held_by}")
    return ", ".join(parts)


def outcome_rows(outcome: GroupOutcome) -> list[tuple[str, object]]:
    """Describe an outcome with its failures, and the last traceback."""
    traceback = next((one.traceback for one in reversed(outcome.failures) if one.traceback), "")
    is_final = outcome.status in {"failed", "terminated", "lost", "purged"}
    reported = outcome.failures[-1] if outcome.failures and is_final else None
    return [
        ("group", f"{outcome.group}: {summary(outcome)}"),
        *_job_rows(outcome),
        *(
            (f"  attempt {one.attempt} ", _failure(one, is_reported=one is reported))
            for one in outcome.failures
        ),
        *traceback_rows("  traceback", traceback),
        *(("" if n else "  history", _attempt(one)) for n, one in enumerate(outcome.attempts)),
    ]


def _job_rows(outcome: GroupOutcome) -> list[tuple[str, object]]:
    rows = {
        "  status": outcome.status,
        "  progress": outcome.progress_json,
        "  result": outcome.result_json
        or (f"{outcome.result_bytes} bytes; add --group to see it" if outcome.result_bytes else ""),
    }
    return [(name, bytes_text(text.encode())) for name, text in rows.items() if text]


def traceback_rows(name: str, traceback: str) -> list[tuple[str, object]]:
    """Return a row per line of a traceback, of which the first has `name`."""
    return [("" if n else name, line) for n, line in enumerate(traceback.splitlines())]


def _attempt(attempt: Attempt) -> str:
    parts = [f"attempt {attempt.attempt}: {attempt.ended_as}"]
    if attempt.started_ts is not None:
        parts.append(f"began {format_time(attempt.started_ts)}")
    if attempt.duration_ms is not None:
        verb = "ran" if attempt.is_exact else "leased"
        parts.append(f"{verb} for {attempt.duration_ms / 1000:.3f} s")
    if attempt.worker is not None:
        parts.append(f"on {_worker(attempt.worker)}")
    return ", ".join(parts)


def _failure(failure: FailedAttempt, *, is_reported: bool) -> str:
    where = "" if failure.worker is None else f" on {_worker(failure.worker)}"
    verb = "failed" if failure.counts or failure.error_type or is_reported else "postponed"
    return f"{verb} {format_time(failure.failed_ts)}{where}: {failure.reason}"


def _worker(worker: WorkerInfo) -> str:
    return f"{worker.host} (pid {worker.pid})" if worker.host else worker.client


def _with_worker(value: GroupOutcome | FailedAttempt | Attempt) -> dict[str, Any]:
    return struct_json(value) | {"worker": value.worker and struct_json(value.worker)}
