"""`chronos erase`: erase a key's events, and show when their bytes have left the disks."""

import os
import sys
from typing import Any, Final

import anyio
import click

from chronosdb.client import Client, ErasureStatus
from chronosdb.client.cli.confirm import confirm, yes_option
from chronosdb.client.cli.context import App, pass_app
from chronosdb.client.cli.output import counted

_POLL_S: Final = 1.0


@click.command()
@click.argument("topic")
@click.option("--key", help="The key whose events and dead letters are erased.")
@click.option("--dry-run", is_flag=True, help="Count the key's events without erasing them.")
@click.option("--status", is_flag=True, help="Erase nothing; list the replicas that are not done.")
@click.option("--wait", is_flag=True, help="Wait until the bytes have left every replica's files.")
@yes_option
@pass_app
def erase(
    app: App, topic: str, *, key: str | None, dry_run: bool, status: bool, wait: bool, yes: bool
) -> None:
    """Erase all events of one key in TOPIC, for good.

    Pending events are cancelled. No reader gets the key's events or dead letters any more. Each
    replica removes their payloads and headers from its files after the node's erasure_delay.
    Ids and keys stay, and so do earlier backups and quarantined logs.
    """
    if status == (key is not None):
        raise click.UsageError("Pass either --key, to erase its events, or --status.")
    if dry_run and (status or wait):
        raise click.UsageError("--dry-run cannot be combined with --status or --wait.")
    report: dict[str, object] = {"topic": topic}
    if key is not None:
        raw = os.fsencode(key)
        if not dry_run:
            confirm(f'Erase all events of key {key!r} in topic "{topic}"? This is final.', yes=yes)
        erased = app.run(lambda db: db.erase(topic, key=raw, dry_run=dry_run))
        report |= _fields(erased) | {"dry_run": dry_run}
        if not app.json:
            events = f"{counted(erased.events, 'event')} ({erased.pending} pending)"
            letters = counted(erased.dead_letters, "dead letter")
            app.output.text([f"{'would erase' if dry_run else 'erased'} {events} and {letters}"])
    if status or wait:
        progress = app.run(lambda db: _status(db, topic, wait=wait))
        report |= _fields(progress) | {"replicas": list(map(_fields, progress.replicas))}
        if not app.json:
            app.output.text(_lines(progress))
    if app.json:
        app.output.json(report)


def _fields(result: Any) -> dict[str, object]:
    return {name: getattr(result, name) for name in result.__struct_fields__}


async def _status(db: Client, topic: str, *, wait: bool) -> ErasureStatus:
    shown = None
    while not (status := await db.erasure_status(topic)).done and wait:
        if sys.stderr.isatty() and status.waiting != shown:
            click.echo(f"waiting for {counted(shown := status.waiting, 'replica')}", err=True)
        await anyio.sleep(_POLL_S)
    return status


def _lines(status: ErasureStatus) -> list[str]:
    if status.done:
        return ["done: no replica's files hold erased bytes"]
    return [
        f"waiting for {counted(status.waiting, 'replica')}",
        *(
            f"  {one.topic}/{one.partition} on {one.node}{'' if one.is_open else ' (unavailable)'}"
            for one in status.replicas
        ),
    ]
