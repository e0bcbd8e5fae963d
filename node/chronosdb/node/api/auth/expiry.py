"""Reports the users whose token will soon expire."""

from typing import Final

from chronosdb.node.api.auth.accounts import Accounts
from chronosdb.node.health.report import TOKEN_EXPIRING, expires_soon
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.scheduling.yielder import Yielder
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import NOTICE
from chronosdb.wire.times import format_time
from chronosdb.wire.units import format_duration

_DAY_MS: Final = 86_400_000


async def token_notices(
    accounts: Accounts, metadata: Metadata, clock: Clock, node: str
) -> list[Problem]:
    """Return a notice for each such user, the most urgent first. Only the Raft leader does.

    A token that a rotation has replaced is meant to expire, so only each user's newest one counts.
    """
    if metadata.leader != node:
        return []
    now_ms = clock.now_ms()
    found = []
    yielder = Yielder()
    for user in accounts.directory.users.values():
        token = user.tokens[-1] if user.tokens else None
        if token and token.expires_ms and expires_soon(token.created_ms, token.expires_ms, now_ms):
            found.append((token.expires_ms, token.expires_ms - token.created_ms, user.name))
        await yielder.step()
    return [
        Problem(
            TOKEN_EXPIRING,
            NOTICE,
            "",
            "",
            f"the token of user {name} expires at {format_time(expires_ms)}; run `chronos auth user"
            f" rotate {name} --grace {(expires_ms - now_ms) // _DAY_MS + 1}d --expires-after"
            f" {format_duration(lifetime_ms)}`, and give its clients the new token before then",
        )
        for expires_ms, lifetime_ms, name in sorted(found)
    ]
