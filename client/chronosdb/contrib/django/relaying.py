"""The outbox relay of a Django worker: its SQL connections and its clients."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from chronosdb.client import sync
from chronosdb.contrib.django import databases
from chronosdb.contrib.django.backend import ChronosBackend
from chronosdb.contrib.django.committing import suits_relay
from chronosdb.contrib.outbox.deadline import Deadline
from chronosdb.contrib.outbox.dsn import LIBPQ_DEFAULTS
from chronosdb.contrib.outbox.relay import PROBE_TIMEOUT_S, Relay, log
from chronosdb.contrib.outbox.service import POLL_MS, Service
from chronosdb.contrib.outbox.table import Table


class NotMigrated(ImproperlyConfigured):
    """The outbox table does not exist yet."""


def check_table(alias: str) -> None:
    """Raise NotMigrated if a database has no outbox."""
    with _connect(alias) as connection, Deadline().guarding(connection) as sql:
        if not Table(sql).exists():
            raise NotMigrated("the outbox table is missing: run `manage.py migrate`")


def warn_of_sqlite_locks(alias: str) -> None:
    """Log the remedy if a relay's writes would fail the project's transactions."""
    connection = connections[alias]
    if connection.vendor == "sqlite" and not suits_relay(connection):
        log.warning(
            "beside the outbox relay, requests can fail with 'database is locked': add"
            " 'transaction_mode': 'IMMEDIATE' to DATABASES[%r]['OPTIONS']",
            alias,
        )


@contextmanager
def relaying(
    backend: ChronosBackend, poll_ms: int = POLL_MS, http: str | None = None
) -> Iterator[None]:
    """Relay a back end's outbox during a block; see `Service`."""
    config = backend.config
    owners = [one.topics for one in backend.sharing_outbox() if one.config.server == config.server]

    def prepare(topic: str) -> None:
        # A row without the creation header does not say how to create its topic.
        for topics in owners:
            topics.create(topic)

    probe = sync.connect(
        config.server, token=config.token, tls=config.tls, timeout=PROBE_TIMEOUT_S, lazy=True
    )
    relay = Relay(backend.topics.db, prepare, probe)
    connect = partial(_connect, config.database)
    with Service(relay, connect, poll_ms, needs_table=bool(config.outbox)).running(http):
        yield


@contextmanager
def _connect(alias: str) -> Iterator[Any]:
    """Open a connection outside the pool, in which a task would have to wait for it."""
    connection = databases.unpooled(alias)
    values = connection.settings_dict
    values["AUTOCOMMIT"] = True
    if connection.vendor == "postgresql":
        values["OPTIONS"] = LIBPQ_DEFAULTS | values["OPTIONS"]
    with databases.under_its_alias(connection), closing(connection):
        yield connection
