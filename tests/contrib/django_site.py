"""A Django project in a directory, for this process and for real `manage.py` processes."""

import json
from importlib import import_module
from pathlib import Path
from types import ModuleType
from urllib.parse import urlsplit

import django
from django import conf

#: Django's own framework if it has one, as users would choose.
FRAMEWORK = "django.tasks" if django.VERSION >= (6,) else "django_tasks"

_MANAGE = """
import os, sys
from django.core.management import execute_from_command_line

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
if __name__ == "__main__":
    execute_from_command_line(sys.argv)
"""


def backend(server: str, prefix: str, **options: object) -> dict[str, object]:
    return {
        "BACKEND": "chronosdb.contrib.django.ChronosBackend",
        "QUEUES": ["default", "mail: é"],
        "OPTIONS": {"server": server, "prefix": prefix, **options},
    }


def database_at(dsn: str) -> dict[str, object]:
    """Return the entry of DATABASES for the DSN of a test's database."""
    if dsn.startswith("sqlite"):
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": dsn.removeprefix("sqlite:///")}
    port, name = dsn.rpartition(":")[2].split("/")
    address = {"HOST": "127.0.0.1", "PORT": port, "USER": urlsplit(dsn).username, "NAME": name}
    return {"ENGINE": "django.db.backends.postgresql", **address}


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


def set_up_django() -> ModuleType:
    """Set Django up in this process, and return the module with the tasks."""
    if not conf.settings.configured:
        conf.settings.configure(
            **settings_of(backend("127.0.0.1:1", "unused"), {}), LOGGING_CONFIG=None
        )
        django.setup()
    return import_module("tests.contrib.django_jobs")
