"""A Django project, with its settings and its task."""

from importlib import import_module

import django
import jobs
from django.conf import settings
from django.core.management import call_command


def key_of(_task, args, _kwargs):
    return jobs.names_in(args)[0].rpartition(".")[0]


if not settings.configured:
    options = {one: jobs.SETTINGS[one] for one in ("fair", "partitions")}
    options |= {"server": jobs.SETTINGS["servers"], "key": "django_site.key_of"}
    backport = ["django_tasks"] if django.VERSION < (6,) else []
    settings.configure(
        INSTALLED_APPS=["chronosdb.contrib.django", *backport],
        TASKS={
            "default": {"BACKEND": "chronosdb.contrib.django.ChronosBackend", "OPTIONS": options}
        },
    )
    django.setup()


@import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks").task
def handle(token):
    from chronosdb.contrib.django import current_event  # noqa: PLC0415 - it needs the settings

    jobs.run_task(token, sleep=current_event().wait_for_stop)


def work():
    jobs.log("ready", "-")
    call_command("chronos_worker", **jobs.OPTIONS)
