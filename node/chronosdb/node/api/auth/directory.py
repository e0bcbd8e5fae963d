"""An indexed snapshot of the users and roles in the metadata (no I/O)."""

from typing import Final

from msgspec.msgpack import Decoder

from chronosdb.node.api.access import Permission
from chronosdb.node.api.auth.grants import ADMIN, ADMIN_ROLE, ROLE_PREFIX, Grant
from chronosdb.raft import SortedMap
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
    """The users and roles in the metadata. It follows the metadata's changes."""

    def __init__(self) -> None:
        self.records: SortedMap[str, bytes] = SortedMap()
        self.users: SortedMap[str, UserInfo] = SortedMap()
        self.roles: SortedMap[str, RoleInfo] = SortedMap()
        self.by_token: dict[bytes, tuple[UserInfo, int | None]] = {}
        self.by_certificate: dict[str, UserInfo] = {}
        self._expanded: dict[str, list[Grant]] = {}

    def update(self, records: SortedMap[str, bytes]) -> None:
        """Apply the differences to another version of the records."""
        changes = list(records.changed_items(self.records))
        self.records = records
        self._expanded.clear()
        for key, old, _ in changes:  # First, because a credential may have moved to another user.
            if old is not None:
                self._remove(key)
        for key, _, new in changes:
            if new is not None:
                self._add(key, new)

    def _remove(self, key: str) -> None:
        if key.startswith(ROLE_KEY):
            self.roles = self.roles.without(key.removeprefix(ROLE_KEY))
        elif key.startswith(USER_KEY):
            user = self.users[key.removeprefix(USER_KEY)]
            self.users = self.users.without(user.name)
            self.by_certificate.pop(user.certificate, None)
            for token in user.tokens:
                self.by_token.pop(token.sha256, None)

    def _add(self, key: str, record: bytes) -> None:
        if key.startswith(ROLE_KEY):
            role = _decode_role(record)
            self.roles = self.roles.with_item(role.name, role)
        elif key.startswith(USER_KEY):
            user = _decode_user(record)
            self.users = self.users.with_item(user.name, user)
            self.by_token |= {token.sha256: (user, token.expires_ms) for token in user.tokens}
            if user.certificate:
                self.by_certificate[user.certificate] = user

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
