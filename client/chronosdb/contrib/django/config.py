"""The OPTIONS of a back end."""

from __future__ import annotations

import datetime as dt
import os
import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Self, get_type_hints

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured


@dataclass(frozen=True, slots=True, repr=False)
class Config:
    """The options, with their defaults filled in. The first four are those of `connect`."""

    server: str
    token: str | None
    tls: bool | str | Path | ssl.SSLContext | None
    timeout: int | float | str | dt.timedelta
    #: The start of the names of all topics.
    prefix: str
    on_commit: bool
    outbox: bool
    #: The SQL database whose transactions `on_commit` and `outbox` follow.
    database: str

    @classmethod
    def of(cls, alias: str, options: Mapping[str, Any]) -> Self:
        """Check the options without connecting. Raises ImproperlyConfigured."""
        where, names = f"TASKS[{alias!r}]['OPTIONS']", [one.name for one in fields(cls)]
        if unknown := [name for name in options if name not in names]:
            raise ImproperlyConfigured(
                f"{where} has the unknown option {unknown[0]!r}; use {', '.join(names)}"
            )
        defaults = {
            "server": os.environ.get("CHRONOS_SERVER") or "127.0.0.1:9000",
            "token": os.environ.get("CHRONOS_TOKEN", "").strip() or None,
            "tls": os.environ.get("CHRONOS_TLS_CA")
            or os.environ.get("CHRONOS_TLS", "").lower() in {"1", "true", "t", "yes", "y", "on"},
            "timeout": 10.0,
            "prefix": "django" if alias == "default" else re.sub(r"(?a)\W", "-", f"django-{alias}"),
            "on_commit": False,
            "outbox": False,
            "database": "default",
        }
        values: dict[str, Any] = {**defaults, **options}
        for name, kind in get_type_hints(cls).items():
            if not isinstance(values[name], kind):
                expected = getattr(kind, "__name__", kind)
                raise ImproperlyConfigured(f"{where}: {name} must be a {expected}")
        config = cls(**values)
        if not re.fullmatch(r"(?a)[\w-]{1,100}", config.prefix):
            raise ImproperlyConfigured(f"{where}: prefix must be letters, digits, '_' or '-'")
        if config.on_commit and config.outbox:
            raise ImproperlyConfigured(f"{where}: choose on_commit or outbox, not both")
        if (config.on_commit or config.outbox) and config.database not in settings.DATABASES:
            raise ImproperlyConfigured(f"{where}: DATABASES has no {config.database!r}")
        return config

    @property
    def outbox_database(self) -> str | None:
        """The alias of the SQL database that has the outbox table, if there is one."""
        return self.database if self.outbox else None
