"""Administration of users, roles and grants."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.runtime.seams import Seams
from chronosdb.common.arguments import check_count, check_name, check_text, span_ms
from chronosdb.common.tokens import hash_token, new_token
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import Duration
from chronosdb.wire.limits import (
    MAX_ACCOUNT_BYTES,
    MAX_ACCOUNT_NAME_CHARS,
    MAX_ADDRESS_CHARS,
    MAX_REASON_CHARS,
)
from chronosdb.wire.messages import Access, RoleInfo, UserInfo

_LIFETIME_MAX_MS: Final = 36_600 * 86_400_000
_LIMIT_MAX: Final = 1_000_000_000


@dataclass(frozen=True, slots=True)
class IssuedToken:
    """A user and its new token. Store the token now: nodes keep only its hash."""

    user: UserInfo
    #: None for a user that authenticates with a client certificate.
    token: str | None = field(repr=False)


class AuthAdmin:
    """Users, roles and grants, available as `Client.auth`. See docs/security.md.

    A grant is a string such as "publish:orders", "read:shop.*" or "role:billing". Methods raise
    AuthError unless the caller has the role `admin`, and NotFound for an unknown user or role.
    """

    def __init__(self, cluster: Cluster, seams: Seams) -> None:
        self._cluster = cluster
        self._seams = seams

    async def create_user(
        self,
        name: str,
        grants: Iterable[str] = (),
        *,
        expires_after: Duration | None = None,
        certificate: str = "",
        max_connections: int = 0,
        publish_rate: int = 0,
    ) -> IssuedToken:
        """Create a user, and return it with its token.

        Args:
            name: The user's name: letters, digits, ".", "_" and "-".
            grants: The user's grants and roles.
            expires_after: The lifetime of the token; None: unlimited.
            certificate: A client certificate name to accept. No token is then issued.
            max_connections: The limit on connections to each node; 0: none.
            publish_rate: The limit on events per second sent to each node; 0: none.

        Raises:
            Conflict: the user exists.
        """
        _check_user(name, certificate, max_connections, publish_rate)
        token = None if certificate else new_token(self._seams.random_bytes)
        hashed = None if token is None else hash_token(token)
        listed = _grants(grants)
        lifetime_ms = _lifetime_ms(expires_after)
        settings = (certificate or "", max_connections or 0, publish_rate or 0)
        reply = await self._cluster.call(
            m.CreateUser(0, name, listed, hashed, lifetime_ms, *settings)
        )
        return IssuedToken(reply.user, token)

    async def update_user(
        self,
        name: str,
        *,
        certificate: str | None = None,
        max_connections: int | None = None,
        publish_rate: int | None = None,
    ) -> UserInfo:
        """Change the settings of a user that are not None; see `create_user`."""
        settings = (certificate, max_connections, publish_rate)
        _check_user(name, *settings)
        return (await self._cluster.call(m.UpdateUser(0, name, [], *settings))).user

    async def rotate_token(
        self, name: str, *, grace: Duration = 0, expires_after: Duration | None = None
    ) -> IssuedToken:
        """Issue a new token for a user. Its older tokens stop working after `grace`."""
        _check_account("user", name)
        token = new_token(self._seams.random_bytes)
        times_ms = _lifetime_ms(expires_after), span_ms("grace", grace, _LIFETIME_MAX_MS)
        reply = await self._cluster.call(m.RotateToken(0, name, hash_token(token), *times_ms))
        return IssuedToken(reply.user, token)

    async def delete_user(self, name: str) -> None:
        """Delete a user, close its connections and pause its schedules."""
        _check_account("user", name)
        await self._cluster.delete(m.DeleteUser(0, name))

    async def users(self) -> list[UserInfo]:
        """Return all users except the built-in `admin`, sorted by name."""
        found: list[UserInfo] = []
        after = ""
        while page := (await self._cluster.call(m.ListUsers(0, after))).users:
            found += page
            after = page[-1].name
        return found

    async def grant(self, user: str, *grants: str) -> UserInfo:
        """Add grants or roles to a user. They also apply to its open connections."""
        _check_account("user", user)
        listed = _grants(grants)
        reply = await self._cluster.call(m.UpdateUser(0, user, listed, None, None, None))
        return reply.user

    async def revoke(self, user: str, *grants: str) -> None:
        """Remove grants or roles, and end the subscriptions and replays that depend on them.

        Raises:
            NotFound: the user lacks one of these exact grants. Nothing was changed.
        """
        _check_account("user", user)
        listed = _grants(grants)
        await self._cluster.delete(m.RevokeGrants(0, user, listed))

    async def put_role(self, name: str, grants: Iterable[str]) -> None:
        """Create a role, or replace its grants."""
        _check_account("role", name)
        listed = _grants(grants)
        await self._cluster.call(m.PutRole(0, name, listed))

    async def delete_role(self, name: str) -> None:
        """Delete a role. Raise Conflict if a user has it."""
        _check_account("role", name)
        await self._cluster.delete(m.DeleteRole(0, name))

    async def roles(self) -> list[RoleInfo]:
        """Return all roles except the built-in `admin`, sorted by name."""
        found: list[RoleInfo] = []
        after = ""
        while page := (await self._cluster.call(m.ListRoles(0, after))).roles:
            found += page
            after = page[-1].name
        return found

    async def can(self, user: str | None, grant: str) -> Access:
        """Check whether a user has the access that `grant` describes.

        Any user may check its own access, by name or with None.
        """
        if user is not None:
            _check_account("user", user)
        check_text("grant", grant, MAX_REASON_CHARS)
        return (await self._cluster.call(m.CheckAccess(0, user, grant))).access

    async def whoami(self) -> str | None:
        """Return the caller's user name, or None if the node does not require authentication."""
        access = await self.can(None, "operate")
        return access.user if access.enforced else None


def _check_account(what: str, name: str) -> None:
    check_text(what, check_name(what, name), MAX_ACCOUNT_NAME_CHARS)


def _check_user(
    name: str, certificate: str | None, max_connections: int | None, publish_rate: int | None
) -> None:
    _check_account("user", name)
    if certificate is not None:
        check_text("certificate", certificate, MAX_ADDRESS_CHARS)
    for what, limit in (("max_connections", max_connections), ("publish_rate", publish_rate)):
        if limit is not None:
            check_count(what, limit, 0, _LIMIT_MAX)


def _grants(grants: Iterable[str]) -> list[str]:
    given = [grants] if isinstance(grants, str) else grants
    listed = [check_text("grant", grant, MAX_REASON_CHARS) for grant in given]
    if len(m.encode(listed)) > MAX_ACCOUNT_BYTES:
        raise InvalidArgument(
            f"the grants exceed {MAX_ACCOUNT_BYTES} bytes; use prefixes, or several roles"
        )
    return listed


def _lifetime_ms(expires_after: Duration | None) -> int | None:
    if expires_after is None:
        return None
    return span_ms("expires_after", expires_after, _LIFETIME_MAX_MS)
