"""`chronos topic`: create, update, split, list, show, delete."""

import sys
from typing import Any, Final, TypeAlias

import click

from chronosdb.client import ChronosError, Client, TopicInfo
from chronosdb.client.cli.confirm import confirm, yes_option
from chronosdb.client.cli.context import App, Group, pass_app
from chronosdb.client.cli.split import split
from chronosdb.client.cli.values import format_time, parse_setting, parsed_by
from chronosdb.common.arguments import ACKS
from chronosdb.wire import topic_settings
from chronosdb.wire.limits import MAX_REPLICATION
from chronosdb.wire.messages import ReadTimeline
from chronosdb.wire.units import format_bytes

_REPLICAS: Final = click.IntRange(1, MAX_REPLICATION)
_Settings: TypeAlias = tuple[tuple[str, int | str], ...]
#: "\b" keeps click from joining the lines.
_SETTINGS_HELP: Final = "Settings, with example values:\n\n\b\n" + "\n".join(
    f"{name}={one.example} ".ljust(22) + one.meaning for name, one in topic_settings.ALL.items()
)


def _parse_setting(text: str) -> tuple[str, int | str]:
    """Parse NAME=VALUE into a keyword argument of `create_topic` or `update_topic`."""
    name, _, value = text.partition("=")
    if name == "partitions":
        raise ValueError(
            "the number of partitions can be set only with `topic create --partitions`, and raised"
            " with `topic split`"
        )
    if name in {"self", "name", "reset", "exist_ok"}:
        raise ValueError(f'"{name}" is not a topic setting; see --help for the list')
    return (name, value) if name == "acks" else parse_setting(text)


@click.group(cls=Group)
def topic() -> None:
    """Create, update, split, inspect and delete topics."""


@topic.command(epilog=_SETTINGS_HELP)
@click.argument("name")
@click.option(
    "--partitions",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="Number of partitions. `topic split` can multiply it later.",
)
@click.option(
    "--replication",
    type=_REPLICAS,
    help="Number of replicas of each partition, each on a different node.",
)
@click.option(
    "--min-insync",
    type=_REPLICAS,
    help="Minimum number of in-sync replicas. With fewer, publishes wait.",
)
@click.option(
    "--acks",
    type=click.Choice(ACKS),
    help="Replicas that must store an event before it is acknowledged: the leader, a quorum of the"
    " in-sync replicas, or all in-sync replicas.",
)
@click.option(
    "--set",
    "settings",
    metavar="NAME=VALUE",
    multiple=True,
    callback=parsed_by(_parse_setting),
    help="Override a node default for this topic; see the list below. Repeatable.",
)
@click.option(
    "--exist-ok",
    is_flag=True,
    default=None,
    help="Leave an existing topic as it is, even if its partitions or settings differ.",
)
@pass_app
def create(app: App, /, name: str, partitions: int, settings: _Settings, **options: Any) -> None:
    """Create the topic NAME.

    This also succeeds if the topic already exists with the same partitions and settings.
    """
    given: dict[str, Any] = dict(settings)
    given.update({word: value for word, value in options.items() if value is not None})
    _show(app, app.run(lambda db: db.create_topic(name, partitions, **given)))


@topic.command(epilog=_SETTINGS_HELP)
@click.argument("name")
@click.option(
    "--set",
    "settings",
    metavar="NAME=VALUE",
    multiple=True,
    callback=parsed_by(_parse_setting),
    help="Change a setting; see the list below. Repeatable.",
)
@click.option(
    "--reset", metavar="NAME", multiple=True, help="Reset a setting to its default value."
)
@pass_app
def update(app: App, name: str, settings: _Settings, reset: tuple[str, ...]) -> None:
    """Change settings of the topic NAME while it is in use.

    Programs that create the topic with its original settings keep working.
    """
    if not settings and not reset:
        raise click.UsageError("Nothing to change: give --set NAME=VALUE or --reset NAME.")
    changes: dict[str, Any] = dict(settings)
    info = app.run(lambda db: db.update_topic(name, reset=reset, **changes))
    _show(app, info)


topic.add_command(split)


@topic.command("list")
@click.option(
    "--sizes/--no-sizes",
    default=None,
    help="Show the size of one replica of each topic's logs. The default for a table on a terminal.",
)
@pass_app
def list_topics(app: App, sizes: bool | None) -> None:
    """List every topic."""
    has_sizes = sys.stdout.isatty() and not app.json if sizes is None else sizes

    async def read(db: Client) -> tuple[list[TopicInfo], dict[str, int | None]]:
        return await db.topics(), await _sizes(db, is_required=bool(sizes)) if has_sizes else {}

    topics, known = app.run(read)
    if app.json:
        for info in topics:
            app.output.json(_as_json(info) | ({"log_bytes": known.get(info.name)} if sizes else {}))
        return
    rows = []
    for info in topics:
        size = "unknown" if (nbytes := known.get(info.name)) is None else format_bytes(nbytes)
        rows.append((info.name, info.partitions, format_time(info.created_ms), *[size] * has_sizes))
    app.output.table(("topic", "partitions", "created", *["size"] * has_sizes), rows)


async def _sizes(db: Client, *, is_required: bool) -> dict[str, int | None]:
    """Return the sizes of the topics whose partitions have all reported."""
    try:
        reply = await db._cluster.call(ReadTimeline(0, None))  # noqa: SLF001 - not public
    except ChronosError:
        if is_required:
            raise
        return {}
    return {one.name: one.log_bytes for one in reply.timeline.topics if not one.unknown}


@topic.command()
@click.argument("name")
@pass_app
def show(app: App, name: str) -> None:
    """Show a topic's partitions, settings and leaders."""
    _show(app, app.run(lambda db: db.topic(name)))


@topic.command()
@click.argument("name")
@yes_option
@pass_app
def delete(app: App, name: str, yes: bool) -> None:
    """Permanently delete a topic with its groups, schedules and events.

    A topic with the setting protected=true is not deleted.
    """
    confirm(f'Permanently delete topic "{name}" with its groups, schedules and events?', yes=yes)
    app.run(lambda db: db.delete_topic(name))
    if app.json:
        app.output.json({"topic": name, "deleted": True})
    else:
        app.output.text([f'topic "{name}" was deleted'])


def _show(app: App, info: TopicInfo) -> None:
    if app.json:
        app.output.json(_as_json(info))
        return
    rows: list[tuple[str, object]] = [
        ("topic", info.name),
        ("partitions", info.partitions),
        ("created", format_time(info.created_ms)),
        *sorted(info.settings.items()),
        *((f"leader of {n}", leader) for n, leader in enumerate(info.leaders) if leader),
    ]
    app.output.key_values(rows)


def _as_json(info: TopicInfo) -> dict[str, Any]:
    return {
        "topic": info.name,
        "partitions": info.partitions,
        "settings": info.settings,
        "leaders": info.leaders,
        "created_ms": info.created_ms,
    }
