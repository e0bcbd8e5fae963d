"""The two task frameworks: `django.tasks` of Django 6, and its backport `django_tasks`.

They have the same design, but separate classes and signals. A project may have both.
"""

import logging
import sys
from contextlib import suppress
from importlib import import_module
from types import ModuleType
from typing import Any, Final, NamedTuple

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

_NEEDS_BACKPORT: Final = "django-tasks 0.12 or later: pip install 'django-tasks>=0.12'"


class NotATask(TypeError):
    """An object lacks the decorator `@task`."""


class Framework(NamedTuple):
    """The parts of one framework."""

    package: ModuleType
    #: `Task`, `TaskResult` and the like.
    base: ModuleType
    signals: ModuleType
    backend_class: Any
    does_not_exist: type[Exception]
    normalize_json: Any

    @property
    def backends(self) -> Any:
        """The back ends of the setting TASKS, by alias."""
        return self.package.task_backends

    @property
    def logger(self) -> logging.Logger:
        """The logger to which the framework's own receivers write its signals."""
        return logging.getLogger(self.package.__name__)


def _available() -> list[Framework]:
    """Return the task frameworks that are installed, or raise ImproperlyConfigured if none is."""
    found = []
    with suppress(ImportError):
        found.append(
            Framework(
                import_module("django.tasks"),
                import_module("django.tasks.base"),
                import_module("django.tasks.signals"),
                import_module("django.tasks.backends.base").BaseTaskBackend,
                import_module("django.tasks.exceptions").TaskResultDoesNotExist,
                import_module("django.utils.json").normalize_json,
            )
        )
    with suppress(ImportError):
        found.append(
            Framework(
                import_module("django_tasks"),
                import_module("django_tasks.base"),
                import_module("django_tasks.signals"),
                import_module("django_tasks.backends.base").BaseTaskBackend,
                import_module("django_tasks.exceptions").TaskResultDoesNotExist,
                import_module("django_tasks.utils").normalize_json,
            )
        )
    # Before 0.12, the backport has other states and fields.
    found = [one for one in found if hasattr(one.base.TaskResultStatus, "SUCCESSFUL")]
    if not found:
        raise ImproperlyConfigured(f"ChronosBackend needs Django 6, or {_NEEDS_BACKPORT}")
    return found


#: Django's own comes first.
FRAMEWORKS: Final = _available()

#: A subclass of both frameworks' exceptions, so that code that uses either can catch it.
ResultDoesNotExist: Final[type[Exception]] = type(
    "TaskResultDoesNotExist",
    tuple(one.does_not_exist for one in FRAMEWORKS),
    {"__module__": FRAMEWORKS[0].does_not_exist.__module__},
)


def project_framework() -> Framework:
    """Return the project's framework.

    That is the backport if it is in INSTALLED_APPS or is the only one, and otherwise Django's own.
    """
    listed = any(name.partition(".")[0] == "django_tasks" for name in settings.INSTALLED_APPS)
    return FRAMEWORKS[-1 if listed else 0]


def task_factory() -> Any:
    """Return what `@task` calls to make a task, which is normally the framework's class."""
    task_class = project_framework().base.Task
    if sys.modules.get("django_tasks") in {None, FRAMEWORKS[-1].package}:
        return task_class

    # Beside Django 6, an old backport is harmless until its decorator passes a field of its own.
    def make(**fields: Any) -> Any:
        if "enqueue_on_commit" in fields:
            raise ImproperlyConfigured(f"ChronosBackend needs {_NEEDS_BACKPORT}")
        return task_class(**fields)

    return make


def framework_of(task: object) -> Framework:
    """Return the framework whose class a task has. Raises NotATask for any other object."""
    for framework in FRAMEWORKS:
        if isinstance(task, framework.base.Task):
            return framework
    raise NotATask(f"a {type(task).__name__} is not a task: decorate the function with @task")
