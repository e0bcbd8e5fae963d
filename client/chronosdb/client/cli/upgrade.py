"""`chronos cluster upgrade`: follow a rolling upgrade and finalize it."""

import click

from chronosdb.client.cli.confirm import confirm, yes_option
from chronosdb.client.cli.context import App, Group, pass_app
from chronosdb.client.cli.values import struct_json
from chronosdb.wire.messages import UpgradeStatus
from chronosdb.wire.units import format_duration


@click.group(cls=Group)
def upgrade() -> None:
    """Follow a rolling upgrade, and finalize it.

    Restart one node at a time with the new version. Until the upgrade is finalized, new formats
    stay off and any node can be rolled back.
    """


@upgrade.command()
@pass_app
def status(app: App) -> None:
    """Show the cluster's and each node's feature level (data format)."""
    _show(app, app.run(lambda db: db.cluster.upgrade_status()))


@upgrade.command()
@yes_option
@pass_app
def finalize(app: App, yes: bool) -> None:
    """Enable the new version's formats. Afterwards no node can be rolled back."""
    confirm("Finalize the upgrade, after which no node can be rolled back?", yes=yes)
    _show(app, app.run(lambda db: db.cluster.finalize_upgrade()))


def _show(app: App, state: UpgradeStatus) -> None:
    if app.json:
        app.output.json({**struct_json(state), "nodes": list(map(struct_json, state.nodes))})
        return
    rows = [
        (n.name, "unknown" if n.level is None else n.level, "yes" if n.connected else "no")
        for n in state.nodes
    ]
    app.output.table(("node", "supports level", "connected"), rows)
    app.output.text([f"feature level {state.feature_level}: {_summary(state)}", *state.blockers])


def _summary(state: UpgradeStatus) -> str:
    if state.feature_level >= state.newest_level:
        return "finalized"
    if state.blockers:
        return "not ready to finalize"
    ready = "ready for `chronos cluster upgrade finalize`"
    if not state.finalize_after_ms:
        return ready
    return f"{ready}; automatic {format_duration(state.finalize_after_ms)} after the last restart"
