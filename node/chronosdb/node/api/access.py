"""Principals, permissions, and the interface of an authorization policy."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum, auto
from typing import Final

from msgspec import Struct


class Principal(Struct, frozen=True):
    """The identity on whose behalf a session acts."""

    name: str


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
    GROUP = auto()
    SCHEDULE = auto()
    CLUSTER = auto()
    #: The caller's own session: flow control, ending a stream, or a listing that is then filtered.
    SESSION = auto()


class Resource(Struct, frozen=True):
    """The target of an operation. For a consumer group, `name` is the group's topic."""

    kind: Kind
    name: str = ""
    group: str = ""


CLUSTER: Final = Resource(Kind.CLUSTER)
SESSION: Final = Resource(Kind.SESSION)


class Permission(Struct, frozen=True):
    """An action on a resource."""

    action: Action
    resource: Resource


class Policy:
    """The default authorization policy, which allows everything.

    A restrictive policy overrides both methods. They run on the event loop and must not block.
    """

    def authorize(self, principal: Principal, operation: str, needs: Sequence[Permission]) -> None:
        """Raise AuthError unless the principal has every permission. Called once per operation."""

    def allows(self, principal: Principal, permission: Permission) -> bool:  # noqa: ARG002
        """Return whether the principal has a permission. Filters listings without raising."""
        return True
