"""`chronos webhook`: send a group's events to an HTTP endpoint."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import click

from chronosdb.client import Client, IssuedSecret, NotFound, Webhook
from chronosdb.client.cli.confirm import confirm, yes_option
from chronosdb.client.cli.context import App, Group, pass_app
from chronosdb.client.cli.time_options import cli_start, tz_option
from chronosdb.client.cli.values import Seconds, format_time, parsed_by, struct_json
from chronosdb.client.cli.webhook_files import read_headers, read_secret
from chronosdb.wire.units import format_duration

_SETTINGS = (
    ("--concurrency", int, "N", "Most calls in progress.  [default: 16]"),
    ("--rate", float, "N", "Most calls per second. 0: no limit, the default."),
    ("--key-concurrency", int, "N", "Most calls in progress per key, in fair mode. 0: no limit."),
    ("--key-rate", float, "N", "Most calls per second per key, in fair mode. 0: no limit."),
    (
        "--timeout",
        Seconds(min=0, min_open=True),
        "DURATION",
        "Time that the endpoint has to respond.  [default: 30s]",
    ),
    ("--max-attempts", int, "N", "Failures that make an event a dead letter.  [default: 20]"),
    ("--backoff", str, "DURATION", "Delay before the first retry; it doubles.  [default: 5s]"),
    ("--backoff-max", str, "DURATION", "Longest delay between retries.  [default: 12h]"),
)


def _names[F: Callable[..., Any]](command: F) -> F:
    return click.argument("topic")(click.argument("group")(command))


def _settings[F: Callable[..., Any]](command: F) -> F:
    for flag, kind, metavar, text in reversed(_SETTINGS):
        command = click.option(flag, type=kind, metavar=metavar, help=text)(command)
    return command


_header_option = click.option(
    "--header",
    "headers",
    multiple=True,
    callback=lambda _context, _option, given: read_headers(given),
    metavar="'NAME: VALUE'|@FILE",
    help="A header for each call, or a file with one per line. Use a file for secrets, because"
    " other users can read a process's arguments.",
)
_secret_option = click.option(
    "--secret-file",
    "secret",
    callback=lambda _context, _option, path: read_secret(path),
    metavar="PATH",
    help="A file with the secret that the endpoint already has, as `whsec_...`.",
)


@click.group(cls=Group)
def webhook() -> None:
    """Post a group's events to a URL when they are due.

    The nodes must allow the URL's origin: chronos-node --webhook-allow https://api.example.com
    """


@webhook.command()
@_names
@click.option("--url", required=True, metavar="URL", help="The endpoint to post each event to.")
@_settings
@click.option(
    "--mode",
    type=click.Choice(["shared", "keyed", "fair"]),
    help="keyed: send the events of each key one at a time, in order. fair: keys take turns."
    "  [default: the mode of the group, or shared if it is new]",
)
@click.option(
    "--start",
    default="earliest",
    show_default=True,
    callback=parsed_by(cli_start),
    metavar="earliest|latest|TIME",
    help="Where a new group starts. An existing group does not move.",
)
@_header_option
@_secret_option
@tz_option
@pass_app
def create(app: App, /, topic: str, group: str, url: str, **settings: Any) -> None:
    """Create a webhook, and print its signing secret, once. A missing topic is created too."""

    async def run(db: Client) -> IssuedSecret:
        with suppress(NotFound):  # A refused URL is reported first, and leaves nothing behind.
            return await db.webhooks.create(topic, group, url, **settings)
        await db.create_topic(topic)
        app.output.note(f'topic "{topic}" did not exist, and was created with default settings')
        return await db.webhooks.create(topic, group, url, **settings)

    _show_secret(app, app.run(run), is_new=settings["secret"] is None)


@webhook.command("list")
@click.argument("topic", required=False)
@pass_app
def list_webhooks(app: App, topic: str | None) -> None:
    """List the webhooks of a topic, or of all topics."""
    found = app.run(lambda db: db.webhooks.list(topic))
    if app.json:
        for one in found:
            app.output.json(_as_json(one))
        return
    rows = [
        (w.topic, w.group, w.url, w.status.state, w.status.delivered, w.status.failed)
        for w in found
    ]
    app.output.table(("topic", "group", "url", "state", "delivered", "failed"), rows)


@webhook.command()
@_names
@pass_app
def show(app: App, topic: str, group: str) -> None:
    """Show a webhook's settings and status. `chronos group show` has its backlog."""
    _show(app, app.run(lambda db: db.webhooks.get(topic, group)))


@webhook.command()
@_names
@click.option("--url", metavar="URL", help="The endpoint to post each event to.")
@_settings
@_header_option
@click.option("--no-headers", is_flag=True, help="Remove its headers. --header replaces them all.")
@pass_app
def update(app: App, /, topic: str, group: str, no_headers: bool, **settings: Any) -> None:
    """Change a webhook's URL or settings. The others stay, as do its secret and its events."""
    if no_headers:
        if settings["headers"] is not None:
            raise click.UsageError("Give either --header or --no-headers.")
        settings["headers"] = {}
    if all(value is None for value in settings.values()):
        raise click.UsageError("Give at least one setting to change.")
    _show(app, app.run(lambda db: db.webhooks.update(topic, group, **settings)))


@webhook.command()
@_names
@click.option(
    "--overlap",
    default="1d",
    show_default=True,
    metavar="DURATION",
    help="How long requests are signed with the earlier secret too.",
)
@_secret_option
@pass_app
def rotate(app: App, topic: str, group: str, overlap: str, secret: str | None) -> None:
    """Replace a webhook's secret, and print the new one, once."""
    issued = app.run(lambda db: db.webhooks.rotate(topic, group, overlap=overlap, secret=secret))
    _show_secret(app, issued, is_new=secret is None)


@webhook.command()
@_names
@click.option("--reason", default="", help="The reason, shown while the webhook is paused.")
@pass_app
def pause(app: App, topic: str, group: str, reason: str) -> None:
    """Stop calling the endpoint. The events wait, and keep their attempts."""
    _control(app, topic, group, lambda db: db.pause_group(topic, group, reason=reason))


@webhook.command()
@_names
@pass_app
def resume(app: App, topic: str, group: str) -> None:
    """Continue calling the endpoint, after a pause or a 410 response."""
    _control(app, topic, group, lambda db: db.resume_group(topic, group))


@webhook.command()
@_names
@click.option("--keep-group", is_flag=True, help="Keep the group's progress, for other consumers.")
@yes_option
@pass_app
def delete(app: App, topic: str, group: str, keep_group: bool, yes: bool) -> None:
    """Delete a webhook and its group. The topic's events stay."""
    confirm(f"Delete webhook {group!r} of topic {topic!r}?", yes=yes)
    app.run(lambda db: db.webhooks.delete(topic, group, keep_group=keep_group))
    if app.json:
        app.output.json({"topic": topic, "group": group, "deleted": True})
    else:
        app.output.text([f'webhook "{group}" of topic "{topic}" was deleted'])


def _control(
    app: App, topic: str, group: str, change: Callable[[Client], Awaitable[object]]
) -> None:
    async def run(db: Client) -> Webhook:
        await db.webhooks.get(topic, group)  # Leave a group that is no webhook alone.
        await change(db)
        return await db.webhooks.get(topic, group)

    _show(app, app.run(run))


def _show_secret(app: App, issued: IssuedSecret, *, is_new: bool) -> None:
    one = issued.webhook
    if not is_new:  # The user has it, and a script's log should not.
        _show(app, one)
        return
    if app.json:
        app.output.json({**_as_json(one), "secret": issued.secret})
        return
    if one.overlap_until_ms is not None:
        app.output.note(f"The earlier secret also signs until {format_time(one.overlap_until_ms)}.")
    app.output.note(f"The secret of {one.group} follows. Store it now; it cannot be shown again.")
    app.output.text([issued.secret])


def _show(app: App, one: Webhook) -> None:
    if app.json:
        app.output.json(_as_json(one))
        return
    status = one.status
    backoff = " to ".join(map(format_duration, (one.backoff_ms, one.backoff_max_ms)))
    secret = f"issued {format_time(one.rotated_ms)}"
    if one.overlap_until_ms is not None:
        secret += f"; the earlier one also signs until {format_time(one.overlap_until_ms)}"
    calls = f"{status.delivered:,} delivered, {status.failed:,} failed, {status.in_flight:,} in progress"
    rows = [
        ("webhook", f"{one.group} of topic {one.topic}"),
        ("url", one.url),
        ("state", f"{status.state}: {status.detail}" if status.detail else status.state),
        ("mode", one.mode),
        ("concurrency", one.concurrency),
        ("rate", one.rate and f"{one.rate:.9g}/s"),
        ("key concurrency", one.key_concurrency),
        ("key rate", one.key_rate and f"{one.key_rate:.9g}/s"),
        ("timeout", format_duration(one.timeout_ms)),
        ("attempts", f"{one.max_attempts}, {backoff} apart"),
        ("secret", secret),
        ("headers", ", ".join(one.header_names)),
        ("owner", one.owner),
        ("calls", status.node and f"{calls}, on node {status.node}"),
        ("last success", status.last_success_ms and format_time(status.last_success_ms)),
        (
            "last failure",
            status.last_failure_ms and f"{format_time(status.last_failure_ms)} {status.last_error}",
        ),
    ]
    app.output.key_values([row for row in rows if row[1]])


def _as_json(one: Webhook) -> dict[str, Any]:
    return {**struct_json(one), "status": struct_json(one.status)}
