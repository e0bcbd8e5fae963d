"""A back end for Django's task framework, and its worker, `manage.py chronos_worker`.

INSTALLED_APPS += ["chronosdb.contrib.django"]
TASKS = {"default": {"BACKEND": "chronosdb.contrib.django.ChronosBackend"}}
"""

from chronosdb.contrib.django.backend import ChronosBackend
from chronosdb.contrib.django.current import current_event

__all__ = ["ChronosBackend", "current_event"]
