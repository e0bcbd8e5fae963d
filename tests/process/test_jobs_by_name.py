"""An operator finds a failing job among those of real Celery, Django and native workers."""

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from bench.host import free_ports
from bench.node_process import NodeProcess
from chronosdb.client import sync
from chronosdb.wire.statuses import has_ended
from tests.contrib.django_site import FRAMEWORK, backend, settings_of, write_site
from tests.process.browser import CHROMIUM, FLAGS, act, see
from tests.support.waiting import blocking_until as until

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not CHROMIUM, reason="Chromium is not installed: apt-get install chromium"),
]

MARKUP = "<img src=x onerror=alert(1)>"
SHOP = """
from celery import Celery

app = Celery("shop", broker="chronos://{server}")

@app.task
def ship(order, city):
    pass

@app.task
def charge(order, city):
    raise KeyError(order)

if __name__ == "__main__":
    for countdown in (None, 3600):
        for order in range(3):
            for name in ("shop.ship", "shop.charge"):
                app.send_task(name, [order], dict(city="Zürich"), countdown=countdown)
"""
MAIL = """
import datetime as dt
from django.utils import timezone
from {framework} import task

@task
def welcome(name):
    pass

def enqueue():
    welcome.enqueue({markup!r})
    welcome.using(run_after=timezone.now() + dt.timedelta(hours=1)).enqueue("Zoë")
"""
IMAGES = """
from chronosdb.client import Worker

app = Worker()

@app.handler("images", group="resizers")
def resize(event):
    pass
"""
#: The number of jobs that are due at once, by topic and group.
DUE = {("celery", "celery"): 6, ("django.default", "django"): 1, ("images", "resizers"): 1}


def program(name, *words):
    return [Path(sys.executable).with_name(name), *words]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    home = tmp_path_factory.mktemp("jobs")
    http = f"127.0.0.1:{free_ports(1)[0]}"
    with ExitStack() as stack:
        server = stack.enter_context(
            NodeProcess(tmp_path_factory.mktemp("n"), ["--http", http])
        ).address
        db = stack.enter_context(sync.connect(server))
        write_site(home, settings_of(backend(server, "django"), {}))
        (home / "shop.py").write_text(SHOP.format(server=server))
        (home / "mail.py").write_text(MAIL.format(framework=FRAMEWORK, markup=MARKUP))
        (home / "images.py").write_text(IMAGES)
        for words in (["shop.py"], ["manage.py", "shell", "-c", "import mail; mail.enqueue()"]):
            subprocess.run([sys.executable, *words], cwd=home, check=True, timeout=60)
        db.create_topic("images")
        db.create_group("images", "resizers")
        db.publish("images", json={"width": 80}, meta={"task": f"resize{MARKUP}"})
        db.update_group("celery", "celery", history=True)
        for command in (
            program("celery", "-A", "shop", "worker", "-P", "threads", "--without-mingle"),
            program("python", "manage.py", "chronos_worker"),
            program("chronos", "--server", server, "worker", "images:app"),
        ):
            stack.callback(stack.enter_context(subprocess.Popen(command, cwd=home)).kill)

        def have_ended(topic, group):
            ids = [event.message_id for event in db.replay(topic, by="fired")]
            ended = [db.story(topic, one).of(group).status for one in ids]
            return len(ended) == DUE[topic, group] and all(map(has_ended, ended))

        until(lambda: all(have_ended(*consumer) for consumer in DUE), 90)
        yield SimpleNamespace(url=f"http://{http}/", server=server, db=db)


@pytest.fixture
def page(site):
    from playwright.sync_api import sync_playwright  # noqa: PLC0415 - slow to import

    faults = []
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
        page = browser.new_page(base_url=site.url)
        page.on("pageerror", lambda error: faults.append(error.message))
        page.goto("")
        yield page
    assert faults == []


def click(page, name):
    page.get_by_role("link", name=name, exact=True).first.click()


def chronos(site, *words):
    command = program("chronos", "--server", site.server, *words)
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout


def test_the_command_line_shows_and_selects_names(site):
    listed = chronos(site, "pending", "list", "celery", "--task", "shop.ship").splitlines()
    assert [line.rpartition("  ")[2] for line in listed] == [
        f"shop.ship({order}, {{'city': 'Zürich'}})" for order in range(3)
    ]
    assert 'mail.welcome("Zoë")' in chronos(site, "pending", "list", "django.default")
    assert "shop.charge(2, " in chronos(site, "replay", "celery")
    assert chronos(site, "pending", "count", "celery", "--task", "shop.ship") == "3\n"
    tried = chronos(site, "--json", "pending", "cancel", "celery", "--task=shop.ship", "--dry-run")
    assert json.loads(tried)["cancelled"] == 3


def test_from_the_first_page_to_a_failure_and_a_cancel_of_its_name(page, site):
    click(page, "Jobs")
    for name in ("shop.ship", "mail.welcome", f"resize{MARKUP}"):
        see(page, name)
    [failing] = page.locator("tr", has=page.locator(".badge.bad")).all()
    name, runs, succeeded, failed, *_, longest, _ = failing.locator("td").all_inner_texts()
    assert name == "shop.charge"
    assert runs == failed == "3"
    assert succeeded == "0"
    assert longest.endswith("s")
    failing.locator(".badge.bad").click()
    see(page, "2, {'city': 'Zürich'}")
    assert page.locator("tbody .badge").all_inner_texts() == ["failed"] * 3
    see(page, "KeyError at shop.py")
    page.locator(".selectable tbody a").first.click()
    see(page, "store_tracebacks")
    see(page, "Its job failed")
    see(page, "KeyError")
    see(page, "Duration")
    click(page, "Pending jobs of this name")
    act(page, "Cancel all", "Cancel 3 events?", "Cancelled 3 events.")
    assert [event.meta["task"] for event in site.db.pending("celery")] == ["shop.ship"] * 3
    assert site.db.count_pending("django.default", task="mail.welcome") == 1


def test_a_django_task_shows_its_arguments_as_text_and_no_stale_status(page):
    click(page, "Jobs")
    click(page, "mail.welcome")
    see(page, f'"{MARKUP}"')
    page.locator("tbody a").first.click()
    see(page, "The group has handled it.")
    see(page, f'"{MARKUP}"')
    assert "READY" not in page.locator("main").inner_text()
    assert page.locator("main img").count() == 0


def test_a_failed_celery_task_runs_again_as_the_same_job(page):
    page.goto("#/failures?topic=celery")
    page.locator(".selectable tbody a").first.click()
    act(page, "Run again", "Rerun 1 job?", "Reran 1 job.")
    see(page, "Attempt 2")
    see(page, "Its job failed")
    click(page, "All runs")
    see(page, "1 event")


def test_a_django_worker_runs_a_failed_task_again(page, site):
    [event] = site.db.replay("django.default", by="fired")
    place = {"message_id": event.message_id, "partition": event.partition, "offset": event.offset}
    page.request.post("api/v1/topics/django.default/rerun", data=place)
    assert site.db.wait("django.default", event.message_id, timeout=30).status == "succeeded"
