"""Schedules that an application's workers keep as its settings declare them."""

from __future__ import annotations

from collections.abc import Container
from typing import Final

#: The header of a schedule that Django's workers manage. Its value is their prefix.
DECLARED_BY: Final = "django_schedule_of"


def restoration_warning(name: str, meta: Container[str]) -> str:
    """Return what to tell whoever edits or deletes a schedule with these headers; usually ""."""
    if DECLARED_BY not in meta:
        return ""
    return (
        f"schedule {name} comes from Django's settings, and running workers will restore it within"
        f" seconds; to stop it, pause it instead (chronos schedule pause {name}), or change the"
        " settings"
    )
