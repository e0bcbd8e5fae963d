"""The driver of Django's worker; see README.md."""

import json
import os
import sys

import django
import python_driver  # noqa: F401 - takes standard output for its reports
from django.conf import settings
from django.core.management import call_command

given = json.loads(sys.argv[1])
queue = given["topic"].removeprefix("django.")
backend = {
    "BACKEND": "chronosdb.contrib.django.ChronosBackend",
    "QUEUES": ["default", queue],
    "OPTIONS": {"server": given["native"], "timeout": 60},
}
settings.configure(
    INSTALLED_APPS=["django_tasks", "chronosdb.contrib.django"],
    TASKS={"default": backend},
)
django.setup()
os.dup2(2, 1)  # The command's own output must not get between the reports.
call_command("chronos_worker", queue_name=queue, concurrency=given["concurrency"])
