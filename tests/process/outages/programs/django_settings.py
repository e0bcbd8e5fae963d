"""The settings of a Django project."""

import django
import jobs

INSTALLED_APPS = ["chronosdb.contrib.django", *(["django_tasks"] if django.VERSION < (6,) else [])]
USE_TZ = True
TASKS = {
    "default": {
        "BACKEND": "chronosdb.contrib.django.ChronosBackend",
        "OPTIONS": {"server": jobs.SETTINGS["servers"], "partitions": 3, **jobs.CREDENTIALS},
    }
}
