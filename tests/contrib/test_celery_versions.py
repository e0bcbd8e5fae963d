"""Celery producers and workers of the last release and of this version, on one queue."""

import subprocess
import sys
from collections import Counter
from contextlib import ExitStack

import pytest

from chronosdb.client.sync import connect
from tests.contrib.celery_support import Site, close_clients
from tests.handlers.stages.children import released_sources
from tests.support.releases import PREVIOUS
from tests.support.waiting import blocking_until as until

pytestmark = pytest.mark.soak

VERSIONS = [PREVIOUS, "this"]
#: Sends tasks whose labels begin with its own version. It replaces and revokes those of another.
PRODUCER = """if True:
    import sys
    import chronosdb.client
    from celery import chain
    from celery_app import app

    step, own, other = sys.argv[1:]
    assert (own in chronosdb.client.__file__) == (own != "this")
    record = app.tasks["record"]
    if step == "send":
        for n in range(20):
            record.apply_async([f"{own} plain {n}"], priority=n % 2 * 9)
        record.apply_async([f"{own} delayed"], countdown=2)
        app.tasks["flaky"].delay(f"{own} retried", 0.1)
        chain(record.si(f"{own} first"), record.si(f"{own} second")).delay()
        record.apply_async(["never"], task_id=f"{own}-replaced", countdown=3600)
        for n, countdown in enumerate((None, None, 3600)):
            record.apply_async(["never"], task_id=f"{own}-revoked-{n}", countdown=countdown)
    elif step == "change":
        record.apply_async([f"{own} replacement"], task_id=f"{other}-replaced", countdown=1)
        app.control.revoke([f"{other}-revoked-{n}" for n in range(3)])
    else:
        assert len(app.control.ping(limit=2, timeout=30)) == 2
        for n in range(2):
            app.tasks["blocked"].delay(f"{own} blocked {n}")
"""


def use(site, version):
    site.sources = released_sources() if version == PREVIOUS else ""


def produce(site, step, version, other=""):
    use(site, version)
    command = [sys.executable, "-c", PRODUCER, step, version, other]
    subprocess.run(command, cwd=site.directory, env=site.environment, check=True, timeout=120)


def run_on_every_worker(site, version):
    """Each worker has one thread, so two tasks that block need both."""
    produce(site, "occupy", version)
    labels = {f"{version} blocked {n}" for n in range(2)}
    until(lambda: labels <= set(site.labels()))
    for label in labels:
        (site.directory / label).touch()
    return labels


def test_each_task_runs_once_unless_the_other_version_has_changed_it(server, name, tmp_path):
    site = Site(f"chronos://{server}/{name}", tmp_path, worker_prefetch_multiplier=1)
    for version in VERSIONS:
        produce(site, "send", version)
    for version, other in zip(VERSIONS, reversed(VERSIONS), strict=True):
        produce(site, "change", version, other)
    once = ["delayed", "first", "second", "replacement", *(f"plain {n}" for n in range(20))]
    expected = Counter(f"{own} {label}" for own in VERSIONS for label in [*once, *["retried"] * 3])
    with site.app, connect(server) as db, ExitStack() as stack:
        stack.callback(close_clients, server)
        for version in VERSIONS:
            use(site, version)
            stack.enter_context(site.worker("threads", "-c", "1", name=version))
        until(lambda: site.counts() >= expected)
        for version in VERSIONS:
            expected.update(run_on_every_worker(site, version))
        until(lambda: not db.group(f"{name}.celery", "celery").lag)
        assert site.counts() == expected
        assert not db.count_pending(f"{name}.celery")
        revoked = [f"{version}-revoked-{n}" for version in VERSIONS for n in range(3)]
        assert {site.app.AsyncResult(one).state for one in revoked} == {"REVOKED"}
