"""`chronos group`: create, inspect, control, reset and delete consumer groups."""

from typing import Any

import click

from chronosdb.client import GroupControls, GroupInfo, GroupMove, GroupSummary
from chronosdb.client.cli import group_events
from chronosdb.client.cli.confirm import confirm, yes_option
from chronosdb.client.cli.context import App, Group, pass_app
from chronosdb.client.cli.output import counted
from chronosdb.client.cli.time_options import (
    cli_start,
    tz_option,
)
from chronosdb.client.cli.values import (
    format_age,
    format_time,
    parse_header,
    parsed_by,
    struct_json,
)
from chronosdb.common.arguments import MODES, check_group_settings
from chronosdb.wire.choices import Mode


@click.group(cls=Group)
def group() -> None:
    """Create, inspect, control, reset and delete consumer groups."""


@group.command()
@click.argument("topic")
@click.argument("name", metavar="GROUP")
@click.option(
    "--mode",
    type=click.Choice((*MODES, "kafka")),
    help="How members share events; see `chronos consume --help`."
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
@tz_option
@pass_app
def create(app: App, topic: str, name: str, mode: Mode | None, start: str | int) -> None:
    """Create a group in advance, so that retention keeps its events.

    This also succeeds if the group already exists with the same mode.
    """
    controls = app.run(lambda db: db.create_group(topic, name, mode=mode, start=start))
    _show_controls(app, topic, name, controls)


@group.command()
@click.argument("topic")
@click.argument("name", metavar="GROUP")
@click.option("--reason", default="", help="The reason, shown while the group is paused.")
@pass_app
def pause(app: App, topic: str, name: str, reason: str) -> None:
    """Stop deliveries to a group until it is resumed.

    Running handlers finish, and no attempts are used. Publishing continues.
    """
    _show_controls(app, topic, name, app.run(lambda db: db.pause_group(topic, name, reason=reason)))


@group.command()
@click.argument("topic")
@click.argument("name", metavar="GROUP")
@pass_app
def resume(app: App, topic: str, name: str) -> None:
    """Continue deliveries to a paused group."""
    _show_controls(app, topic, name, app.run(lambda db: db.resume_group(topic, name)))


@group.command()
@click.argument("topic")
@click.argument("name", metavar="GROUP")
@click.option("--rate", type=float, help="Most deliveries per second, to all members together.")
@click.option("--concurrency", type=int, help="Most unacked events, in all members together.")
@click.option("--key-rate", type=float, help="Most starts per second of each key (fair groups).")
@click.option("--key-concurrency", type=int, help="Most unacked events of each key (fair groups).")
@click.option(
    "--set",
    "settings",
    metavar="NAME=VALUE",
    multiple=True,
    callback=parsed_by(parse_header),
    help="Replace a retry setting of the topic: max_attempts=3, ack_timeout_ms=5m, backoff_ms,"
    " backoff_max_ms; or the node's reconnect_grace_ms. With history=true, stories keep each"
    " attempt. Repeatable.",
)
@click.option(
    "--reset",
    metavar="NAME",
    multiple=True,
    help="Remove a limit or setting, such as rate, or the handler_rate that a worker stored.",
)
@pass_app
def update(
    app: App,
    /,
    topic: str,
    name: str,
    settings: tuple[tuple[str, str], ...],
    reset: tuple[str, ...],
    **limits: float | None,
) -> None:
    """Change a group's limits and retry settings while it is in use."""
    given = {**dict(settings), **{word: one for word, one in limits.items() if one is not None}}
    if not given and not reset:
        raise click.UsageError("Nothing to change: give --rate, --concurrency, --set or --reset.")
    changes, names = check_group_settings(given, reset)
    controls = app.run(lambda db: db.update_group(topic, name, reset=names, **changes))
    _show_controls(app, topic, name, controls)


@group.command()
@click.argument("topic")
@click.argument("name", metavar="GROUP")
@click.argument("member")
@pass_app
def evict(app: App, topic: str, name: str, member: str) -> None:
    """Disconnect a frozen or lost member, so that others get its events.

    MEMBER is a name from `chronos group show` or `chronos cluster status`. Its running jobs start
    again elsewhere, unless the process is alive and reconnects at once.
    """
    app.run(lambda db: db.evict_member(topic, name, member))
    if app.json:
        app.output.json({"topic": topic, "group": name, "member": member, "evicted": True})
    else:
        app.output.text([f'member "{member}" was evicted from group "{name}" of topic "{topic}"'])


group.add_command(group_events.events)
group.add_command(group_events.retry)


@group.command("list")
@click.argument("topic")
@pass_app
def list_groups(app: App, topic: str) -> None:
    """List the consumer groups of TOPIC."""
    groups = app.run(lambda db: db.groups(topic))
    if app.json:
        for summary in groups:
            app.output.json(_summary(topic, summary))
        return
    rows = [
        (
            g.name,
            g.mode,
            g.members,
            g.lag,
            format_time(g.created_ms),
            *("-" if count is None else count for count in (g.leased, g.retrying)),
        )
        for g in groups
    ]
    app.output.table(("group", "mode", "members", "lag", "created", "leased", "retrying"), rows)
    if paused := [g.name for g in groups if g.controls.paused]:
        app.output.note(f"paused: {', '.join(paused)}")
    if groups and groups[0].unknown:
        app.output.note(
            f"totals exclude {counted(groups[0].unknown, 'partition')} that did not respond"
        )


@group.command()
@click.argument("topic")
@click.argument("name", metavar="GROUP")
@pass_app
def show(app: App, topic: str, name: str) -> None:
    """Show a group's members and its progress in each partition."""
    info = app.run(lambda db: db.group(topic, name))
    if app.json:
        app.output.json(_as_json(info))
        return
    details = [
        ("group", f"{info.name} of topic {info.topic}"),
        ("mode", info.mode),
        ("created", format_time(info.created_ms)),
        ("generation", info.generation),
        *_control_rows(info.controls),
        ("lag", f"{counted(info.lag, 'event')}, the oldest due {format_age(info.lag_ms)} ago")
        if info.lag
        else ("lag", "none"),
    ]
    if info.unknown:
        details.append(("unknown", f"partitions {', '.join(map(str, info.unknown))}: no response"))
    if full := [str(row.partition) for row in info.partitions if row.look_ahead_full]:
        details.append(("look-ahead", f"full in partitions {', '.join(full)}: later events wait"))
    if limited := sum(row.limited_keys for row in info.partitions):
        details.append(
            ("limited", f"events of {counted(limited, 'key')} wait for their key's limit")
        )
    app.output.key_values(details)
    app.output.text([""])
    app.output.table(
        ("partition", "position", "end", "lag", "behind", "leased", "retrying"),
        [
            (p.partition, p.position, p.end, p.lag, format_age(p.lag_ms), p.leased, p.retrying)
            for p in info.partitions
        ],
    )
    app.output.text([""])
    columns = ("member", "client", "partitions", "leased", "credits", "host", "pid", "name")
    rows = [
        (
            m.id,
            m.client,
            ",".join(map(str, m.partitions)),
            m.leased,
            m.credits,
            m.host,
            m.pid or "",
            m.member,
        )
        for m in info.members
    ]
    shown = None if any(member.host for member in info.members) else -3
    app.output.table(columns[:shown], [row[:shown] for row in rows])


@group.command()
@click.argument("topic")
@click.argument("name", metavar="GROUP")
@click.option(
    "--to",
    required=True,
    callback=parsed_by(cli_start),
    metavar="earliest|latest|TIME",
    help="Where the group resumes. A time selects the first event fired at or after it.",
)
@tz_option
@click.option("--dry-run", is_flag=True, help="Show the new positions without changing anything.")
@click.option("--force", is_flag=True, help="Reset even if the group has connected members.")
@pass_app
def reset(app: App, topic: str, name: str, *, to: str | int, dry_run: bool, force: bool) -> None:
    """Move a consumer group to another position in TOPIC.

    All events from that position on are delivered, including those already acked. Attempt counts
    start over.
    """
    moves = app.run(lambda db: db.reset_group(topic, name, to=to, dry_run=dry_run, force=force))
    if app.json:
        for move in moves:
            app.output.json(_move(topic, name, move, dry_run=dry_run))
        return
    rows = [(m.partition, m.old_position, m.new_position, m.lag) for m in moves]
    app.output.table(("partition", "old position", "new position", "lag"), rows)
    if dry_run:
        app.output.note("nothing was changed (--dry-run)")


@group.command()
@click.argument("topic")
@click.argument("name", metavar="GROUP")
@yes_option
@pass_app
def delete(app: App, topic: str, name: str, yes: bool) -> None:
    """Delete a consumer group and its progress.

    A group created later with the same name starts from scratch.
    """
    confirm(f'Delete group "{name}" of topic "{topic}" and all its progress?', yes=yes)
    app.run(lambda db: db.delete_group(topic, name))
    if app.json:
        app.output.json({"topic": topic, "group": name, "deleted": True})
    else:
        app.output.text([f'group "{name}" of topic "{topic}" was deleted'])


def _show_controls(app: App, topic: str, name: str, controls: GroupControls) -> None:
    if app.json:
        app.output.json({"topic": topic, "group": name, "controls": struct_json(controls)})
    else:
        app.output.key_values([("group", f"{name} of topic {topic}"), *_control_rows(controls)])


def _control_rows(controls: GroupControls) -> list[tuple[str, object]]:
    state = "active"
    if controls.paused_ms is not None:
        reason = f": {controls.pause_reason}" if controls.pause_reason else ""
        state = f"paused since {format_time(controls.paused_ms)}{reason}"
    settings = [
        (name, f"{value:.9g}/s" if isinstance(value, float) else value)
        for name, value in struct_json(controls).items()
        if value is not None and value is not False and not name.startswith("pause")
    ]
    return [("state", state), *settings]


def _summary(topic: str, summary: GroupSummary) -> dict[str, Any]:
    return {
        "topic": topic,
        "group": summary.name,
        "mode": summary.mode,
        "members": summary.members,
        "lag": summary.lag,
        "leased": summary.leased,
        "retrying": summary.retrying,
        "unknown": summary.unknown,
        "created_ms": summary.created_ms,
        "controls": struct_json(summary.controls),
    }


def _as_json(info: GroupInfo) -> dict[str, Any]:
    return {
        "topic": info.topic,
        "group": info.name,
        "mode": info.mode,
        "generation": info.generation,
        "lag": info.lag,
        "lag_ms": info.lag_ms,
        "unknown": info.unknown,
        "created_ms": info.created_ms,
        "controls": struct_json(info.controls),
        "partitions": list(map(struct_json, info.partitions)),
        "members": list(map(struct_json, info.members)),
    }


def _move(topic: str, name: str, move: GroupMove, *, dry_run: bool) -> dict[str, Any]:
    return {"topic": topic, "group": name, "dry_run": dry_run, **struct_json(move)}
