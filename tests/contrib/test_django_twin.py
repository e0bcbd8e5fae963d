"""One Django project on ChronosDB, and on django-tasks-db as its twin. `pytest -s` prints the table.

One worker of ours has as many threads as the twin has processes.
"""

import json
import re
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from statistics import median
from typing import NamedTuple

import psycopg
import pytest
import redis
from pymemcache import Client as Memcached

from tests.contrib.celery_brokers import listens, redis_server
from tests.contrib.conftest import running_postgresql
from tests.contrib.django_site import backend, database_at, settings_of, write_site
from tests.contrib.sql_faults import Address, pgbouncer, switch_over
from tests.process.harness import free_port
from tests.process.programs import Program
from tests.support.waiting import blocking_until as until

pytestmark = [
    pytest.mark.soak,
    pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server"),
    pytest.mark.skipif(not shutil.which("memcached"), reason="needs memcached"),
]

THREADS = 4
#: The delay of the tasks that come due while PostgreSQL is down.
DUE_S = 4
DATABASES = ["default", "archive"]


class Outcome(NamedTuple):
    state: dict[str, object]
    #: From a commit to the start of its task.
    waits_ms: list[int]
    #: Those that are open to each database and to memcached, and all that were ever opened to Redis.
    connections: dict[str, int]

    def cells(self) -> dict[str, str]:
        waits = {"median": median(self.waits_ms), "longest": max(self.waits_ms)}
        rows = self.state | {"commit to start, ms": waits, "connections": self.connections}
        return {name: json.dumps(value, sort_keys=True) for name, value in rows.items()}


@contextmanager
def memcached_server():
    port = free_port()
    command = ["memcached", "-l", "127.0.0.1", "-p", str(port), "-u", "nobody"]
    with subprocess.Popen(command) as process:
        try:
            until(lambda: listens(port))
            yield f"127.0.0.1:{port}"
        finally:
            process.kill()


def shop_settings(tasks, port, memcached, redis_url):
    sql = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": port}
    sql |= {"USER": "postgres"}
    pool = {"pool": {"min_size": 1, "max_size": THREADS}}
    values = settings_of(tasks, sql | {"NAME": "default", "ATOMIC_REQUESTS": True, "OPTIONS": pool})
    values["DATABASES"]["archive"] = sql | {"NAME": "archive", "CONN_MAX_AGE": None}
    values["INSTALLED_APPS"] += ["django_tasks_db", "tests.contrib.django_shop"]
    caches = "django.core.cache.backends"
    return values | {
        "CACHES": {
            "default": {"BACKEND": f"{caches}.memcached.PyMemcacheCache", "LOCATION": memcached},
            "redis": {"BACKEND": f"{caches}.redis.RedisCache", "LOCATION": redis_url},
        },
        "LOGGING": {
            "version": 1,
            "disable_existing_loggers": False,
            "handlers": {"file": {"class": "logging.FileHandler", "filename": "shop.log"}},
            "root": {"handlers": ["file"], "level": "INFO"},
        },
        "ALLOWED_HOSTS": ["testserver"],
        "DUE_S": DUE_S,
        "EMAIL_BACKEND": "django.core.mail.backends.filebased.EmailBackend",
        "EMAIL_FILE_PATH": "mail",
        "FORCE_SCRIPT_NAME": "/shop",
        "ROOT_URLCONF": "tests.contrib.django_shop.urls",
        "SECRET_KEY": "test",
        "TIME_ZONE": "UTC",
    }


def count_connections(postgresql, memcached, redis_url):
    with psycopg.connect(postgresql.url) as sql:
        query = "SELECT datname, count(*) FROM pg_stat_activity WHERE usename > '' GROUP BY 1"
        by_name = dict(sql.execute(query).fetchall())
    with closing(Memcached(memcached)) as one, redis.from_url(redis_url) as other:
        # Leave out this look, and the wait for Redis and its visitor.
        return {name: by_name[name] for name in DATABASES} | {
            "memcached": one.stats()[b"curr_connections"] - 1,
            "redis": other.info()["total_connections_received"] - 3,
        }


def play(directory, tasks, commands) -> Outcome:
    def start(*words):
        return stack.enter_context(Program(directory, "", "python", "manage.py", *words))

    def manage(*words):
        program = start(*words)
        assert program.process.wait(240) == 0, program.output

    def visit(name):
        manage("shell", "-c", f"from tests.contrib.django_shop import visits; visits.{name}()")

    directory.mkdir()
    with ExitStack() as stack:
        postgresql = stack.enter_context(running_postgresql())
        caches = list(map(stack.enter_context, (memcached_server(), redis_server(directory))))
        write_site(directory, shop_settings(tasks, postgresql.port, *caches))
        for name in DATABASES:
            with psycopg.connect(postgresql.url, autocommit=True) as sql:
                sql.execute(f'CREATE DATABASE "{name}"')
            manage("migrate", "--run-syncdb", "--database", name)
        workers = [start(*words) for words in commands]
        visit("before_the_restart")
        connections = count_connections(postgresql, *caches)
        postgresql.stop()
        time.sleep(DUE_S + 2)
        postgresql.start()
        for worker, words in zip(workers, commands, strict=True):
            # The twin's workers exit without their database, and need a supervisor.
            if words[0] == "db_worker" and worker.process.poll() is not None:
                start(*words)
        visit("after_the_restart")
        log = (directory / "shop.log").read_text() + "".join(one.output for one in workers)
    state = json.loads((directory / "state.json").read_text())
    state["log lines"] = {text: log.count(text) for text in ("charging a card", "state=FAILED")}
    waits_ms = state.pop("waits_ms")
    return Outcome(state, waits_ms, connections)


def test_a_project_behaves_as_on_the_database_back_end(tmp_path, server):
    own = backend(server, "shop", outbox=True, dead_letters=True, wait_for_databases=DATABASES)
    twin = {"BACKEND": "django_tasks_db.DatabaseBackend", "QUEUES": own["QUEUES"]}
    ours = play(tmp_path / "ours", own, [("chronos_worker", "--concurrency", str(THREADS))])
    theirs = play(tmp_path / "theirs", twin, [("db_worker", "--queue-name", "*")] * THREADS)
    sys.stdout.write("\n| | django-tasks-db | ChronosDB |\n|---|---|---|\n")
    for name, cell in theirs.cells().items():
        sys.stdout.write(f"| {name} | {cell} | {ours.cells()[name]} |\n")
    assert ours.state == theirs.state
    assert ours.state["log lines"]["state=FAILED"] == 3  # Only those that are meant to fail.
    assert ours.connections.pop("default") <= THREADS + 1  # The relay has its own.
    assert max(ours.connections.values()) <= THREADS
    assert median(ours.waits_ms) <= median(theirs.waits_ms)


class Trial:
    """The shop with one database and one back end. Each public method is a row of the table."""

    def __init__(self, stack, directory, tasks, commands):
        directory.mkdir()
        self._enter = stack.enter_context
        self._directory = directory
        self._tasks = tasks
        self._commands = commands

    def backlog(self):
        self._migrate(self._postgresql().port)
        self._finish(self._visit("pile_up"))
        return self._outcome("await_the_pile")

    def pgbouncer(self):
        if not shutil.which("pgbouncer"):
            pytest.skip("needs pgbouncer")
        port = self._enter(pgbouncer(self._postgresql().port))
        self._migrate(port, DISABLE_SERVER_SIDE_CURSORS=True)
        return self._outcome("serve_requests")

    def silent_connections(self, **database):
        address = self._enter(Address(self._postgresql().port))
        self._migrate(address.port, **database)
        return self._outcome("serve_requests", address.silence)

    def silent_persistent_connections(self):
        return self.silent_connections(CONN_MAX_AGE=None)

    def switchover(self):
        old = self._postgresql()
        new = self._postgresql(old)
        address = self._enter(Address(old.port))
        self._migrate(address.port)
        return self._outcome("serve_requests", partial(switch_over, address, old, new))

    def sqlite(self):
        self._migrate(None, OPTIONS={"transaction_mode": "IMMEDIATE"})
        return self._outcome("serve_requests")

    def clients_from_import(self):
        pooled = {
            "BACKEND": "django.core.cache.backends.memcached.PyMemcacheCache",
            "LOCATION": self._enter(memcached_server()),
            "OPTIONS": {"no_delay": True, "ignore_exc": True, "use_pooling": True},
        }
        closing_all = {
            "BACKEND": "django_redis.cache.RedisCache",
            "LOCATION": self._enter(redis_server(self._directory)),
            "OPTIONS": {"CLOSE_CONNECTION": True},
        }
        self._migrate(self._postgresql().port, {"default": pooled, "redis": closing_all})
        return self._outcome("use_shared_clients")

    def _postgresql(self, standby_of=None):
        return self._enter(running_postgresql(standby_of))

    def _migrate(self, port, caches=None, **database):
        dsn = f"postgresql://postgres@127.0.0.1:{port}/postgres" if port else "sqlite:///shop.db"
        values = settings_of(self._tasks, database_at(dsn) | database)
        values["INSTALLED_APPS"] += ["django_tasks_db", "tests.contrib.django_shop"]
        write_site(self._directory, values | ({"CACHES": caches} if caches else {}))
        self._finish(self._start("migrate", "--run-syncdb"))

    def _outcome(self, name, fault=lambda: None):
        visitor = self._visit(name)
        workers = [self._start(*words) for words in self._commands]
        until(lambda: all(re.search("serves|Starting", one.output) for one in workers), 120)
        until(lambda: "ready" in visitor.output or visitor.process.poll(), 120)
        fault()
        (self._directory / "go").touch()
        while visitor.process.poll() is None:
            # The twin's workers exit at an error of their database, and need a supervisor.
            for index, words in enumerate(self._commands):
                if words[0] == "db_worker" and workers[index].process.poll() is not None:
                    workers[index] = self._start(*words)
            time.sleep(0.1)
        self._finish(visitor)
        return json.loads((self._directory / "state.json").read_text())

    def _visit(self, name):
        return self._start(
            "shell", "-c", f"from tests.contrib.django_shop import trials; trials.{name}()"
        )

    def _start(self, *words):
        return self._enter(Program(self._directory, "", "python", "manage.py", *words))

    def _finish(self, program):
        assert program.process.wait(240) == 0, program.output


@pytest.mark.parametrize("row", [name for name in vars(Trial) if not name.startswith("_")])
def test_in_production_every_task_runs_once_and_within_a_minute(tmp_path, server, name, row):
    def outcome(folder, tasks, commands):
        with ExitStack() as stack:
            return getattr(Trial(stack, tmp_path / folder, tasks, commands), row)()

    own = backend(server, name, outbox=True, dead_letters=True, wait_for_databases=["default"])
    twin = {"BACKEND": "django_tasks_db.DatabaseBackend"}
    ours = outcome("ours", own, [("chronos_worker", "--concurrency", str(THREADS))])
    theirs = outcome("theirs", twin, [("db_worker",)] * THREADS)
    sys.stdout.write(f"\n| {row} | {json.dumps(theirs)} | {json.dumps(ours)} |\n")
    assert ours["done"] == ours["of"]
