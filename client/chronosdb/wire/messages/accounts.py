"""Users, roles and their grants."""

from typing import Annotated, TypeAlias

from msgspec import Meta, Struct

from chronosdb.wire.limits import MAX_ACCOUNT_NAME_CHARS, MAX_ADDRESS_CHARS, NAME_PATTERN
from chronosdb.wire.messages.base import AdminRequest, Answer, Count, Reason
from chronosdb.wire.messages.connection import Done

AccountName: TypeAlias = Annotated[
    str, Meta(pattern=NAME_PATTERN, max_length=MAX_ACCOUNT_NAME_CHARS)
]
CertificateName: TypeAlias = Annotated[str, Meta(max_length=MAX_ADDRESS_CHARS)]
#: The SHA-256 of a token. The client generates the token, which makes requests safe to retry.
TokenHash: TypeAlias = Annotated[bytes, Meta(min_length=32, max_length=32)]


class TokenInfo(Struct, frozen=True, array_like=True):
    """A token's hash and lifetime. The token cannot be recovered from the hash."""

    sha256: bytes
    created_ms: int
    expires_ms: int | None


class UserInfo(Struct, frozen=True, array_like=True):
    """A user's grants, credentials and limits.

    Attributes:
        grants: Grants such as "publish:orders", and roles as "role:NAME".
        certificate: The client certificate name that authenticates the user, or "".
        max_connections: The limit on connections to each node; 0: none.
        publish_rate: The limit on events per second sent to each node; 0: none.
    """

    name: str
    grants: list[str]
    tokens: list[TokenInfo]
    certificate: str
    max_connections: int
    publish_rate: int


class RoleInfo(Struct, frozen=True, array_like=True):
    """A named set of grants."""

    name: str
    grants: list[str]


class Access(Struct, frozen=True, array_like=True):
    """The result of an access check. It is true if the access is allowed.

    Attributes:
        through: The user's grant or role that allows the access, or "".
        enforced: Whether the responding node requires authentication.
    """

    user: str
    allowed: bool
    through: str
    enforced: bool

    def __bool__(self) -> bool:
        """Return whether the access is allowed."""
        return self.allowed


class UserReply(Answer, frozen=True, array_like=True, tag=170):
    """The response to `CreateUser`, `UpdateUser` and `RotateToken`."""

    user: UserInfo


class CreateUser(AdminRequest[UserReply], frozen=True, array_like=True, tag=160):
    """Create a user with a token, a client certificate name, or both."""

    name: AccountName
    grants: list[str]
    token_hash: TokenHash | None
    expires_after_ms: Count | None
    certificate: CertificateName
    max_connections: Count
    publish_rate: Count


class UpdateUser(AdminRequest[UserReply], frozen=True, array_like=True, tag=161):
    """Add grants to a user, and change the fields that are not None."""

    name: AccountName
    grants: list[str]
    certificate: CertificateName | None
    max_connections: Count | None
    publish_rate: Count | None


class RevokeGrants(AdminRequest[Done], frozen=True, array_like=True, tag=162):
    """Remove grants from a user."""

    name: AccountName
    grants: list[str]


class RotateToken(AdminRequest[UserReply], frozen=True, array_like=True, tag=163):
    """Give a user a new token. Its other tokens expire within `grace_ms`."""

    name: AccountName
    token_hash: TokenHash
    expires_after_ms: Count | None
    grace_ms: Count


class DeleteUser(AdminRequest[Done], frozen=True, array_like=True, tag=164):
    """Delete a user and close its connections."""

    name: AccountName


class UsersPage(Answer, frozen=True, array_like=True, tag=171):
    """The response to `ListUsers`. An empty page ends the listing."""

    users: list[UserInfo]


class ListUsers(AdminRequest[UsersPage], frozen=True, array_like=True, tag=165):
    """Request a page of the users whose names sort after `after`."""

    after: Reason


class PutRole(AdminRequest[Done], frozen=True, array_like=True, tag=166):
    """Create a role, or replace its grants."""

    name: AccountName
    grants: list[str]


class DeleteRole(AdminRequest[Done], frozen=True, array_like=True, tag=167):
    """Delete a role that no user has."""

    name: AccountName


class RolesPage(Answer, frozen=True, array_like=True, tag=172):
    """The response to `ListRoles`. An empty page ends the listing."""

    roles: list[RoleInfo]


class ListRoles(AdminRequest[RolesPage], frozen=True, array_like=True, tag=168):
    """Request a page of the roles whose names sort after `after`."""

    after: Reason


class AccessReply(Answer, frozen=True, array_like=True, tag=173):
    """The response to `CheckAccess`."""

    access: Access


class CheckAccess(AdminRequest[AccessReply], frozen=True, array_like=True, tag=169):
    """Ask whether a user (None: the caller) has the access that `grant` describes."""

    name: AccountName | None
    grant: Reason
