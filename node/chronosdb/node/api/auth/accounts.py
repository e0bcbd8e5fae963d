"""Changes to users and roles. Each is a compare-and-set in the metadata, and safe to retry."""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from chronosdb.node.api.access import ANONYMOUS
from chronosdb.node.api.auth.directory import ROLE_KEY, USER_KEY, Directory
from chronosdb.node.api.auth.grants import ADMIN, ROLE_PREFIX, canonical
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.raft import SwapAccount
from chronosdb.wire.errors import Conflict, InvalidArgument, NotFound
from chronosdb.wire.limits import MAX_ACCOUNT_BYTES, MAX_TIME_MS
from chronosdb.wire.messages import RoleInfo, TokenInfo, UserInfo, encode
from chronosdb.wire.text import quoted

#: Two records of the maximum size fit into a page, and a page into a control frame.
_PAGE_BYTES: Final = 2 * MAX_ACCOUNT_BYTES


class Accounts:
    """Reads and changes the cluster's users and roles."""

    def __init__(self, metadata: Metadata, clock: Clock) -> None:
        self._metadata = metadata
        self._clock = clock
        self._directory = Directory()

    @property
    def directory(self) -> Directory:
        """The users and roles as this node knows them. The object is replaced when they change."""
        records = self._metadata.view.accounts
        if records is not self._directory.records:
            self._directory.update(records)
        return self._directory

    def token(self, sha256: bytes, expires_after_ms: int | None) -> TokenInfo:
        """Build the record of a token that is issued now."""
        now_ms = self._clock.now_ms()
        if expires_after_ms is None:
            return TokenInfo(sha256, now_ms, None)
        if not expires_after_ms:
            raise InvalidArgument("expires_after must be above 0; omit it for an unlimited token")
        return TokenInfo(sha256, now_ms, min(now_ms + expires_after_ms, MAX_TIME_MS))

    async def create_user(self, user: UserInfo) -> UserInfo:
        """Store a new user. Raise Conflict if it exists, unless the request is a retry."""
        directory = await self._latest(user.name)
        known = directory.users.get(user.name)
        if known is None:
            _check_roles(directory, user.grants)
            return await self._save(directory, user)
        if _hashes(known) != _hashes(user) or replace(known, tokens=user.tokens) != user:
            raise Conflict(
                f"user {user.name!r} exists; for a new token, run `chronos auth user rotate`"
            )
        return known

    async def update_user(self, name: str, grants: list[str], **fields: object) -> UserInfo:
        """Add grants to a user, and replace those of `fields` that are not None."""
        directory = await self._latest(name)
        user = directory.user(name)
        _check_roles(directory, grants)
        changes = {field: value for field, value in fields.items() if value is not None}
        changes["grants"] = canonical([*user.grants, *grants])
        return await self._save(directory, replace(user, **changes))

    async def revoke(self, name: str, grants: list[str]) -> None:
        """Remove grants from a user. Raise NotFound unless it has exactly these grants."""
        directory = await self._latest(name)
        user = directory.user(name)
        revoked = set(canonical(grants))
        if missing := revoked.difference(user.grants):
            raise NotFound(
                f"user {name!r} has no grant {quoted(min(missing))}, so nothing was revoked; its"
                f" grants are: {' '.join(user.grants) or 'none'}"
            )
        await self._save(directory, replace(user, grants=sorted(set(user.grants) - revoked)))

    async def rotate(self, name: str, token: TokenInfo, grace_ms: int) -> UserInfo:
        """Add a token to a user, and let its other tokens expire within `grace_ms`."""
        directory = await self._latest(name)
        user = directory.user(name)
        if token.sha256 in _hashes(user):
            return user
        kept = []
        for older in user.tokens:
            expires_ms = min(older.expires_ms or MAX_TIME_MS, token.created_ms + grace_ms)
            if expires_ms > token.created_ms:
                kept.append(replace(older, expires_ms=expires_ms))
        return await self._save(directory, replace(user, tokens=[*kept, token]))

    async def delete_user(self, name: str) -> None:
        """Delete a user, or raise NotFound."""
        directory = await self._latest(name)
        await self._swap(directory, USER_KEY + directory.user(name).name, b"")

    async def put_role(self, name: str, grants: list[str]) -> None:
        """Create a role, or replace its grants."""
        if any(grant.startswith(ROLE_PREFIX) for grant in grants):
            raise InvalidArgument("a role cannot contain a role; give the user both roles")
        record = encode(RoleInfo(name, canonical(grants)))
        await self._swap(await self._latest(name), ROLE_KEY + name, record)

    async def delete_role(self, name: str) -> None:
        """Delete a role. Raise Conflict if a user has it."""
        directory = await self._latest(name)
        held = ROLE_PREFIX + name
        _check_roles(directory, [held])
        for user in directory.users.values():
            if held in user.grants:
                raise Conflict(
                    f"role {name!r} is in use; first run `chronos auth revoke {user.name} {held}`"
                )
        await self._swap(directory, ROLE_KEY + name, b"")

    async def _latest(self, name: str) -> Directory:
        """Check that an account may be changed, and return the latest committed directory."""
        if name in {ADMIN, ANONYMOUS.name}:
            raise InvalidArgument(f"{name!r} is built in and cannot be changed; use another name")
        await self._metadata.read()
        return self.directory

    async def _save(self, directory: Directory, user: UserInfo) -> UserInfo:
        holders = [directory.by_token[h][0] for h in _hashes(user) if h in directory.by_token]
        for holder in (*holders, directory.by_certificate.get(user.certificate, user)):
            if holder.name != user.name:
                raise Conflict(f"this certificate name or token belongs to user {holder.name!r}")
        await self._swap(directory, USER_KEY + user.name, encode(user))
        return user

    async def _swap(self, directory: Directory, key: str, record: bytes) -> None:
        if len(record) > MAX_ACCOUNT_BYTES:
            raise InvalidArgument(
                f"a user or role may take {MAX_ACCOUNT_BYTES} bytes, not {len(record)}; use"
                " prefixes, or several roles"
            )
        expected = directory.records.get(key, b"")
        # A revocation must work even on a nearly full disk, where `change` is refused.
        commit = self._metadata.change if len(record) > len(expected) else self._metadata.submit
        await commit(SwapAccount(key, expected, record))
        await self._metadata.propagate()


def page[T](accounts: Mapping[str, T], after: str) -> list[T]:
    """Return as many of the users or roles that sort after `after` as fit into one response."""
    found = []
    nbytes = 0
    for name, account in accounts.items():
        if name > after:
            nbytes += len(encode(account))
            if nbytes > _PAGE_BYTES:
                break
            found.append(account)
    return found


def _hashes(user: UserInfo) -> list[bytes]:
    return [token.sha256 for token in user.tokens]


def _check_roles(directory: Directory, grants: list[str]) -> None:
    for name in (g.removeprefix(ROLE_PREFIX) for g in grants if g.startswith(ROLE_PREFIX)):
        if name != ADMIN and name not in directory.roles:
            raise NotFound(f"there is no role {quoted(name)}; see `chronos auth role list`")
