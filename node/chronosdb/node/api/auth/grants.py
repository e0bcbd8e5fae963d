"""The syntax and meaning of grants. A grant only allows; there are no deny rules."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from chronosdb.node.api.access import CLUSTER, Action, Kind, Permission, Resource
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.messages import REDRIVE_GROUP
from chronosdb.wire.text import quoted

#: The name of the built-in user, and of the built-in role that allows everything.
ADMIN: Final = "admin"
ROLE_PREFIX: Final = "role:"
ADMIN_ROLE: Final = ROLE_PREFIX + ADMIN

_PATTERN: Final = r"(\*|[A-Za-z0-9._-]{1,249}\*?)"
_GRANT: Final = re.compile(
    rf"(publish|consume|read|change|administer|describe):{_PATTERN}(?:/{_PATTERN})?"
)


class Grant(NamedTuple):
    """A verb on topics and their groups. Each pattern is a name, or a prefix followed by "*"."""

    action: Action
    topic: str = "*"
    group: str = "*"

    @classmethod
    def parse(cls, text: str) -> Grant:
        """Parse a grant such as "publish:orders", or raise InvalidArgument."""
        if text in {"operate", "operate:*"}:
            return cls(Action.OPERATE)
        found = _GRANT.fullmatch(text)
        if found is None or (found[3] and found[1] != Action.CONSUME):
            raise InvalidArgument(
                f"invalid grant {quoted(text)}: write VERB:TOPIC, VERB:PREFIX*, consume:TOPIC/GROUP"
                " or operate, where VERB is publish, consume, read, change, administer or describe"
            )
        return cls(Action(found[1]), found[2], found[3] or "*")

    def __str__(self) -> str:
        """Return the grant's canonical spelling."""
        if self.action is Action.OPERATE:
            return self.action.value
        return f"{self.action}:{self.topic}/{self.group}".removesuffix("/*")

    def covers(self, need: Permission) -> bool:
        """Return whether this grant gives a permission. Every verb includes `describe`."""
        resource = need.resource
        if resource.kind in {Kind.CLUSTER, Kind.ACCOUNTS}:
            return resource.kind is Kind.CLUSTER and self.action is need.action is Action.OPERATE
        if resource.kind is not Kind.ANY_TOPIC and not _matches(self.topic, resource.name):
            return False
        if resource.kind is Kind.GROUP and not _matches(self.group, resource.group):
            return False
        if need.action is Action.CONSUME and resource.group == REDRIVE_GROUP != self.group:
            return False  # An ack in this group discards a dead letter, so no wildcard covers it.
        if resource.kind is Kind.SCHEDULE and need.action is Action.READ:
            return self.action in {Action.READ, Action.ADMINISTER}
        return need.action in {self.action, Action.DESCRIBE}

    def permission(self) -> Permission:
        """Return the permission that only this grant, or a broader one, covers."""
        if self.action is Action.OPERATE:
            return Permission(self.action, CLUSTER)
        kind = Kind.GROUP if self.action is Action.CONSUME else Kind.TOPIC
        return Permission(self.action, Resource(kind, self.topic, self.group))


def canonical(grants: Iterable[str]) -> list[str]:
    """Validate grants, and return them sorted and unique. Role references are kept as they are."""
    return sorted({g if g.startswith(ROLE_PREFIX) else str(Grant.parse(g)) for g in grants})


def needs_no_grant(need: Permission) -> bool:
    """Return whether every authenticated user has a permission."""
    kind = need.resource.kind
    return kind is Kind.SESSION or (kind is Kind.CLUSTER and need.action is Action.DESCRIBE)


def grant_for(need: Permission) -> str:
    """Return the narrowest grant that gives a permission, for use in an error message."""
    resource = need.resource
    if resource.kind is Kind.ACCOUNTS:
        return ADMIN_ROLE
    if resource.kind is Kind.SCHEDULE:  # The caller may not be allowed to know the topic's name.
        return f"{need.action} on the schedule's topic"
    if resource.kind is Kind.ANY_TOPIC:
        return f"{need.action} on at least one topic"
    group = resource.group if need.action is Action.CONSUME else ""
    return str(Grant(need.action, resource.name, group or "*"))


def _matches(pattern: str, name: str) -> bool:
    return name.startswith(pattern[:-1]) if pattern.endswith("*") else name == pattern
