"""The authorization policy of one authenticated session."""

from collections.abc import Callable
from typing import Final, override

from chronosdb.node.api.access import Action, Needs, Permission, Policy, Principal
from chronosdb.node.api.auth.audit import Refusals
from chronosdb.node.api.auth.directory import Directory
from chronosdb.node.api.auth.grants import grant_for, needs_no_grant
from chronosdb.node.api.auth.rate_limiter import RateLimiter
from chronosdb.wire.errors import AuthError, Overloaded
from chronosdb.wire.messages import UserInfo

_CACHED_MAX: Final = 1024
#: A transaction can need 513 permissions, so the number of checks alone does not bound the cache.
_CACHED_PERMISSIONS_MAX: Final = 8
#: The actions that can keep sending events after they were authorized.
_STREAMING: Final = (Action.CONSUME, Action.READ)


class UserPolicy(Policy):
    """Applies a user's grants and publish rate. A repeated check costs one set lookup."""

    def __init__(
        self,
        principal: Principal,
        directory: Directory,
        refusals: Refusals,
        publishes: RateLimiter,
        on_close: Callable[[UserPolicy], None],
    ) -> None:
        self.principal = principal
        #: Ends the session, given the reason.
        self.on_revoked: Callable[[str], None] = lambda _reason: None
        self._user = directory.user(principal.name)
        self._directory = directory
        self._grants = directory.grants(self._user)
        self._refusals = refusals
        self._publishes = publishes
        self._on_close = on_close
        #: The checks that have passed. Invariant: the current grants allow all of them.
        self._allowed: set[Needs] = set()
        #: Whether some passed checks are missing from `_allowed`, because it was full.
        self._overflowed = False
        #: The reason why the session ended, or "" while it is open.
        self._ended = ""

    @override
    def authorize(self, principal: Principal, operation: str, needs: Needs) -> None:
        if needs in self._allowed:
            return
        if self._ended:
            raise AuthError(self._ended)
        if (missing := self._missing(needs)) is not None:
            grant = grant_for(missing)
            operation = operation.removeprefix("submit_")
            self._refusals.record("denied", principal, operation=operation, needs=grant)
            raise AuthError(
                f"permission denied: user {principal.name!r} needs {grant}; an administrator can"
                " add it with `chronos auth grant`",
                details={"user": principal.name, "needs": grant},
            )
        if len(self._allowed) < _CACHED_MAX and len(needs) <= _CACHED_PERMISSIONS_MAX:
            self._allowed.add(needs)
        else:
            self._overflowed = True

    @override
    def allows(self, principal: Principal, permission: Permission) -> bool:
        return not self._ended and self._missing((permission,)) is None

    @override
    def charge(self, events: int) -> None:
        if not (rate := self._user.publish_rate):
            return
        name = self._user.name
        key = f"{name} {rate}"  # A changed rate applies at once, without the old rate's debt.
        if delay_s := self._publishes.delay_s(key):
            self._refusals.record("limited", self.principal, publish_rate=rate)
            raise Overloaded(
                f"user {name!r} may publish {rate} events per second (publish_rate); the next"
                f" publish is allowed in {delay_s:.3f} s"
            )
        self._publishes.charge(key, events / rate)

    @override
    def close(self) -> None:
        self._end("the session is closed")
        self.on_revoked = lambda _reason: None  # The callback refers to this policy's session.

    def update(self, user: UserInfo) -> None:
        """Apply changed grants. End the session if it may have a stream that they do not allow."""
        before, self._grants = self._grants, self._directory.grants(user)
        self._user = user
        lost = before - self._grants
        if not lost:
            return
        denied = {needs for needs in self._allowed if self._missing(needs) is not None}
        self._allowed -= denied
        if self._overflowed or any(needs[0].action in _STREAMING for needs in denied):
            self.revoke(f"a grant of user {user.name!r} was revoked")

    def revoke(self, reason: str) -> None:
        """End the session, and deny all of its further operations."""
        self._end(reason)
        self._refusals.record("revoked", self.principal, reason=reason)
        self.on_revoked(reason)

    def _end(self, reason: str) -> None:
        if not self._ended:
            self._ended = reason
            self._allowed.clear()
            self._on_close(self)

    def _missing(self, needs: Needs) -> Permission | None:
        for need in needs:
            if not (needs_no_grant(need) or self._directory.allowing(self._user, need)):
                return need
        return None
