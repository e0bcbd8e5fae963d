"""Verifies credentials, and ends sessions whose credentials or grants no longer hold."""

import hmac
import math
from typing import Final, TypeAlias

import trio

from chronosdb.common.tokens import hash_token
from chronosdb.node.api.access import ANONYMOUS, Credentials, Principal
from chronosdb.node.api.auth.accounts import Accounts
from chronosdb.node.api.auth.audit import Refusals
from chronosdb.node.api.auth.directory import ADMIN_USER, ROLE_KEY, USER_KEY
from chronosdb.node.api.auth.rate_limiter import RateLimiter
from chronosdb.node.api.auth.user_policy import UserPolicy
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.wire.errors import AuthError, ChronosError, Overloaded
from chronosdb.wire.messages import UserInfo
from chronosdb.wire.text import quoted
from chronosdb.wire.times import format_time

#: An address may fail 10 logins per second, after a burst of 20.
_FAILURE_COST_S: Final = 0.1
_FAILURE_BURST_S: Final = 2.0
#: An attempt that would have to wait longer is refused without being checked.
_WAIT_MAX_S: Final = 2.0
_EXPIRY_CHECK_S: Final = 0.5

#: The hash of a token, or the name in a verified client certificate.
_Proof: TypeAlias = bytes | str


class Authenticator:
    """Tracks the authenticated sessions of one node."""

    def __init__(
        self, admin_token: str, accounts: Accounts, metadata: Metadata, clock: Clock
    ) -> None:
        self.refusals = Refusals()
        self._admin_hash = hash_token(admin_token)
        self._accounts = accounts
        self._metadata = metadata
        self._clock = clock
        self._failures = RateLimiter(_FAILURE_BURST_S)
        self._publishes = RateLimiter(burst_s=1.0)
        #: The open sessions by user.
        self._sessions: dict[str, dict[UserPolicy, _Proof]] = {}
        #: The users that logged in since the last check. They may have seen other records than it.
        self._new_logins: set[str] = set()
        #: Invariant: no open session's token expires before this time.
        self._next_expiry_ms = math.inf

    async def login(self, credentials: Credentials) -> UserPolicy:
        """Verify credentials and return the policy of a new session. See `Service.login`."""
        token = credentials.token
        address = credentials.address
        proof = hash_token(token) if token else credentials.certificate_name or ""
        try:
            user = await self._verify(proof, credentials)
        except ChronosError as error:
            source = Principal(ANONYMOUS.name, address)
            self.refusals.record("login_failed", source, reason=error.message)
            raise
        principal = Principal(user.name, address)
        limit = user.max_connections
        if 0 < limit <= len(self._sessions.get(user.name, ())):
            self.refusals.record("limited", principal, max_connections=limit)
            raise Overloaded(
                f"user {user.name!r} has reached its limit of connections to this node"
                f" (max_connections={limit})"
            )
        directory = self._accounts.directory
        policy = UserPolicy(principal, directory, self.refusals, self._publishes, self._forget)
        self._sessions.setdefault(user.name, {})[policy] = proof
        self._new_logins.add(user.name)
        return policy

    async def run(self) -> None:
        """Recheck the open sessions whenever an account changes or a token expires."""
        checked = self._accounts.directory.records
        while True:
            changed = self._metadata.changed
            records = self._accounts.directory.records
            keys = [key for key, _, _ in records.changed_items(checked)]
            has_expired = self._clock.now_ms() >= self._next_expiry_ms
            if has_expired or any(key.startswith(ROLE_KEY) for key in keys):
                self._next_expiry_ms = math.inf
                self._recheck(list(self._sessions))
            elif records is not checked:
                self._recheck(
                    sorted(self._new_logins | {key.removeprefix(USER_KEY) for key in keys})
                )
            checked = records
            self._new_logins.clear()
            with trio.move_on_after(_EXPIRY_CHECK_S):
                await changed.wait()

    def _recheck(self, users: list[str]) -> None:
        for name in users:
            for policy, proof in list(self._sessions.get(name, {}).items()):
                try:
                    policy.update(self._identify(proof, name))
                except AuthError as error:
                    policy.revoke(error.message)

    async def _verify(self, proof: _Proof, credentials: Credentials) -> UserInfo:
        """Identify the user, delaying the attempt if its address has failed too often.

        Stored credentials cannot be guessed, so they never wait: a misconfigured client does not
        lock out others behind the same proxy. The administrator's token waits like a wrong one,
        or the response time would confirm a guess.
        """
        address = credentials.address
        directory = self._accounts.directory
        stored = proof in directory.by_token or proof in directory.by_certificate
        delay_s = 0.0 if stored else self._failures.delay_s(address)
        if delay_s > _WAIT_MAX_S:
            raise Overloaded("too many failed logins from this address; check the token")
        if not stored:
            self._failures.charge(address, _FAILURE_COST_S)
        if delay_s:
            await trio.sleep(delay_s)
        user = self._identify(proof, credentials.user)
        if not stored:
            self._failures.charge(address, -_FAILURE_COST_S)
        return user

    def _identify(self, proof: _Proof, claimed: str | None) -> UserInfo:
        user = self._by_token(proof) if isinstance(proof, bytes) else self._by_certificate(proof)
        if claimed not in {None, user.name}:
            raise AuthError("authentication failed: the credentials belong to another user")
        return user

    def _by_token(self, sha256: bytes) -> UserInfo:
        if hmac.compare_digest(sha256, self._admin_hash):
            return ADMIN_USER
        # The time of this lookup depends only on hashes, which reveal nothing about a token.
        user, expires_ms = self._accounts.directory.by_token.get(sha256, (None, None))
        if user is None:
            raise AuthError(
                "authentication failed: the token is wrong or was revoked; check it"
                " (CHRONOS_TOKEN), or ask an administrator for a new one"
            )
        if expires_ms is not None:
            if self._clock.now_ms() >= expires_ms:
                raise AuthError(
                    f"authentication failed: the token expired at {format_time(expires_ms)}; an"
                    f" administrator can issue one with `chronos auth user rotate {user.name}`"
                )
            self._next_expiry_ms = min(self._next_expiry_ms, expires_ms)
        return user

    def _by_certificate(self, name: str) -> UserInfo:
        if not name:
            raise AuthError(
                "this node requires authentication: send a token (CHRONOS_TOKEN, or token= in"
                " connect) or a client certificate"
            )
        if (user := self._accounts.directory.by_certificate.get(name)) is not None:
            return user
        raise AuthError(
            f"authentication failed: no user has the certificate name {quoted(name)}; see"
            " `chronos auth user create --certificate`"
        )

    def _forget(self, policy: UserPolicy) -> None:
        name = policy.principal.name
        del self._sessions[name][policy]
        if not self._sessions[name]:
            del self._sessions[name]
