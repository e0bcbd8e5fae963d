"""`chronos backup` and `chronos cluster recover`."""

import os
from collections.abc import Iterable
from typing import Any, Final

import click

from chronosdb.client import Client
from chronosdb.client.backup_source import BackupSource
from chronosdb.client.cli.confirm import confirm, yes_option
from chronosdb.client.cli.context import App, Command, Group, pass_app
from chronosdb.client.cli.exits import Failure
from chronosdb.client.cli.output import counted
from chronosdb.client.cli.values import format_bytes, format_time
from chronosdb.node.backup.create import DEFAULT_KEEP, Created, create_backup
from chronosdb.node.backup.errors import BackupError, IncompleteBackup
from chronosdb.node.backup.manifest import Manifest
from chronosdb.node.backup.recover import Condition, RecoveryPlan, plan_recovery, recover
from chronosdb.node.backup.repository import Repository
from chronosdb.node.backup.restore import restore_backup
from chronosdb.node.backup.verify import verify_backups
from chronosdb.node.commands.offline import node_options, reported
from chronosdb.node.configuration.config import resolve_config
from chronosdb.node.configuration.setting_sources import read_settings_file
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import ClusterView, RaftError
from chronosdb.wal import OsDisk

_EXISTING: Final = click.Path(exists=True, file_okay=False, resolve_path=True)
_NUMBER: Final = click.IntRange(min=1)
#: Restore takes every flag of chronos-node, and lists these in its help.
_LISTED_SETTINGS: Final = ("data_dir", "node_id", "initial_cluster", "peer_listen", "workers")
_MAY_BE_MISSING: Final = {
    Condition.LEADER: "nothing, unless another node took over later",
    Condition.IN_SYNC: "writes after the last record",
    Condition.OUT_OF_SYNC: "writes after the last record (it was lagging)",
    Condition.INCOMPLETE: "any events and cursors",
    Condition.ABSENT: "EVERYTHING: the partition will be empty",
}


@click.group(cls=Group)
def backup() -> None:
    """Create, list, verify and restore backups."""


@backup.command()
@click.argument("directory", metavar="DIR", type=click.Path(file_okay=False, resolve_path=True))
@click.option(
    "--keep",
    type=_NUMBER,
    metavar="N",
    default=DEFAULT_KEEP,
    show_default=True,
    help="Keep the newest N whole backups in DIR and delete older ones.",
)
@click.option(
    "--quick",
    is_flag=True,
    help="Check only the size of files reused from earlier backups; skip their checksums.",
)
@pass_app
def create(app: App, directory: str, *, keep: int, quick: bool) -> None:
    """Back up the running node or cluster to the local directory DIR.

    Only records that DIR does not have yet are copied. After an interruption, run it again.
    """

    async def run(db: Client) -> Created:
        source = BackupSource(db)
        progress = app.output.progress
        with reported(directory):
            return await create_backup(
                Environment(), source, directory, keep=keep, quick=quick, progress=progress
            )

    done = app.run(run)
    _warn(app, done.warnings)
    if app.json:
        details = {"copied_bytes": done.copied_bytes, "pruned": done.pruned}
        app.output.json(_summary(done.manifest, done.view) | details | {"warnings": done.warnings})
        return
    line = (
        f"created backup {done.manifest.number} in {directory}: {_contents(done.view)},"
        f" {format_bytes(done.manifest.size)} ({format_bytes(done.copied_bytes)} copied)"
    )
    app.output.text([line, *(f"deleted backup {n} (--keep {keep})" for n in done.pruned)])


@backup.command("list")
@click.argument("directory", metavar="DIR", type=_EXISTING)
@pass_app
def list_backups(app: App, directory: str) -> None:
    """List the backups in DIR, oldest first."""
    repository = Repository(OsDisk(), directory)
    rows = []
    errors = []
    for number in repository.numbers():
        try:
            manifest = repository.manifest(number)
            view = repository.metadata(manifest)
        except (BackupError, RaftError) as error:
            errors.append(str(error))
            continue
        if app.json:
            app.output.json(_summary(manifest, view))
        created = format_time(manifest.created_ms)
        size = format_bytes(manifest.size)
        rows.append((number, created, manifest.cluster_id, size, _contents(view)))
    if not app.json:
        app.output.table(("BACKUP", "CREATED", "CLUSTER", "SIZE", "CONTENTS"), rows)
    if errors:
        raise Failure("; ".join(errors))


@backup.command()
@click.argument("directory", metavar="DIR", type=_EXISTING)
@click.option("--backup", "number", type=_NUMBER, metavar="N", help="Verify only this backup.")
@pass_app
def verify(app: App, directory: str, number: int | None) -> None:
    """Verify every byte of the backups in DIR.

    Lists corrupt files and missing partitions, and exits with code 1 if there are any.
    """
    with reported(directory):
        results = verify_backups(Repository(OsDisk(), directory), number, app.output.progress)
    for each, problems in results.items():
        if app.json:
            files = [{"path": one.path, "reason": one.reason} for one in problems]
            app.output.json({"backup": each, "ok": not problems, "damaged": files})
        else:
            is_intact = all(isinstance(one, IncompleteBackup) for one in problems)
            fault = "INCOMPLETE" if is_intact else "DAMAGED"
            verdict = f"backup {each}: {fault if problems else 'ok'}"
            app.output.text([verdict, *(f"  {one.path}: {one.reason}" for one in problems)])
    corrupt = [problems[0] for problems in results.values() if problems]
    if corrupt:
        extent = " in full" if any(isinstance(one, IncompleteBackup) for one in corrupt) else ""
        raise Failure(
            f"{corrupt[-1]}; {len(corrupt)} of {counted(len(results), 'backup')} cannot be"
            f" restored{extent}. Make a new one with `chronos backup create`"
        )


@backup.command(params=node_options(*_LISTED_SETTINGS))
@click.argument("directory", metavar="DIR", type=_EXISTING)
@click.option("--config", metavar="FILE", help="The TOML file that the node will start with.")
@click.option(
    "--backup",
    "number",
    type=_NUMBER,
    metavar="N",
    help="Number of the backup to restore.  [default: newest]",
)
@click.option(
    "--paused",
    is_flag=True,
    help="Pause all groups, webhooks and retention, so that you can look before anything is"
    " delivered or deleted.",
)
@pass_app
def restore(
    app: App, /, directory: str, number: int | None, *, paused: bool, **settings: Any
) -> None:
    """Restore a backup from DIR into a new or empty data directory.

    Pass the settings that the node will start with: all flags and variables of chronos-node work
    here. For a cluster, restore the same backup on each node of initial_cluster, then start them.
    """
    env = Environment()
    with reported(directory):
        config, _ = resolve_config(settings, os.environ, read_settings_file)
    with reported(config.data_dir):
        repository = Repository(env.disk, directory)
        done = restore_backup(env, repository, config, number, app.output.progress, paused=paused)
    _warn(app, done.warnings)
    if app.json:
        target = {
            "data_dir": config.data_dir,
            "node": done.identity.node_id,
            "new_cluster": done.identity.cluster_id,
            "written_bytes": done.written_bytes,
            "warnings": done.warnings,
        }
        app.output.json(_summary(done.manifest, done.view) | target)
        return
    line = (
        f"restored backup {done.manifest.number} of {format_time(done.manifest.created_ms)} into"
        f" {config.data_dir}: {_contents(done.view)}, {format_bytes(done.written_bytes)}"
    )
    app.output.text([line])
    if others := sorted(done.view.nodes.keys() - {done.identity.node_id}):
        app.output.note(f"the same backup must also be restored on {', '.join(others)}")
    app.output.note("start chronos-node with the same settings; its first start rebuilds the views")
    if paused:
        app.output.note("groups and retention then wait for `chronos backup resume`")


@backup.command()
@pass_app
def resume(app: App) -> None:
    """Resume a node or cluster that was restored with --paused.

    Its groups and webhooks get events again, and retention deletes the events that are too old.
    Groups that were paused for another reason stay paused.
    """
    groups = app.run(lambda db: db.cluster.resume_restore())
    if app.json:
        app.output.json({"groups": groups})
    else:
        app.output.text([f"resumed {counted(groups, 'group')}; retention is on"])


@click.command("recover", cls=Command)
@click.option(
    "--data-dir",
    type=_EXISTING,
    required=True,
    help="Data directory of the surviving machine, which must be stopped.",
)
@click.option(
    "--dry-run", is_flag=True, help="Change nothing; only report which data the recovery may lose."
)
@yes_option
@pass_app
def recover_cluster(app: App, data_dir: str, *, dry_run: bool, yes: bool) -> None:
    """Turn a surviving machine into a cluster of one.

    Use this only when a majority of the nodes is permanently lost. Data that only they held is
    lost, and they can never rejoin. The command reports what may be missing before it asks for
    confirmation.
    """
    env = Environment()
    with reported(data_dir), plan_recovery(env, data_dir) as plan:
        node = plan.name
        if app.json:
            app.output.json(_plan_json(plan))
        else:
            _print_plan(app, plan)
        if dry_run:
            return
        confirm(f"Make {node} a cluster of one? This cannot be undone.", yes=yes)
        recover(env, plan)
    app.output.note(
        f"{node} is now a cluster of one, with one replica of everything. Start it with its usual"
        " settings, then add nodes under new names with `chronos cluster add`"
    )


def _print_plan(app: App, plan: RecoveryPlan) -> None:
    app.output.key_values(
        [
            ("cluster", plan.cluster_id),
            ("survivor", plan.name),
            ("to be removed", ", ".join(plan.removed) or "none"),
            ("metadata", f"version {plan.view.version}: {_contents(plan.view)}"),
        ]
    )
    rows = [
        (
            f"{one.id.topic}/{one.id.partition}",
            one.condition.replace("_", " "),
            one.next_offset,
            "-" if one.last_record_ms is None else format_time(one.last_record_ms),
            _MAY_BE_MISSING[one.condition],
        )
        for one in plan.partitions
    ]
    app.output.table(("PARTITION", "REPLICA", "NEXT OFFSET", "LAST RECORD", "MAY BE MISSING"), rows)
    app.output.text(
        [
            "Changes to topics, groups and schedules that this node never received may be missing too.",
            "A lost ack repeats a delivery; a lost cancellation lets the event fire.",
        ]
    )


def _plan_json(plan: RecoveryPlan) -> dict[str, Any]:
    return {
        "cluster": plan.cluster_id,
        "node": plan.name,
        "removed": plan.removed,
        "metadata_version": plan.view.version,
        "partitions": [
            {
                "topic": one.id.topic,
                "partition": one.id.partition,
                "replica": one.condition,
                "next_offset": one.next_offset,
                "last_record_ms": one.last_record_ms,
                "may_be_missing": _MAY_BE_MISSING[one.condition],
            }
            for one in plan.partitions
        ],
    }


def _summary(manifest: Manifest, view: ClusterView) -> dict[str, Any]:
    return {
        "backup": manifest.number,
        "created_ms": manifest.created_ms,
        "cluster": manifest.cluster_id,
        "topics": len(view.topics),
        "groups": len(view.groups),
        "schedules": len(view.schedules),
        "bytes": manifest.size,
    }


def _contents(view: ClusterView) -> str:
    counts = {"topic": len(view.topics), "group": len(view.groups), "schedule": len(view.schedules)}
    return ", ".join(counted(count, noun) for noun, count in counts.items())


def _warn(app: App, warnings: Iterable[str]) -> None:
    for warning in warnings:
        app.output.note(f"warning: {warning}")
