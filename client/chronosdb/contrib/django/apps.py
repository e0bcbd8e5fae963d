"""The Django application, which has `migrate` create the outbox table where it is used."""

from typing import Any, override

from django.apps import AppConfig
from django.db import connections
from django.db.models.signals import pre_migrate

from chronosdb.contrib import outbox
from chronosdb.contrib.django.backend import ChronosBackend
from chronosdb.contrib.django.frameworks import project_framework


class ChronosConfig(AppConfig):
    """The configuration of `chronosdb.contrib.django`."""

    name = "chronosdb.contrib.django"
    label = "chronosdb"
    verbose_name = "ChronosDB"

    @override
    def ready(self) -> None:
        # Before the migrations, because they may enqueue tasks.
        pre_migrate.connect(_create_outbox, sender=self)


def _create_outbox(using: str, **_signal: Any) -> None:
    for backend in project_framework().backends.all():
        if isinstance(backend, ChronosBackend) and backend.outbox_database == using:
            outbox.create_table(connections[using])
