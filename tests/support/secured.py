"""In-process nodes that require authentication, and the access matrix for any front end."""

from contextlib import asynccontextmanager

import trio

from chronosdb.node.api.access import Action
from tests.support.in_cluster import unstarted_cluster
from tests.support.in_process import broker

ADMIN_TOKEN = "the-token-of-the-administrator"
_VERBS = [action.value for action in Action if action is not Action.OPERATE]
#: The columns of the matrix: each verb alone, all verbs but one, and all verbs on other names.
GRANT_SETS = [
    [],
    ["role:admin"],
    *([f"{verb}:*"] for verb in Action),
    *([f"{verb}:*" for verb in Action if verb is not lacking] for lacking in Action),
    [f"{verb}:{name}" for verb in _VERBS for name in ("i", "elsewhere*")],
]


def require_login(machine):
    """Make a machine's node require authentication from its next start."""
    machine.disk.mkdir("/etc")
    machine.disk.write_file_atomic("/etc/admin.token", f"{ADMIN_TOKEN}\n".encode())
    machine.settings["admin_token_file"] = "/etc/admin.token"


@asynccontextmanager
async def secured_broker(clock, **settings):
    """Run a standalone node with a topic "t"; yield it with the administrator's client."""
    async with broker(clock, start=False, **settings) as node:
        require_login(node)
        await node.start()
        async with node.library(token=ADMIN_TOKEN) as admin:
            await admin.create_topic("t")
            yield node, admin


@asynccontextmanager
async def secured_cluster(_clock):
    """Run three nodes with a topic "t"; yield them with the administrator's client."""
    async with unstarted_cluster() as nodes:
        for node in nodes.nodes.values():
            require_login(node)
        await nodes.start()
        await trio.sleep(2)
        async with nodes.library(token=ADMIN_TOKEN) as admin:
            await admin.create_topic("t", 3)
            yield nodes, admin


async def token_of(admin, name, *grants, **settings):
    """Create a user and return its token."""
    return (await admin.auth.create_user(name, grants, **settings)).token


async def check_matrix(admin, rows, is_allowed):
    """Try every request with every set of grants, and compare with what the request needs.

    `rows` holds pairs such as `(request, "administer topic t, publish topic t")`.
    `await is_allowed(request, token)` sends one request through the front end under test.
    """
    wrong = []
    for number, grants in enumerate(GRANT_SETS):
        token = await token_of(admin, f"matrix-{number}", *grants)
        for request, needs in rows:
            expected = all(_gives(grants, *need.split()[:2]) for need in needs.split(", "))
            if await is_allowed(request, token) != expected:
                wrong.append(f"{request} with {grants}: allowed should be {expected}")
    assert not wrong, "\n".join(wrong)


def _gives(grants, verb, kind):
    """Restate the rules of docs/security.md independently of the node's code."""
    held = {grant.removesuffix(":*") for grant in grants if grant.endswith(":*")}
    if "role:admin" in grants or kind == "session" or (verb, kind) == ("describe", "cluster"):
        return True
    if kind == "any_topic":
        return any(grant.startswith(f"{verb}:") for grant in grants)
    if kind == "accounts":
        return False
    if (verb, kind) == ("read", "schedule"):
        return bool(held & {"read", "administer"})
    return bool(held if verb == "describe" else held & set(verb.split("|")))
