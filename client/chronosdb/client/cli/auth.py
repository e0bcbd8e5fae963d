"""`chronos auth`: manage users, roles and grants."""

from typing import Any

import click

from chronosdb.client import Client
from chronosdb.client.administration.auth import IssuedToken
from chronosdb.client.cli.confirm import confirm, yes_option
from chronosdb.client.cli.context import App, Group, pass_app
from chronosdb.client.cli.exits import Exit
from chronosdb.client.cli.values import struct_json
from chronosdb.wire.messages import UserInfo
from chronosdb.wire.times import format_time

_grants_argument = click.argument("grants", metavar="GRANT...", nargs=-1, required=True)
_expiry_option = click.option(
    "--expires-after", metavar="DURATION", help="Lifetime of the token, such as 90d."
)
_certificate_option = click.option(
    "--certificate", metavar="NAME", help="Accept client certificates issued for this name."
)
_connections_option = click.option(
    "--max-connections", type=int, metavar="N", help="Connections per node. 0: no limit."
)
_rate_option = click.option(
    "--publish-rate", type=int, metavar="N", help="Events per second per node. 0: no limit."
)


@click.group(cls=Group)
def auth() -> None:
    """Manage users, roles and grants.

    A grant is VERB:TOPIC, VERB:PREFIX*, consume:TOPIC/GROUP, operate, or role:NAME. The verbs are
    publish, consume, read, change, administer and describe.

    Set CHRONOS_TOKEN to the token in the node's --admin-token-file, or to that of a user with
    role:admin.
    """


@auth.group(cls=Group)
def user() -> None:
    """Create, list, change and delete users."""


@user.command("create")
@click.argument("name")
@click.option(
    "--grant", "grants", multiple=True, metavar="GRANT", help="Such as publish:orders. Repeatable."
)
@click.option("--role", "roles", multiple=True, metavar="ROLE", help="A role. Repeatable.")
@_expiry_option
@_certificate_option
@_connections_option
@_rate_option
@pass_app
def create_user(
    app: App, /, name: str, grants: tuple[str, ...], roles: tuple[str, ...], **settings: Any
) -> None:
    """Create a user and print its token, once. With --certificate, no token is issued."""

    async def create(db: Client) -> IssuedToken:
        if await db.auth.whoami() is None:
            app.output.note("warning: grants apply only on nodes started with --admin-token-file")
        return await db.auth.create_user(name, [*grants, *(f"role:{r}" for r in roles)], **settings)

    _show_token(app, app.run(create))


@user.command("list")
@pass_app
def list_users(app: App) -> None:
    """List users with their grants, token expiry and limits."""
    users = app.run(lambda db: db.auth.users())
    if app.json:
        for one in users:
            app.output.json(_user_json(one))
        return
    columns = ("user", "grants", "token expiry", "certificate", "max connections", "publish rate")
    app.output.table(columns, list(map(_user_row, users)))


@user.command("update")
@click.argument("name")
@_certificate_option
@_connections_option
@_rate_option
@pass_app
def update_user(app: App, /, name: str, **settings: Any) -> None:
    """Change a user's limits or certificate name."""
    if all(value is None for value in settings.values()):
        raise click.UsageError("Give at least one setting to change.")
    updated = app.run(lambda db: db.auth.update_user(name, **settings))
    _report(app, _user_json(updated), f"updated user {name}")


@user.command()
@click.argument("name")
@click.option(
    "--grace",
    default="0s",
    show_default=True,
    metavar="DURATION",
    help="How long the older tokens keep working.",
)
@_expiry_option
@pass_app
def rotate(app: App, /, name: str, **times: str) -> None:
    """Replace a user's token and print the new one, once."""
    _show_token(app, app.run(lambda db: db.auth.rotate_token(name, **times)))


@user.command("delete")
@click.argument("name")
@yes_option
@pass_app
def delete_user(app: App, name: str, yes: bool) -> None:
    """Delete a user, close its connections and pause its schedules."""
    confirm(f"Delete user {name!r}?", yes=yes)
    app.run(lambda db: db.auth.delete_user(name))
    _report(app, {"name": name, "deleted": True}, f"deleted user {name}")


@auth.group(cls=Group)
def role() -> None:
    """Manage roles: named sets of grants."""


@role.command("put")
@click.argument("name")
@_grants_argument
@pass_app
def put_role(app: App, name: str, grants: tuple[str, ...]) -> None:
    """Create a role, or replace its grants."""
    app.run(lambda db: db.auth.put_role(name, grants))
    _report(app, {"name": name, "grants": grants}, f"role {name} has {' '.join(grants)}")


@role.command("list")
@pass_app
def list_roles(app: App) -> None:
    """List roles with their grants."""
    roles = app.run(lambda db: db.auth.roles())
    if app.json:
        for one in roles:
            app.output.json(struct_json(one))
    else:
        app.output.table(("role", "grants"), [(r.name, " ".join(r.grants)) for r in roles])


@role.command("delete")
@click.argument("name")
@pass_app
def delete_role(app: App, name: str) -> None:
    """Delete a role that no user has."""
    app.run(lambda db: db.auth.delete_role(name))
    _report(app, {"name": name, "deleted": True}, f"deleted role {name}")


@auth.command()
@click.argument("name", metavar="USER")
@_grants_argument
@pass_app
def grant(app: App, name: str, grants: tuple[str, ...]) -> None:
    """Give a user grants (publish:orders) or roles (role:billing)."""
    updated = app.run(lambda db: db.auth.grant(name, *grants))
    _report(app, _user_json(updated), f"user {name} has {' '.join(updated.grants)}")


@auth.command()
@click.argument("name", metavar="USER")
@_grants_argument
@pass_app
def revoke(app: App, name: str, grants: tuple[str, ...]) -> None:
    """Take grants or roles from a user. This also applies to open connections."""

    async def remove(db: Client) -> None:
        await db.auth.revoke(name, *grants)
        for one in grants:
            if access := await db.auth.can(name, one):
                app.output.note(f"warning: {name} still has {one} through {access.through}")

    app.run(remove)
    _report(app, {"name": name, "revoked": grants}, f"revoked {' '.join(grants)} from {name}")


@auth.command()
@click.argument("name", metavar="USER")
@click.argument("verb")
@click.argument("topic", required=False)
@pass_app
def can(app: App, name: str, verb: str, topic: str | None) -> None:
    """Check a user's access, and exit with 1 if it is denied. VERB:TOPIC also works."""
    wanted = verb if topic is None else f"{verb}:{topic}"
    access = app.run(lambda db: db.auth.can(name, wanted))
    _report(app, struct_json(access), f"yes, through {access.through}" if access else "no")
    if not access:
        raise click.exceptions.Exit(Exit.ERROR)


@auth.command()
@pass_app
def whoami(app: App) -> None:
    """Print the user that your credentials belong to."""
    name = app.run(lambda db: db.auth.whoami())
    _report(app, {"name": name}, name or "anonymous: the node does not require authentication")


def _report(app: App, fields: dict[str, Any], text: str) -> None:
    if app.json:
        app.output.json(fields)
    else:
        app.output.text([text])


def _show_token(app: App, issued: IssuedToken) -> None:
    name = issued.user.name
    token = issued.token
    if token and not app.json:
        app.output.note(f"The token of {name} follows. Store it now; it cannot be shown again.")
    _report(app, {**_user_json(issued.user), "token": token}, token or f"created user {name}")


def _user_json(one: UserInfo) -> dict[str, Any]:
    tokens = [{"created_ms": t.created_ms, "expires_ms": t.expires_ms} for t in one.tokens]
    return {**struct_json(one), "tokens": tokens}


def _user_row(one: UserInfo) -> list[object]:
    expiry = " ".join(format_time(t.expires_ms) if t.expires_ms else "never" for t in one.tokens)
    cells = (" ".join(one.grants), expiry, one.certificate, one.max_connections, one.publish_rate)
    return [one.name, *(cell or "-" for cell in cells)]
