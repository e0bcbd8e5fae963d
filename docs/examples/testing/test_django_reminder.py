"""A Django task runs after thirty days, in a worker process, and its test skips them.

This file is also the project's settings and its tasks, so that it runs by itself. A project with a
database needs `tasks_on` instead of a worker process; see "Django" in docs/testing.md.
"""

import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import django
from django.test import override_settings
from django.utils import timezone

BACKPORT = ["django_tasks"] if django.VERSION < (6,) else []
INSTALLED_APPS = ["chronosdb.contrib.django", *BACKPORT]
TASKS = {"default": {"BACKEND": "chronosdb.contrib.django.ChronosBackend"}}

os.environ["DJANGO_SETTINGS_MODULE"] = Path(__file__).stem
if BACKPORT:
    from django_tasks import task
else:
    from django.tasks import task


@task
def remind(order):
    return f"How was order {order}?"


def test_a_reminder_comes_after_thirty_days(chronos_node):
    django.setup()
    command = [sys.executable, "-m", "django", "chronos_worker"]
    with (
        override_settings(TASKS=TASKS),  # Reads CHRONOS_SERVER again, which the fixture has set.
        subprocess.Popen(command, cwd=Path(__file__).parent) as worker,  # noqa: S603
    ):
        try:
            result = remind.using(run_after=timezone.now() + timedelta(days=30)).enqueue(7)
            chronos_node.advance(days=29)
            chronos_node.wait_until_handled("django.default")
            result.refresh()
            assert result.status == "READY"
            chronos_node.advance(days=1)
            chronos_node.wait_until_handled("django.default")
            result.refresh()
            assert result.return_value == "How was order 7?"
        finally:
            worker.terminate()
