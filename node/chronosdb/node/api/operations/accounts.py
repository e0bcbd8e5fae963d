"""Operations that manage users, roles and grants."""

from typing import Final

from chronosdb.node.api.access import ACCOUNTS, ANONYMOUS, SESSION, Action, Resource
from chronosdb.node.api.auth.accounts import page
from chronosdb.node.api.auth.grants import ROLE_PREFIX, Grant, canonical
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument

#: Without a grace period, the caller's connection would close before the response is sent.
_OWN_GRACE_MIN_MS: Final = 60_000


def _accounts(*_args: object, **_kwargs: object) -> Resource:
    return ACCOUNTS


def _checked_user(session: BaseSession, name: str | None, **_kwargs: object) -> Resource:
    return SESSION if name in {None, session.principal.name} else ACCOUNTS


class AccountOperations(BaseSession):
    """The `Session` methods that manage users, roles and grants."""

    @operation(Action.ADMINISTER, _accounts, m.CreateUser)
    async def create_user(
        self,
        name: str,
        grants: list[str],
        *,
        token_hash: bytes | None,
        expires_after_ms: int | None = None,
        certificate: str = "",
        max_connections: int = 0,
        publish_rate: int = 0,
    ) -> m.UserInfo:
        """Create a user. The caller generates the token with `chronosdb.common.tokens`."""
        if token_hash is None and expires_after_ms is not None:
            raise InvalidArgument("expires_after applies to a token, not to a client certificate")
        accounts = self._backend.accounts
        tokens = [] if token_hash is None else [accounts.token(token_hash, expires_after_ms)]
        return await accounts.create_user(
            m.UserInfo(name, canonical(grants), tokens, certificate, max_connections, publish_rate)
        )

    @operation(Action.ADMINISTER, _accounts, m.UpdateUser)
    async def update_user(
        self,
        name: str,
        grants: list[str],
        *,
        certificate: str | None = None,
        max_connections: int | None = None,
        publish_rate: int | None = None,
    ) -> m.UserInfo:
        """Add grants to a user, and change the settings that are not None."""
        return await self._backend.accounts.update_user(
            name,
            grants,
            certificate=certificate,
            max_connections=max_connections,
            publish_rate=publish_rate,
        )

    @operation(Action.ADMINISTER, _accounts, m.RevokeGrants)
    async def revoke_grants(self, name: str, grants: list[str]) -> None:
        """Remove grants from a user."""
        await self._backend.accounts.revoke(name, grants)

    @operation(Action.ADMINISTER, _accounts, m.RotateToken)
    async def rotate_token(
        self, name: str, token_hash: bytes, expires_after_ms: int | None = None, grace_ms: int = 0
    ) -> m.UserInfo:
        """Give a user a new token. Its other tokens expire within `grace_ms`."""
        accounts = self._backend.accounts
        is_own = name == self.principal.name and name in accounts.directory.users
        if is_own and grace_ms < _OWN_GRACE_MIN_MS:
            raise InvalidArgument("rotating your own token needs a grace period of at least 1m")
        return await accounts.rotate(name, accounts.token(token_hash, expires_after_ms), grace_ms)

    @operation(Action.ADMINISTER, _accounts, m.DeleteUser)
    async def delete_user(self, name: str) -> None:
        """Delete a user, which ends its sessions and pauses its schedules."""
        await self._backend.accounts.delete_user(name)

    @operation(Action.DESCRIBE, _accounts, m.ListUsers)
    async def list_users(self, after: str = "") -> list[m.UserInfo]:
        """Return a page of the users whose names sort after `after`."""
        return page(self._backend.accounts.directory.users, after)

    @operation(Action.ADMINISTER, _accounts, m.PutRole)
    async def put_role(self, name: str, grants: list[str]) -> None:
        """Create a role, or replace its grants."""
        await self._backend.accounts.put_role(name, grants)

    @operation(Action.ADMINISTER, _accounts, m.DeleteRole)
    async def delete_role(self, name: str) -> None:
        """Delete a role that no user has."""
        await self._backend.accounts.delete_role(name)

    @operation(Action.DESCRIBE, _accounts, m.ListRoles)
    async def list_roles(self, after: str = "") -> list[m.RoleInfo]:
        """Return a page of the roles whose names sort after `after`."""
        return page(self._backend.accounts.directory.roles, after)

    @operation(Action.DESCRIBE, _checked_user, m.CheckAccess)
    async def check_access(self, name: str | None, *, grant: str) -> m.Access:
        """Return whether a user (None: the caller) has the access that `grant` describes."""
        enforced = self.principal is not ANONYMOUS
        if name is None and not enforced:
            return m.Access(ANONYMOUS.name, allowed=True, through="", enforced=False)
        directory = self._backend.accounts.directory
        user = directory.user(name or self.principal.name)
        if grant.startswith(ROLE_PREFIX):
            through = grant if grant in user.grants else ""
        else:
            through = directory.allowing(user, Grant.parse(grant).permission())
        return m.Access(user.name, bool(through), through, enforced)
