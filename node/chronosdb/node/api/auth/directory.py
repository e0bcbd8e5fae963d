"""An indexed snapshot of the users and roles in the metadata (no I/O)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.msgpack import Decoder

from chronosdb.node.api.access import Permission
from chronosdb.node.api.auth.grants import ADMIN, ADMIN_ROLE, ROLE_PREFIX, Grant
from chronosdb.wire.errors import NotFound
from chronosdb.wire.messages import RoleInfo, UserInfo

#: The prefixes of record keys in the metadata.
USER_KEY: Final = "user."
ROLE_KEY: Final = "role."

#: The user of `admin_token_file`. It is not stored, so it cannot be locked out.
ADMIN_USER: Final = UserInfo(ADMIN, [ADMIN_ROLE], [], "", 0, 0)

_decode_user = Decoder(UserInfo).decode
_decode_role = Decoder(RoleInfo).decode


class Directory:
    """The users and roles of one version of the metadata, in name order."""

    def __init__(self, records: Mapping[str, bytes]) -> None:
        self.records = records
        keys = sorted(records)
        users = [_decode_user(records[key]) for key in keys if key.startswith(USER_KEY)]
        roles = [_decode_role(records[key]) for key in keys if key.startswith(ROLE_KEY)]
        self.users = {user.name: user for user in users}
        self.roles = {role.name: role for role in roles}
        self.by_token = {t.sha256: (user, t.expires_ms) for user in users for t in user.tokens}
        self.by_certificate = {user.certificate: user for user in users if user.certificate}
        self._expanded: dict[str, list[Grant]] = {}

    def user(self, name: str) -> UserInfo:
        """Return a stored or built-in user, or raise NotFound."""
        user = ADMIN_USER if name == ADMIN else self.users.get(name)
        if user is None:
            raise NotFound(f"there is no user {name!r}; see `chronos auth user list`")
        return user

    def allowing(self, user: UserInfo, need: Permission) -> str:
        """Return the user's grant or role that gives a permission, or "" if there is none."""
        for held in user.grants:
            if held == ADMIN_ROLE or any(grant.covers(need) for grant in self._expand(held)):
                return held
        return ""

    def grants(self, user: UserInfo) -> set[object]:
        """Return the user's roles and all grants, including those of the roles."""
        return {*user.grants, *(grant for held in user.grants for grant in self._expand(held))}

    def _expand(self, held: str) -> list[Grant]:
        if held not in self._expanded:
            texts = [held]
            if held.startswith(ROLE_PREFIX):
                role = self.roles.get(held.removeprefix(ROLE_PREFIX))
                texts = [] if role is None else role.grants
            self._expanded[held] = list(map(Grant.parse, texts))
        return self._expanded[held]
