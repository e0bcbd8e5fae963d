"""Recurring tasks: the option `schedules`, as schedules of the cluster."""

import inspect
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, Protocol

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from chronosdb.client import check_timing
from chronosdb.contrib.django import records
from chronosdb.contrib.django.config import Config
from chronosdb.contrib.django.frameworks import framework_of
from chronosdb.contrib.django.topics import Topics

#: The header that marks a schedule, and its events, as declared in Django's settings. Its value is
#: the back end's prefix. A node returns a warning when such a schedule is edited or deleted.
DECLARED_BY: Final = "django_schedule_of"
#: The arguments of `Schedules.put` that an entry may have.
_TIMING: Final = ("cron", "every", "tz", "catch_up", "jitter", "overlap", "expires_after")
_KEYS: Final = ("task", "args", "kwargs", "queue_name", "priority", *_TIMING)
#: A node's limits for a schedule. We check them first, because a worker that hit one while storing
#: would already have stored the other entries.
_NAME_CHARS: Final = 80
_PAYLOAD_BYTES: Final = 16 * 1024


class Backend(Protocol):
    """The parts of a `ChronosBackend` that define its schedules."""

    alias: str
    config: Config
    schedules: Mapping[str, Any]
    topics: Topics


def declared(backend: Backend) -> dict[str, dict[str, Any]]:
    """Return the arguments of `Schedules.put` for each schedule in the settings, by its name.

    This needs no node. It raises ImproperlyConfigured if an entry is invalid.
    """
    found = {}
    for name, entry in backend.schedules.items():
        try:
            found[f"{backend.config.prefix}.{name}"] = _arguments(backend, name, entry)
        except Exception as error:
            raise ImproperlyConfigured(f"{place_in_settings(backend, name)}: {error}") from error
    return found


def mismatched_arguments(backend: Backend) -> Iterator[str]:
    """Describe each entry whose task cannot take its arguments. `declared` must have passed."""
    for name, entry in backend.schedules.items():
        task = import_string(entry["task"])
        context = [None] if task.takes_context else []
        signature = inspect.signature(task.func, follow_wrapped=False)
        try:
            signature.bind(*context, *entry.get("args", ()), **entry.get("kwargs", {}))
        except TypeError as error:
            yield f"{place_in_settings(backend, name)}: each run would fail: {error}"


def place_in_settings(backend: Backend, name: str) -> str:
    """Name an entry for an error message."""
    return f"TASKS[{backend.alias!r}]['OPTIONS']['schedules'][{name!r}]"


def _arguments(backend: Backend, name: object, entry: object) -> dict[str, Any]:
    """Validate one entry of the settings, and return its arguments for `Schedules.put`."""
    if not (isinstance(name, str) and re.fullmatch(r"(?a)[\w.-]+", name)):
        raise ValueError("the name must be letters, digits, '.', '_' or '-'")
    if not isinstance(entry, Mapping) or not isinstance(entry.get("task"), str):
        raise TypeError("it must be a dict whose 'task' is the dotted path of a task")
    if unknown := [key for key in entry if key not in _KEYS]:
        raise ValueError(f"{unknown[0]!r} is unknown; use {', '.join(_KEYS)}")
    if ("cron" in entry) == ("every" in entry):
        raise ValueError("it needs either 'cron' or 'every'")
    args = entry.get("args", ())
    kwargs = entry.get("kwargs", {})
    if not (isinstance(args, list | tuple) and isinstance(kwargs, Mapping)):
        raise TypeError("'args' must be a list, and 'kwargs' a dict")
    framework_of(task := import_string(entry["task"]))
    changes = {key: entry[key] for key in ("queue_name", "priority") if key in entry}
    task = task.using(backend=backend.alias, **changes)
    timing: dict[str, Any] = {
        "catch_up": "latest",
        **({"tz": settings.TIME_ZONE} if "cron" in entry else {}),
        **{key: entry[key] for key in _TIMING if key in entry},
    }
    check_timing(**timing)
    # The payload has no time or id of its own, so that storing the schedule again changes nothing.
    payload = records.encode(records.ready(task, "", args, kwargs, backend.alias))
    if len(payload) > _PAYLOAD_BYTES:
        raise ValueError(
            f"with its arguments it has {len(payload)} bytes; at most {_PAYLOAD_BYTES} fit"
        )
    if len(f"{backend.config.prefix}.{name}") > _NAME_CHARS:
        raise ValueError(f"with the prefix, the name may have at most {_NAME_CHARS} characters")
    return {
        "topic": backend.topics.of(task.queue_name, task.priority),
        "payload": payload,
        "meta": {DECLARED_BY: backend.config.prefix, "task": task.module_path},
        **timing,
    }
