"""Principals, permissions, and the interface of an authorization policy."""

from dataclasses import dataclass, field
from enum import StrEnum, auto
from typing import Final, TypeAlias, override

from msgspec import Struct

from chronosdb.wire.errors import AuthError


@dataclass(frozen=True, slots=True)
class Credentials:
    """A client's proof of identity. A token takes precedence over a certificate."""

    token: str | None = field(default=None, repr=False)
    #: The name in a client certificate that the TLS layer has verified.
    certificate_name: str | None = None
    #: The client's IP address, for the audit log and for limiting failed logins.
    address: str = ""
    #: The user that the client claims to be, if its protocol sends one.
    user: str | None = None


class Principal(Struct, frozen=True):
    """The identity on whose behalf a session acts."""

    name: str
    address: str = ""


#: The principal of every session on a node that does not require authentication.
ANONYMOUS: Final = Principal("anonymous")


class Action(StrEnum):
    """The kind of access that an operation needs."""

    #: See names, settings and counts, but no payloads. Clients need this to find partition leaders.
    DESCRIBE = auto()
    PUBLISH = auto()
    CONSUME = auto()
    #: Read payloads without consuming them.
    READ = auto()
    #: Cancel or reschedule events, or settle dead letters.
    CHANGE = auto()
    #: Create, alter or delete topics, groups and schedules.
    ADMINISTER = auto()
    #: Manage nodes, replicas, upgrades and backups.
    OPERATE = auto()


class Kind(StrEnum):
    """The type of a resource."""

    TOPIC = auto()
    #: At least one topic, which need not exist.
    ANY_TOPIC = auto()
    GROUP = auto()
    SCHEDULE = auto()
    CLUSTER = auto()
    #: All users and roles.
    ACCOUNTS = auto()
    #: The caller's own session: flow control, ending a stream, or a listing that is then filtered.
    SESSION = auto()


class Resource(Struct, frozen=True):
    """The target of an operation. For a consumer group or a schedule, `name` is its topic."""

    kind: Kind
    name: str = ""
    group: str = ""


CLUSTER: Final = Resource(Kind.CLUSTER)
ACCOUNTS: Final = Resource(Kind.ACCOUNTS)
SESSION: Final = Resource(Kind.SESSION)


class Permission(Struct, frozen=True):
    """An action on a resource."""

    action: Action
    resource: Resource


#: The permissions of one operation, starting with that of its declared action.
Needs: TypeAlias = tuple[Permission, ...]


class Policy:
    """The default authorization policy, which allows everything.

    A restrictive policy overrides the methods. They run on the event loop and must not block.
    """

    def authorize(self, principal: Principal, operation: str, needs: Needs) -> None:
        """Raise AuthError unless the principal has every permission. Called once per operation."""

    def allows(self, principal: Principal, permission: Permission) -> bool:  # noqa: ARG002
        """Return whether the principal has a permission. Filters listings without raising."""
        return True

    def charge(self, events: int) -> None:
        """Count events that are about to be published; raise Overloaded above the allowed rate."""

    def close(self) -> None:
        """Release what the policy holds for a session. May be called more than once."""


class LoginRequired(Policy):
    """The policy of unauthenticated sessions on a node that requires authentication."""

    @override
    def authorize(self, principal: Principal, operation: str, needs: Needs) -> None:
        raise AuthError("this node requires authentication")

    @override
    def allows(self, principal: Principal, permission: Permission) -> bool:
        return False
