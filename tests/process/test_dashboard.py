"""The dashboard in headless Chromium, against node processes that require a login."""

import json
import os
import re
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest

from bench.host import free_ports
from bench.node_process import NodeProcess
from chronosdb.client import Event, sync
from chronosdb.wire.statuses import STATUSES
from tests.process.browser import CHROMIUM, FLAGS, act, see
from tests.process.harness import now_ms
from tests.support.secured import ADMIN_TOKEN
from tests.support.soak import soak
from tests.support.waiting import blocking_until as until
from tests.tidy.repository import read

HOUR_MS = 3_600_000
MARKUP = "<img src=x onerror=alert(1)></td><script>alert(2)</script>\"'&amp;%2F?#"

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="Chromium is not installed: apt-get install chromium"),
]


@pytest.fixture(scope="module")
def browser():
    from playwright.sync_api import sync_playwright  # noqa: PLC0415 - slow to import

    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)


@pytest.fixture(scope="module")
def site(request, tmp_path_factory):
    """Run a standalone node, or the deployment that the test's parameter names."""
    token = tmp_path_factory.mktemp("dashboard") / "token"
    token.touch(0o600)
    token.write_text(ADMIN_TOKEN)
    http, *peers = (f"127.0.0.1:{port}" for port in free_ports(4))
    members = ",".join(f"n{n}={peer}" for n, peer in enumerate(peers))
    options = {
        "standalone": [[]],
        "workers": [["--workers", "2"]],
        "machine": [
            f"--workers 2 --workers-port 0 --node-id m1 --rack r1 --peer-listen {peers[0]}"
            f" --initial-cluster m1={peers[0]}".split()
        ],
        "cluster": [
            ["--node-id", f"n{n}", "--peer-listen", peer, "--initial-cluster", members]
            for n, peer in enumerate(peers)
        ],
    }[getattr(request, "param", "standalone")]
    options[0] += ["--http", http, "--webhook-allow", "http://127.0.0.1:*"]
    options[0] += ["--webhook-allow-net", "127.0.0.1/32"]
    with ExitStack() as stack, ThreadPoolExecutor() as starters:

        def start(own):
            home = tmp_path_factory.mktemp("node")
            return stack.enter_context(NodeProcess(home, [*own, "--admin-token-file", str(token)]))

        first, *_ = starters.map(start, options)
        with sync.connect(first.address, token=ADMIN_TOKEN) as db:
            yield SimpleNamespace(url=f"http://{http}/", db=db, address=first.address)


@pytest.fixture
def page(browser, site):
    """Open a tab, and fail on a script error, a policy violation or an outside request."""
    faults = []

    def on_console(line):
        if line.type == "error" and not line.text.startswith("Failed to load resource"):
            faults.append(line.text)

    with browser.new_context(base_url=site.url, timezone_id="Asia/Kolkata") as context:
        page = context.new_page()
        page.on("pageerror", lambda error: faults.append(error.message))
        page.on("console", on_console)
        page.on("request", lambda sent: sent.url.startswith(site.url) or faults.append(sent.url))
        yield page
    assert faults == []


@pytest.fixture
def endpoint():
    """Hold a port for a webhook that has no events to send."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"http://127.0.0.1:{server.getsockname()[1]}/"


def raised(error):
    """Return an exception with a traceback."""
    with pytest.raises(type(error)):
        raise error
    return error


def log_in(page, view, token=ADMIN_TOKEN):
    page.goto(f"#/{view}")
    page.get_by_label("Token").fill(token)
    page.keyboard.press("Enter")


def submit(page, button, verb, outcome, **fields):
    """Open a form with `button`, unless that is None, fill it in and submit it."""
    if button:
        page.get_by_role("button", name=button, exact=True).first.click()
    for name, value in fields.items():
        page.fill(f"dialog [name={name}]", value)
    page.locator("dialog").get_by_role("button", name=verb, exact=True).click()
    see(page, outcome)


def start_acked(events):
    """Take the next job, and ack it before it starts."""
    deadline_ms = now_ms() + 30_000
    while not (found := events.poll(1, reserve=True)):
        assert now_ms() < deadline_ms
        time.sleep(0.05)
    assert found[0].start(ack=True, will_report=True)
    return found[0]


def fail_events(db, topic, reasons):
    """Dead-letter one event for each reason, and wait until the letters are stored."""
    for number in range(len(reasons)):
        db.publish(topic, MARKUP, message_id=f"failed-{number}")
    with db.consume(topic, group="g") as events:
        for reason, event in zip(reasons, events, strict=False):
            event.dead_letter(reason)
        deadline_ms = now_ms() + 30_000
        while db.groups(topic)[0].lag:
            assert now_ms() < deadline_ms
            time.sleep(0.05)


@pytest.mark.long
def test_log_in_then_find_reschedule_and_cancel_an_event(page, site):
    site.db.create_topic("orders", partitions=3)
    site.db.publish("orders", "hi", message_id="a/1", key="ann", after=600)
    log_in(page, "timeline?topic=orders", "wrong")
    page.locator(".login [role=alert]").wait_for()
    log_in(page, "timeline?topic=orders")
    see(page, "1 pending event in orders")
    page.keyboard.type("/a/1\n")
    page.get_by_role("link", name="a/1").click()
    due_ms = (now_ms() // HOUR_MS + 48) * HOUR_MS
    local = page.evaluate("ms => new Date(ms + 5.5 * 3600e3).toJSON().slice(0, 16)", due_ms)
    act(page, "Reschedule", "Reschedule 1 event?", "Rescheduled 1 event", at=local)
    assert [event.schedule_ts for event in site.db.pending("orders")] == [due_ms]
    act(page, "Cancel event", "Cancel 1 event?", "Cancelled 1 event")
    assert site.db.get("orders", "a/1", key="ann").state == "cancelled"
    page.get_by_role("button", name="Log out admin").click()
    see(page, "Log in")
    assert ADMIN_TOKEN not in page.evaluate("JSON.stringify([sessionStorage, localStorage])")


@pytest.mark.long
def test_undo_a_bulk_cancel(page, site):
    site.db.create_topic("undone", partitions=3)
    for name in ("meant", "a", "b"):
        site.db.publish("undone", "hi", message_id=name, after=600)
    site.db.cancel("undone", "meant")
    log_in(page, "events?topic=undone")
    act(page, "Cancel all", "Cancel 2 events?", "You cancelled 2 events in undone")
    act(page, "Undo", "Restore 2 events?", "Restored 2 events")
    assert sorted(event.message_id for event in site.db.pending("undone")) == ["a", "b"]
    page.goto("#/events?topic=undone&state=cancelled&start=1000000000000")
    act(page, "Restore all", "Restore 1 event?", "Restored 1 event. Skipped 2.")
    assert site.db.count_pending("undone") == 3


@pytest.mark.long
def test_retry_the_dead_letters_of_one_cause(page, site):
    site.db.create_topic("mail")
    fail_events(site.db, "mail", ["OSError: ann", "bounced", "OSError: bob"])
    log_in(page, "dead-letters?topic=mail")
    act(page, "Retry", "Retry 2 dead letters?", "Retried 2 dead letters")
    with site.db.consume("mail", group="g") as events:
        retried = [event.message_id for _, event in zip(range(2), events, strict=False)]
    assert retried == ["failed-0", "failed-2"]
    act(page, "Purge all", "Purge 1 dead letter?", "No dead letters")


@pytest.mark.long
def test_purge_the_dead_letters_of_one_name(page, site):
    site.db.create_topic("named")
    for name in ("mail", "bill", "mail"):
        site.db.publish("named", b"", meta={"task": name})
    with site.db.consume("named", group="g") as events:
        for _ in range(3):
            next(events).dead_letter("no")
    until(lambda: len(list(site.db.dlq.list("named"))) == 3)
    log_in(page, "dead-letters?topic=named")
    page.get_by_role("link", name="mail", exact=True).first.click()
    act(page, "Purge matches", "Purge 2 dead letters?", "Purged 2 dead letters.")
    assert [letter.meta for letter in site.db.dlq.list("named")] == [{"task": "bill"}]


@pytest.mark.long
@pytest.mark.parametrize(("names", "is_linked"), [([None], True), ([None, "mail"], False)])
def test_unnamed_jobs_have_a_link_only_if_it_lists_no_others(page, site, names, is_linked):
    topic = f"unnamed-{len(names)}"
    site.db.create_topic(topic)
    for name in names:
        site.db.publish(topic, b"", meta={"task": name} if name else {})
    with site.db.consume(topic, group="g") as events:
        for _ in names:
            next(events).ack()
    log_in(page, f"jobs?topic={topic}")
    see(page, "no name")
    assert bool(page.locator("tr", has_text="no name").get_by_role("link").count()) == is_linked
    assert page.get_by_role("link", name="mail", exact=True).count() == names.count("mail")


@pytest.mark.long
def test_a_filter_keeps_the_line_break_of_a_name(page, site):
    site.db.create_topic("broken")
    for name in ("x\ny", "xy"):
        site.db.publish("broken", b"", meta={"task": name}, after="1d")
    log_in(page, "events?topic=broken&task=x%0Ay")
    page.select_option("[name=state]", "fired")
    page.wait_for_url(re.compile("state=fired"))
    assert "task=x%0Ay" in page.url


@pytest.mark.long
def test_turn_on_a_groups_history(page, site):
    site.db.create_topic("timed")
    site.db.create_group("timed", "g")
    log_in(page, "group?topic=timed&name=g")
    page.get_by_role("button", name="Change", exact=True).click()
    page.select_option("dialog [name=history]", "on")
    submit(page, None, "Save", "each attempt is kept")
    assert site.db.group("timed", "g").controls.history


def test_from_a_failure_to_its_traceback_then_pause_retry_and_resume(page, site):
    db = site.db
    db.create_topic("letters", backoff_ms=HOUR_MS, backoff_max_ms=HOUR_MS)
    db.publish("letters", "", message_id="welcome")
    with db.consume("letters", group="sender") as events:
        error = raised(RuntimeError(f"{MARKUP}\nsecond line"))
        next(iter(events)).nack(reason=f"RuntimeError: {MARKUP}", error=error)
        log_in(page, "group?topic=letters&name=sender")
        see(page, re.compile(f"^{os.getpid()}$"))
        page.get_by_role("link", name="welcome").click()
        see(page, "Attempt 2 is due in")
        traceback = page.inner_text("pre.traceback")
        assert 'test_dashboard.py", line' in traceback
        assert traceback.rstrip().endswith(f"RuntimeError: {MARKUP}\nsecond line")
        assert page.locator("main img, body script").count() == 0

        page.get_by_role("link", name="sender").click()
        act(page, "Pause", "Pause 1 group?", "Paused 1 group", reason=MARKUP)
        page.locator(".notice", has_text=MARKUP).wait_for()
        act(page, "Retry now", "Retry 1 event?", "Retried 1 event")
        [outcome] = db.story("letters", "welcome").groups
        assert outcome.state != "running"
        assert (outcome.next_ts or 0) <= now_ms()
        act(page, "Resume", "Resume 1 group?", "Resumed 1 group")
        event = next(iter(events))
        assert event.message_id == "welcome"
        assert event.attempt == 2
        event.ack()
    page.goto("#/event?topic=letters&id=welcome")
    see(page, "The group has handled it")


@pytest.mark.soak
def test_the_list_tells_failing_groups_from_a_healthy_one(page, site):
    db = site.db
    db.create_topic("mixed")
    fail_events(db, "mixed", ["a", "b", "c"])
    with db.consume("mixed", group="flaky") as flaky, db.consume("mixed", group="well") as well:
        for event in [flaky.receive(30) for _ in range(3)][1:]:
            event.nack("1h")
        for _ in range(3):
            well.receive(30).ack()
        log_in(page, "groups?topic=mixed")
        # The status, and then the members and the running, retrying and dead events.
        for row in (
            r"flaky.* retrying 1 1 2 0",
            r"g .* dead letters 0 0 0 3",
            r"well.* active 1 0 0 0",
        ):
            page.get_by_role("row", name=re.compile(f"^{row}")).wait_for()
    page.get_by_role("link", name="3", exact=True).click()
    see(page, "Newest first of g")


@pytest.mark.long
def test_the_timeline_and_a_story_show_a_paused_group(page, site):
    site.db.create_topic("held")
    site.db.create_group("held", "g")
    site.db.pause_group("held", "g")
    site.db.publish("held", "", message_id="h")
    log_in(page, "event?topic=held&id=h")
    see(page, "No handler has started it yet. It waits until the group is resumed.")
    page.goto("#/timeline?topic=held")
    page.get_by_role("cell", name=re.compile(r"^\d+ (B|bytes)$")).wait_for()
    page.get_by_role("link", name="g of held").click()
    see(page, "No reason was given")


@pytest.mark.soak
def test_dead_counts_are_requested_once_without_the_grant(page, site):
    site.db.create_topic("secret")
    fail_events(site.db, "secret", ["a"])
    tallies = []
    page.on("request", lambda sent: sent.url.endswith("/causes") and tallies.append(sent.url))
    grants = ["describe:secret", "describe:secret.dlq"]
    with page.expect_response("**/causes"):
        log_in(page, "groups?topic=secret", site.db.auth.create_user("bob", grants).token)
    page.get_by_role("row", name=re.compile(r"^g .* idle 0 0 0 \u2013")).wait_for()
    with page.expect_response("**/groups"):
        page.keyboard.press("r")
    assert len(tallies) == 1


@pytest.mark.long
def test_markup_stays_text(page, site):
    site.db.create_topic("markup")
    fail_events(site.db, "markup", [MARKUP])
    meta = {MARKUP: MARKUP}
    site.db.publish("markup", MARKUP, message_id=MARKUP, key=MARKUP, meta=meta, after=600)

    def copies(landmark):
        see(page, landmark)
        assert page.locator("main img, dialog img, body script").count() == 0
        return page.text_content("body").count(MARKUP)

    log_in(page, "events?topic=markup")
    assert copies("Cancel all") == 3  # id, key and payload
    page.get_by_role("link", name=MARKUP).click()
    page.get_by_role("button", name="Fire now").click()
    assert copies("Fire 1 event?") == 6  # also the header's name and value, and the dialog
    page.goto("#/dead-letters?topic=markup")
    assert copies("By cause") == 3
    page.get_by_role("link", name="failed-0").click()
    assert copies("Was due") == 2  # reason and payload


@pytest.mark.soak
def test_retry_a_dead_letter_from_its_page(page, site):
    site.db.create_topic("hooks")
    fail_events(site.db, "hooks", ["timeout", "bounced"])
    log_in(page, "dead-letters?topic=hooks")
    page.get_by_role("link", name="failed-1").click()
    see(page, "Dead letter of hooks")
    act(page, "Retry", "Retry 1 dead letter?", "Retried 1 dead letter")
    with site.db.consume("hooks", group="g") as events:
        assert next(iter(events)).message_id == "failed-1"


@pytest.mark.soak
def test_indenting_json_changes_only_whitespace(page, site):
    site.db.create_topic("json")
    payload = r'{"n":12345678901234567890, "a":[1.0,{}],"s":"{\" ,:\\"}'
    site.db.publish("json", payload, message_id="j", after=600)
    log_in(page, "event?topic=json&id=j")
    assert page.text_content("pre").splitlines() == [
        "{",
        '  "n": 12345678901234567890,',
        '  "a": [',
        "    1.0,",
        "    {}",
        "  ],",
        r'  "s": "{\" ,:\\"',
        "}",
    ]


@pytest.mark.soak
def test_a_large_selection_is_counted_without_a_scan(page, site):
    site.db.create_topic("large")
    site.db.publish_many("large", [Event(payload=b"", schedule_ts=now_ms() + HOUR_MS)] * 10_001)
    log_in(page, "timeline?topic=large")
    see(page, "10,001 pending events")
    bodies = []
    page.on("request", lambda sent: sent.method == "POST" and bodies.append(sent.post_data_json))
    page.get_by_role("link", name=re.compile(r": 10,001 events")).click()
    act(page, "Cancel all", "Cancel about 10,001 events?", "Cancelled 10,001 events")
    assert not any(body.get("dry_run") for body in bodies)


@pytest.mark.soak
def test_missing_counts_are_not_shown_as_zero(page, site):
    site.db.create_topic("silent")

    def without_reports(route):
        timeline = route.fetch().json()
        route.fulfill(json=timeline | {"topics": [t | {"unknown": 1} for t in timeline["topics"]]})

    page.route("**/timeline?topic=silent", without_reports)
    log_in(page, "timeline?topic=silent")
    see(page, "No partition reported")
    page.unroute_all(behavior="ignoreErrors")


@pytest.mark.soak
@pytest.mark.parametrize("width", [360, 1024])
def test_no_view_is_wider_than_the_window(page, site, width):
    topic = f"width-{width}"
    site.db.create_topic(topic)
    fail_events(site.db, topic, ["a long reason " * 20])
    site.db.publish(topic, "x" * 500, message_id="y" * 128, after=600)
    page.set_viewport_size({"width": width, "height": 700})
    log_in(page, f"timeline?topic={topic}")
    for view, text in {
        "timeline": "1 pending event",
        "jobs": "fired from",
        "failures": "By error",
        "events": "Cancel all",
        "groups": "Highest lag first",
        "dead-letters": "Newest first",
        "cluster": "in sync",
        "webhooks": "No webhooks",
        "topic": "max_attempts",
        "group": "Limits and retry policy",
        "event": "It became a dead letter",
    }.items():
        page.goto(f"#/{view}?topic={topic}&id=failed-0&name={'g' if view == 'group' else topic}")
        see(page, text)
        cut_off = "all => all.filter(one => one.getBoundingClientRect().right > innerWidth).length"
        assert page.locator("nav a, button, .card").evaluate_all(cut_off) == 0, view


@pytest.mark.soak
def test_search_by_key_and_reschedule_all_matches(page, site):
    site.db.create_topic("keys")
    due_ms = now_ms() + HOUR_MS
    events = [Event(payload=b"\xff\x00", key=f"k{n % 2}", schedule_ts=due_ms) for n in range(120)]
    site.db.publish_many("keys", events)
    log_in(page, "events?topic=keys&q=k1")
    page.get_by_text("Search by key instead").click()
    page.get_by_text("Next page").click()
    see(page, "First page")
    assert page.get_by_text("ff 00").count() == 10
    act(page, "Reschedule all", "Reschedule 60 events?", "Rescheduled 60 events", after="2d")
    assert site.db.count_pending("keys", start=due_ms + HOUR_MS, key="k1") == 60


@pytest.mark.soak
def test_a_change_that_runs_out_of_time_continues_at_its_cursor(page, site):
    site.db.create_topic("long")
    site.db.publish("long", "", after=600)
    bodies = []

    def respond(route):
        bodies.append(route.request.post_data_json)
        route.fulfill(json={"count": 4, "more": len(bodies) == 1, "next": "c", "schedule_ts": 7})

    log_in(page, "events?topic=long")
    page.route("**/reschedule", respond)
    act(page, "Reschedule all", "Reschedule 1 event?", "Rescheduled 8 events", after="1h")
    assert bodies == [{"all": True, "after": "1h"}, {"all": True, "cursor": "c", "at": 7}]


@pytest.mark.soak
def test_a_refused_change_is_not_reported_as_skipped(page, site):
    site.db.create_topic("refused")
    site.db.publish("refused", "", after=600)
    log_in(page, "events?topic=refused")
    refusal = {"detail": "finish the upgrade"}
    page.route("**/event?*", lambda route: route.fulfill(status=409, json=refusal))
    page.get_by_label("Select this row").check()
    act(page, "Cancel selected", "Cancel 1 event?", "finish the upgrade")


@pytest.mark.soak
def test_pause_a_schedule(page, site):
    site.db.create_topic("reports")
    site.db.schedules.put("nightly", "reports", "", cron="0 3 * * *")
    log_in(page, "schedules")
    see(page, ", 08:30")
    act(page, "Pause", "Pause 1 schedule?", "Paused 1 schedule")
    assert site.db.schedules.get("nightly").paused


@pytest.mark.soak
def test_run_a_schedule_now_and_find_that_run(page, site):
    site.db.create_topic("digests")
    site.db.schedules.put("weekly", "digests", '{"to":"all"}', every="7d")
    site.db.publish("digests", "", message_id="other")
    log_in(page, "schedule?name=weekly")
    see(page, '"to": "all"')
    act(page, "Run now", "Run 1 schedule?", "Event in digests")
    page.go_back()
    page.get_by_role("link", name="Past runs").click()
    see(page, "weekly/trigger/")
    assert page.locator("tbody tr").count() == 1


@pytest.mark.soak
def test_create_a_topic_change_a_setting_and_publish(page, site):
    log_in(page, "timeline")
    submit(page, "New topic", "Create", "Topic with 2 partitions", name="made", partitions="2")
    submit(page, "Change", "Save", "Changed max_attempts", value="9")
    assert [t.settings for t in site.db.topics() if t.name == "made"] == [{"max_attempts": 9}]
    submit(page, "Publish an event", "Publish", "The payload is not JSON", payload="{")
    payload = '{"n": 12345678901234567890}'
    fields = {"payload": payload, "headers": "to: a:b", "key": "k", "after": "1h"}
    submit(page, None, "Publish", "Event in made", **fields)
    [event] = site.db.pending("made", start=now_ms() + HOUR_MS // 2)
    assert event.payload == payload.encode()
    assert event.key == b"k"
    assert event.meta == {"to": "a:b"}


@pytest.mark.soak
def test_ticks_follow_their_rows_and_select_what_is_changed(page, site):
    site.db.create_topic("ticks")
    for n, text in enumerate(["red", "blue", "Red", "red"]):
        site.db.publish("ticks", text, message_id=f"t{n}", after=600 + n)
    log_in(page, "events?topic=ticks&by=text&q=red")
    page.locator("tr", has_text="t2").get_by_role("checkbox").check()
    assert page.get_by_role("button", name="Cancel all").count() == 0
    site.db.cancel("ticks", "t0")
    page.keyboard.press("r")
    page.get_by_role("link", name="t0").wait_for(state="detached")
    act(page, "Cancel selected", "Cancel 1 event?", "Cancelled 1 event")
    assert [event.message_id for event in site.db.pending("ticks")] == ["t1", "t3"]
    fail_events(site.db, "ticks", ["a", "b", "c"])
    page.goto("#/dead-letters?topic=ticks")
    see(page, "Newest first")
    page.get_by_label("Select all rows").check()
    page.locator("tr", has_text="failed-1").get_by_role("checkbox").uncheck()
    act(page, "Purge selected", "Purge 2 dead letters?", "Purged 2 dead letters")
    see(page, "failed-1")


@pytest.mark.soak
def test_large_values_are_shown_exactly(page, site):
    site.db.create_topic("exact")
    payload = json.dumps({"rows": ["é" * 50] * 3000}, ensure_ascii=False).encode()
    meta = {"big": 1234567890123456789, "small": 0.12345678901234568}
    site.db.publish("exact", payload, message_id="x", meta=meta, after=600)
    log_in(page, "event?topic=exact&id=x")
    for text in (*map(str, meta.values()), "the first 256 KiB are shown"):
        see(page, text)
    assert page.text_content("pre").startswith('{\n  "rows": [\n')
    with page.expect_download() as download:
        page.get_by_role("button", name="Download").click()
    assert download.value.path().read_bytes() == payload
    page.goto("#/timeline?topic=exact")
    see(page, "no groups")


@pytest.mark.soak
def test_the_failure_rate_covers_the_time_before_anyone_watched(page, site):
    site.db.create_topic("past")
    fail_events(site.db, "past", ["a", "b"])
    log_in(page, "timeline?topic=past")
    see(page, "2 of 2 attempts100%")


@pytest.mark.soak
def test_a_story_and_its_letter_link_to_each_other(page, site):
    site.db.create_topic("dead", partitions=3, max_attempts=1)
    site.db.publish("dead", "", message_id="d", key="k")
    with site.db.consume("dead", group="g") as events:
        next(iter(events)).nack(reason="KeyError: x", error=raised(KeyError(MARKUP)))
    log_in(page, "event?topic=dead&id=d")
    page.get_by_role("link", name="Open the letter").click()
    see(page, "Was due")
    assert "<script>alert(2)</script>" in page.inner_text("pre.traceback")
    see(page, "No headers")
    page.get_by_role("link", name="dead", exact=True).click()
    see(page, "KeyError at test_dashboard.py:")
    page.go_back()
    page.get_by_role("link", name="The event's story").click()
    see(page, "It became a dead letter")
    act(page, "Retry", "Retry 1 dead letter?", "No handler has started it yet")


@pytest.mark.soak
def test_create_a_fair_group_limit_it_and_withdraw_its_event(page, site):
    site.db.create_topic("jobs")
    log_in(page, "groups?topic=jobs")
    page.get_by_role("button", name="New group").click()
    page.get_by_label("Mode").select_option("fair")
    submit(page, None, "Create", "Consumer group of jobs", name="tenants")
    submit(page, "Change", "Save", "Add a unit to 90", rate="2.5", ack_timeout_ms="90")
    submit(page, None, "Save", "1m30s", ack_timeout_ms="90s", concurrency="4")
    submit(page, "Change", "Save", "Updated tenants", concurrency="")
    page.locator("dialog").wait_for(state="detached")
    [group] = site.db.groups("jobs")
    assert group.mode == "fair"
    assert group.controls.rate == 2.5
    assert group.controls.concurrency is None
    assert group.controls.ack_timeout_ms == 90_000
    site.db.publish("jobs", "", message_id="j")
    page.goto("#/event?topic=jobs&id=j")
    act(page, "Withdraw", "Withdraw 1 event?", "It was withdrawn")
    site.db.publish("jobs", "", message_id="r")
    with site.db.consume("jobs", group="tenants", mode="fair") as events:
        events.receive(30).nack("1h")
    page.goto("#/event?topic=jobs&id=r")
    act(page, "Stop retries", "Stop 1 event?", "It was withdrawn")


@pytest.mark.long
def test_a_group_and_a_story_show_the_wait_for_a_keys_limit(page, site):
    site.db.create_topic("quotas")
    site.db.create_group("quotas", "g", mode="fair")
    log_in(page, "group?topic=quotas&name=g")
    submit(page, "Change", "Save", "Updated g", key_rate="0.0001")
    site.db.publish_many("quotas", [Event(payload=b"", message_id=one, key="k") for one in "ab"])
    with site.db.consume("quotas", group="g", mode="fair") as events:
        events.receive(30).ack()
    page.goto("#/event?topic=quotas&id=b")
    page.get_by_text("It waits for its key's limit").wait_for()
    page.goto("#/group?topic=quotas&name=g")
    page.get_by_text("wait for their key's limit: 1").wait_for()
    site.db.delete_topic("quotas")


@pytest.mark.soak
def test_a_webhooks_life_and_its_secret_shown_once(page, site, endpoint):
    site.db.create_topic("calls")
    url = f"{endpoint}?<script>alert(1)</script>"
    log_in(page, "webhooks?topic=calls")
    unlisted = endpoint.replace("127.0.0.1", "localhost")
    submit(page, "New webhook", "Create", "--webhook-allow", group="w", url=unlisted)
    submit(page, None, "Create", "It is not shown again", url=url, concurrency="3")
    secrets = [page.inner_text("pre.secret")]
    page.get_by_role("button", name="Close").click()
    submit(page, "Change", "Save", "1m30s", timeout_ms="90s")
    submit(page, "Rotate the secret", "Rotate", "It is not shown again")
    secrets.append(page.inner_text("pre.secret"))
    page.keyboard.press("Escape")
    see(page, "the previous one signs until")
    assert len({secret for secret in secrets if secret.startswith("whsec_")}) == 2
    kept = page.evaluate("JSON.stringify([sessionStorage, localStorage, location.href])")
    assert "whsec_" not in page.content() + kept
    assert page.locator("main img, body script").count() == 0
    page.keyboard.press("7")
    page.get_by_role("link", name="w", exact=True).click()
    act(page, "Delete", "Delete 1 webhook?", "No webhooks")
    assert site.db.groups("calls") == []


@pytest.mark.soak
def test_a_webhooks_own_headers_and_secret_are_never_shown(page, site, endpoint):
    site.db.create_topic("signed")
    secret = "whsec_" + "c2VjcmV0" * 4
    log_in(page, "webhooks?topic=signed")
    fields = {"group": "w", "url": endpoint, "secret": secret}
    submit(page, "New webhook", "Create", "Write each header once", headers="hunter2", **fields)
    submit(page, None, "Create", "Webhook of signed", headers="x-api-key: hunter2")
    see(page, "x-api-key")
    page.locator("dialog").wait_for(state="detached")
    assert not re.search(f"hunter2|{secret}", page.content())
    submit(page, "Change", "Save", "Updated w", headers="-")
    page.get_by_text("x-api-key").wait_for(state="detached")
    act(page, "Delete", "Delete 1 webhook?", "No webhooks")


@pytest.mark.soak
def test_empty_denied_offline_and_revoked_states(page, site):
    log_in(page, "timeline", site.db.auth.create_user("ann", ["describe:few"]).token)
    see(page, "No topics yet")
    site.db.create_topic("few")
    see(page, "Nothing is due")
    page.context.set_offline(True)
    see(page, "The data below is out of date")
    page.context.set_offline(False)
    page.locator("#offline").wait_for(state="hidden")
    for view, text in {
        "events?topic=few": "This needs the grant read:few",
        "groups": "No consumer groups",
        "group?topic=few&name=g": "Not found",
        "dead-letters": "No dead letters",
        "schedules": "No schedules",
        "group?topic=few&name=..": "A name cannot be",
        "constructor": "There is no such page",
        "timeline": "Nothing is due",
    }.items():
        page.goto(f"#/{view}")
        see(page, text)
    site.db.auth.delete_user("ann")
    page.get_by_label("Token").wait_for()


@pytest.mark.parametrize("site", [soak("cluster"), soak("workers")], indirect=True)
def test_a_bar_leads_by_keyboard_to_its_events_on_all_nodes(page, site):
    site.db.create_topic("wide", partitions=6)
    for count, minutes in ((5, 10), (30, 20)):
        event = Event(payload=b"", schedule_ts=now_ms() + minutes * 60_000)
        site.db.publish_many("wide", [event] * count)
    log_in(page, "timeline")
    page.get_by_role("link", name=re.compile(r": 5 events")).press("ArrowRight")
    page.keyboard.press("Enter")
    act(page, "Fire all now", "Fire 30 events?", "Fired 30 events")
    page.keyboard.press("1")
    see(page, re.compile(r"^5 pending events"))
    see(page, re.compile(r"^published[\d.]+$"))
    page.keyboard.press("6")
    see(page, ": in sync")
    page.get_by_role("cell", name=re.compile(r"^\d+%$")).first.wait_for()


@pytest.mark.soak
@pytest.mark.parametrize("site", ["machine"], indirect=True)
def test_the_cluster_has_a_row_for_each_machine(page, site):
    site.db.create_topic("spread", partitions=4)
    log_in(page, "cluster")
    row = page.get_by_role("row").filter(has_text="m1").first
    row.wait_for()
    cells = row.get_by_role("cell").all_inner_texts()
    assert cells[:4] == ["m1", "alive", "2", "r1"]
    assert cells[-1] == "4"


@pytest.mark.long
def test_see_the_running_jobs_and_stop_one(page, site):
    site.db.create_topic("exports")
    for name in (MARKUP, "second", "buffered"):
        site.db.publish("exports", "all orders", message_id=name)
    with site.db.consume("exports", group="g", mode="shared") as events:
        with events.receive(30) as first, events.receive(30) as second:
            log_in(page, "group?topic=exports&name=g")
            rows = page.locator("tr", has=page.get_by_role("button", name="Stop", exact=True))
            rows.first.wait_for()
            assert rows.locator("a").all_inner_texts() == [MARKUP, "second"]
            act(page, "Stop", "Stop 1 event?", "stopping")
            assert first.wait_for_stop(10)
            assert not second.stop_requested
        page.goto("#/event?" + urlencode({"topic": "exports", "id": MARKUP}))
        see(page, "It was stopped while it ran. A stop was requested by admin")


@pytest.mark.long
def test_a_button_in_a_row_spares_the_ids_other_events(page, site):
    def publish(**options):
        site.db.publish("reindex", "", message_id="doc", key="doc", replace=True, **options)

    site.db.create_topic("reindex")
    with site.db.consume("reindex", group="g", mode="shared") as events:
        for _ in range(2):
            publish()
            events.receive(30).nack(delay=3600)
        publish()
        with events.receive(30) as job:
            publish(after="1h")
            log_in(page, "group?topic=reindex&name=g")
            act(page, "Stop", "Stop 1 event?", "Stopped 1 event.")
            assert job.wait_for_stop(30)
        act(page, "Retry now", "Retry 1 event?", "Retried 1 event.")
        events.receive(30).ack()
    assert len(list(site.db.group_events("reindex", "g", state="retrying"))) == 1
    page.goto("#/events?topic=reindex")
    page.get_by_label("Select this row").check()
    publish(after="2h")
    act(page, "Cancel selected", "Cancel 1 event?", "Cancelled 0 events. Skipped 1.")
    assert site.db.get("reindex", "doc").state == "pending"


@pytest.mark.long
def test_an_early_ack_runs_with_its_progress_and_then_has_its_result(page, site):
    site.db.create_topic("early")
    site.db.publish("early", "", message_id="a")
    with site.db.consume("early", group="g", mode="shared", reserves=True) as events:
        event = start_acked(events)
        event.progress([MARKUP])
        log_in(page, "group?topic=early&name=g")
        see(page, MARKUP.partition('"')[0])
        page.get_by_role("link", name="a", exact=True).click()
        see(page, "Attempt 1 is running")
        assert site.db.story("early", "a").of("g").state == "acked"
        event.report("succeeded", result={"page": MARKUP, "id": 2**63 + 1})
        see(page, str(2**63 + 1))
    assert page.locator("main .badge").all_inner_texts() == ["succeeded"] * 2
    assert page.locator("main img, body script").count() == 0


@pytest.mark.soak
def test_the_page_of_a_lost_job_says_so(page, site):
    site.db.create_topic("gone")
    site.db.publish("gone", "", message_id="a")
    with (
        sync.connect(site.address, token=ADMIN_TOKEN) as db,
        db.consume("gone", group="g", mode="shared", reserves=True) as events,
    ):
        start_acked(events)
    log_in(page, "event?topic=gone&id=a")
    see(page, "Its worker has gone without reporting an end.")
    assert page.locator("main .badge").all_inner_texts() == ["lost"] * 2


@pytest.mark.long
def test_run_the_failures_of_one_error_again_and_only_once(page, site):
    db = site.db
    db.create_topic("flaky")
    reasons = ["Busy: dead", *["Busy: reported"] * 21, "Broken: for good"]
    for number, reason in enumerate(reasons):
        db.publish("flaky", reason, message_id=str(number))
    with db.consume("flaky", group="g", mode="shared") as events:
        events.receive(30).dead_letter(reasons[0])
        for reason in reasons[1:]:
            events.receive(30).report("failed", reason)
        for name in ("0", "22"):
            db.wait("flaky", name, timeout=30)
        log_in(page, "failures?topic=flaky")
        act(page, "Run again", "Rerun 22 jobs?", "Reran 22 jobs.")
        again = [events.receive(30) for _ in range(22)]
        assert sorted(event.payload.decode() for event in again) == reasons[:22]
        assert "0" in [event.message_id for event in again]
        page.reload()  # Those jobs are no failures any more.
        act(page, "Run again", "Rerun 1 job?", "Reran 1 job.")


@pytest.mark.long
def test_a_part_of_a_name_leads_to_the_whole_one(page, site):
    site.db.create_topic("dotted")
    site.db.publish("dotted", "", meta={"task": "shop.tasks.charge"})
    log_in(page, "events?topic=dotted&state=fired&task=Charge")
    page.get_by_role("link", name="shop.tasks.charge").click()
    see(page, "1 event")


@pytest.mark.long
def test_a_queues_priorities_share_a_card_without_its_internal_topics(page, site):
    for topic in ("queue", "queue__p6", "queue__bindings"):
        site.db.create_topic(topic)
        site.db.create_group(topic, "g")
        site.db.publish(topic, "", meta={"task": "banded"})
    log_in(page, "jobs")
    see(page, "banded")
    [card] = page.locator(".card", has_text="banded").all()
    assert card.locator("td[data-title=Priority]").all_inner_texts() == ["0", "6"]


def test_the_dashboard_has_the_table_of_statuses():
    source = read("node/chronosdb/node/frontends/http/dashboard/static/statuses.js")
    assert re.findall(r"^  (\w+): \[", source, re.MULTILINE) == list(STATUSES)
