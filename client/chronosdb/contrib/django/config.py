"""The OPTIONS of a back end."""

import datetime as dt
import os
import re
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from functools import cache
from pathlib import Path
from typing import Any, Final, Self, get_type_hints

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from chronosdb.client import InvalidArgument
from chronosdb.contrib.queue_layout import OPTIONS, Layouts

#: The option that `recurring` reads. It is not a field of `Config`, which must be hashable.
SCHEDULES: Final = "schedules"
_ATTEMPTS_MAX: Final = 100
#: The longest wait. It must stay well below a week, for which the result that counts the attempts
#: is kept.
_BACKOFF_MAX_S: Final = 86_400
#: What Django fills in for a project without a database.
_NO_ENGINE: Final = "django.db.backends.dummy"
#: Django makes a back end for each task that a worker runs, and evaluating annotations is slow.
_types_of: Final[Callable[[type], dict[str, Any]]] = cache(get_type_hints)


@dataclass(frozen=True, slots=True, repr=False)
class Config:
    """The options, with their defaults filled in. The first four are those of `connect`."""

    server: str
    token: str | None
    tls: bool | str | Path | ssl.SSLContext | None
    timeout: int | float | str | dt.timedelta
    #: The start of the names of all topics.
    prefix: str
    #: Whether all tasks go through the outbox, or none. By default, those of a transaction do if
    #: they can.
    outbox: bool | None
    #: The project's main SQL database, which has the outbox.
    database: str
    #: The SQL databases that must answer before a task starts.
    wait_for_databases: tuple  # type: ignore[type-arg]  # `isinstance` takes no parameters.
    #: Whether a task that has failed becomes a dead letter.
    dead_letters: bool
    #: Whether only a finished result repeats the arguments.
    lean_results: bool
    #: How often a task may raise, and the first and longest wait between two attempts, in seconds.
    max_attempts: int
    backoff: int | float
    backoff_max: int | float
    #: How many seconds a task that this worker cannot import waits for a worker that can.
    unknown_task_wait: int | float
    #: The dotted path of a function of a task, its args and its kwargs, which returns its key.
    key: str | None
    #: The options `fair` and `partitions`.
    layouts: Layouts

    @classmethod
    def of(cls, alias: str, options: Mapping[str, Any]) -> Self:
        """Check the options without connecting. Raises ImproperlyConfigured."""
        where = f"TASKS[{alias!r}]['OPTIONS']"
        names = [*(one.name for one in fields(cls) if one.name != "layouts"), *OPTIONS, SCHEDULES]
        if "on_commit" in options:
            raise ImproperlyConfigured(
                f"{where}: delete 'on_commit', because a task now always waits for its transaction;"
                " to send it without the outbox, set 'outbox': False"
            )
        if unknown := [name for name in options if name not in names]:
            raise ImproperlyConfigured(
                f"{where} has the unknown option {unknown[0]!r}; use {', '.join(names)}"
            )
        defaults = {
            "server": os.environ.get("CHRONOS_SERVER") or "127.0.0.1:9000",
            "token": os.environ.get("CHRONOS_TOKEN", "").strip() or None,
            "tls": os.environ.get("CHRONOS_TLS_CA")
            or _is_on("CHRONOS_TLS")
            or (_is_on("CHRONOS_TLS_EXTERNAL") and "external"),
            "timeout": 10.0,
            "prefix": "django" if alias == "default" else re.sub(r"(?a)\W", "-", f"django-{alias}"),
            "outbox": None,
            "database": "default",
            "dead_letters": False,
            "lean_results": False,
            "max_attempts": 1,
            "backoff": 10.0,
            "backoff_max": 3600.0,
            "unknown_task_wait": 3600,
            "key": None,
            "layouts": _layouts(where, options),
        }
        values: dict[str, Any] = defaults | {k: v for k, v in options.items() if k not in OPTIONS}
        values["wait_for_databases"] = _awaited(where, options, values["database"])
        if not isinstance(values.pop(SCHEDULES, {}), Mapping):
            raise ImproperlyConfigured(f"{where}: schedules must be a dict of entries by name")
        for name, kind in _types_of(cls).items():
            if not isinstance(values[name], kind):
                expected = kind.__name__ if isinstance(kind, type) else kind
                raise ImproperlyConfigured(f"{where}: {name} must be a {expected}")
        config = cls(**values)
        if not re.fullmatch(r"(?a)[\w-]{1,100}", config.prefix):
            raise ImproperlyConfigured(f"{where}: prefix must be letters, digits, '_' or '-'")
        if (config.outbox or "database" in options) and config.database not in settings.DATABASES:
            raise ImproperlyConfigured(f"{where}: DATABASES has no {config.database!r}")
        if not 1 <= config.max_attempts <= _ATTEMPTS_MAX:
            raise ImproperlyConfigured(f"{where}: max_attempts must be from 1 to {_ATTEMPTS_MAX}")
        waits_s = config.backoff, config.backoff_max, config.unknown_task_wait
        if not all(0 <= wait_s <= _BACKOFF_MAX_S for wait_s in waits_s):
            raise ImproperlyConfigured(
                f"{where}: unknown_task_wait, backoff and backoff_max must be from 0 to"
                f" {_BACKOFF_MAX_S} seconds"
            )
        return config

    def key_function(self) -> Callable[..., Any] | None:
        """Import the function that `key` names. Raises ImproperlyConfigured."""
        if self.key is None:
            return None
        try:
            function: object = import_string(self.key)
        except ImportError as error:
            raise ImproperlyConfigured(
                f"cannot import the option 'key' of TASKS: {error}"
            ) from error
        if not callable(function):
            raise ImproperlyConfigured(
                f"the option 'key' of TASKS must name a function, not {self.key}"
            )
        return function

    def retry_delay_s(self, failures: int, unit: float) -> float:
        """Return the seconds to wait after `failures` failed attempts.

        `unit` is a random number from 0 to 1, which shortens the wait by up to a fifth.
        """
        return float(min(self.backoff * 2 ** (failures - 1), self.backoff_max) * (1 - unit / 5))


def _awaited(where: str, options: Mapping[str, Any], database: object) -> tuple[str, ...]:
    """Return the databases that tasks wait for: by default `database`, if the project has it."""
    known = list(settings.DATABASES)
    usual = [
        one
        for one in known
        if one == database and settings.DATABASES[one].get("ENGINE", _NO_ENGINE) != _NO_ENGINE
    ]
    given = options.get("wait_for_databases", usual)
    if not isinstance(given, list | tuple) or any(alias not in known for alias in given):
        raise ImproperlyConfigured(
            f"{where}: wait_for_databases must be a list of names from DATABASES, such as {known}"
        )
    return tuple(given)


def _layouts(where: str, options: Mapping[str, Any]) -> Layouts:
    try:
        return Layouts.read(options)
    except InvalidArgument as error:
        raise ImproperlyConfigured(f"{where}: {error}") from None


def _is_on(variable: str) -> bool:
    return os.environ.get(variable, "").lower() in {"1", "true", "t", "yes", "y", "on"}
