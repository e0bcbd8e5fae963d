"""A Django project in a directory, for this process and for real `manage.py` processes."""

from __future__ import annotations

import json
from pathlib import Path

import django

#: Django's own framework if it has one, as users would choose.
FRAMEWORK = "django.tasks" if django.VERSION >= (6,) else "django_tasks"

_MANAGE = """
import os, sys
from django.core.management import execute_from_command_line

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line(sys.argv)
"""


def backend(server: str, prefix: str, **options: object) -> dict[str, object]:
    return {
        "BACKEND": "chronosdb.contrib.django.ChronosBackend",
        "QUEUES": ["default", "mail: é"],
        "OPTIONS": {"server": server, "prefix": prefix, **options},
    }


def settings_of(tasks: dict[str, object], database: dict[str, object]) -> dict[str, object]:
    backport = ["django_tasks"] if FRAMEWORK == "django_tasks" else []
    return {
        "INSTALLED_APPS": ["chronosdb.contrib.django", *backport],
        "TASKS": {"default": tasks},
        "DATABASES": {"default": database},
        "USE_TZ": True,
    }


def write_site(directory: Path, settings: dict[str, object]) -> None:
    (directory / "manage.py").write_text(_MANAGE)
    root = str(Path(__file__).parents[2])
    (directory / "settings.py").write_text(
        f"import json, sys\nsys.path.append({root!r})\n"
        f"globals().update(json.loads({json.dumps(settings)!r}))\n"
    )
