"""What the Celery integration uses beyond Celery's documented interface."""

import re
import subprocess
import sys
from functools import partial
from unittest.mock import MagicMock

import pytest
from billiard.pool import ApplyResult
from celery import Celery
from celery.concurrency import solo
from celery.worker import strategy

from chronosdb.contrib.celery import internals
from tests.tidy.repository import python_files, read

SOURCES = python_files("client/chronosdb/contrib")


def test_the_installed_celery_has_every_name():
    assert internals.missing_names() == []


def test_a_worker_says_which_name_its_celery_lacks(monkeypatch):
    # Building a pool sets this flag for the whole process, which would fail later tests.
    monkeypatch.setattr("celery._state._task_join_will_block", False)
    monkeypatch.delattr(ApplyResult, "_write_to")
    app = Celery(broker="chronos://127.0.0.1:1", set_as_current=False)
    with pytest.raises(SystemExit, match=r"lacks:\n  billiard.pool:ApplyResult._write_to, which"):
        app.WorkController(pool_cls="solo")


@pytest.mark.long
def test_a_pool_can_replace_the_tracer_before_the_check_imports_its_user():
    program = """if True:
        import sys, celery, celery.concurrency.solo

        class Pool(celery.concurrency.solo.TaskPool):
            def __init__(self, *arguments, **options):
                assert "celery.worker.consumer.consumer" not in sys.modules
                super().__init__(*arguments, **options)

        celery.Celery(broker="chronos://127.0.0.1:1").WorkController(pool_cls=Pool)
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_no_integration_inspects_a_frame():
    pattern = re.compile(r"currentframe|_getframe|inspect\.stack|extract_stack|\bf_(back|locals)\b")
    assert [path for path in SOURCES if pattern.search(read(path))] == []


def test_only_one_module_uses_private_names():
    pattern = re.compile(r"""SLF001|attr\([^,]+, "_[a-z]|celery\.worker\b""")
    users = [path for path in SOURCES if "/celery/" in path and pattern.search(read(path))]
    assert users == ["client/chronosdb/contrib/celery/internals.py"]


def strategy_of(kind, default):
    class Holder:
        def __init__(self):
            self.handle = default

        def __call__(self, *message):
            self.handle(*message)

    def unrelated(*message):
        convert(*message)

    convert = strategy.proto1_to_proto2
    return {
        "default": default,
        "closure": lambda *message: default(*message),  # noqa: PLW0108
        "partial": partial(unrelated, default),
        "object": Holder(),
        "method": Holder().__call__,
        "unrelated": unrelated,
        "none": None,
    }[kind]


@pytest.mark.parametrize(
    "kind", ["default", "closure", "partial", "object", "method", "unrelated", "none"]
)
def test_a_wrapper_of_celerys_strategy_runs_its_tasks_as_usual(kind):
    app = Celery(set_as_current=False)
    consumer = MagicMock(pool=solo.TaskPool.__new__(solo.TaskPool))

    @app.task(shared=False)
    def job():
        pass

    default = strategy.default(job, app, consumer)
    consumer.strategies = {"job": strategy_of(kind, default)}
    assert internals.runs_as_usual(consumer, "job") == (kind not in {"unrelated", "none"})
