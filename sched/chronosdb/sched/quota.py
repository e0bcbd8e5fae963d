"""The division of one group's rate and concurrency limits between the nodes that deliver to it.

A delivery takes a *token* for good, and a *slot* until its lease ends. Each node reports its
`Demand` to the one `Quota`, and gets a `Share`. It uses no share while it waits for the next, so
the `Quota` knows the most leases that every node can have.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

#: The slots or tokens of a group without that limit.
UNLIMITED: Final = 2**62
#: A node may use a share for this long after it asked for it.
SHARE_MS: Final = 1000
#: Unused rate is saved up for this long, so that late timers do not lower it.
BURST_MS: Final = 100
#: When a node asks again: at the earliest; while it waits for others; while it holds anything; and
#: at the latest.
_SOON_MS: Final = 10
_WAITING_MS: Final = 50
_HOLDING_MS: Final = 250
_LATEST_MS: Final = 10_000
#: A node that is this late in asking again is taken to have stopped, and loses its slots.
_OVERDUE_MS: Final = 3000


class Limits(NamedTuple):
    """A group's deliveries per second and leases at a time. None is no limit."""

    rate: float | None = None
    concurrency: int | None = None


class Demand(NamedTuple):
    """A node's leases, the further events that it could deliver, and the tokens that it returns."""

    leased: int = 0
    wanted: int = 0
    unused: int = 0


class Share(NamedTuple):
    """The leases that a node may have, the deliveries that it may make, and when to ask again."""

    slots: int = 0
    tokens: int = 0
    renew_ms: int = _HOLDING_MS
    #: With no more slots than this, the node need not report at once when leases end.
    spare: int = 0


@dataclass(slots=True)
class _Node:
    number: int
    demand: Demand
    share: Share
    expires_ms: float


class Quota:
    """One group's token bucket and slots. Times come from a monotonic clock."""

    def __init__(self, now_ms: float, opens_ms: float) -> None:
        """Grant nothing before `opens_ms`, while the nodes report what they hold from before."""
        #: The number of nodes that lead partitions of the topic. May be changed at any time.
        self.leaders = 1
        self._opens_ms = opens_ms
        self._tokens = 1.0
        self._filled_ms = now_ms
        #: The node that was served longest ago comes first.
        self._nodes: dict[str, _Node] = {}

    def ask(self, name: str, number: int, demand: Demand, limits: Limits, now_ms: float) -> Share:
        """Replace a node's share. A request that a higher `number` has overtaken gets nothing."""
        self._nodes = {key: one for key, one in self._nodes.items() if now_ms < one.expires_ms}
        if name in self._nodes and number < self._nodes[name].number:
            return Share()
        self._nodes[name] = node = _Node(number, demand, Share(), now_ms + _OVERDUE_MS)
        if now_ms < self._opens_ms:
            return node.share
        slots = UNLIMITED
        renew_ms = _LATEST_MS
        spare = 0
        if limits.concurrency is not None:
            slots, renew_ms, spare = self._slots(node, limits.concurrency)
        tokens = UNLIMITED
        if limits.rate is not None:
            self._fill(limits.rate, demand.unused, now_ms)
            tokens = self._take_tokens(node) if slots else 0
            if slots and tokens < demand.wanted:
                renew_ms = min(renew_ms, self._token_wait_ms(limits.rate))
        if tokens or not demand.wanted:
            renew_ms = min(renew_ms, _HOLDING_MS)
        node.share = Share(slots, tokens, renew_ms, spare)
        node.expires_ms += renew_ms
        if tokens and slots > (demand.leased if limits.rate is None else 0):
            self._nodes[name] = self._nodes.pop(name)
        return node.share

    def _slots(self, node: _Node, limit: int) -> tuple[int, int, int]:
        """Return a node's fair share of the free slots, when to ask again, and its spare slots."""
        fair = 0
        left = limit
        needs = {name: one.demand.leased + one.demand.wanted for name, one in self._nodes.items()}
        level = _water_level([*needs.values()], limit)
        left -= sum(min(need, level) for need in needs.values())
        # Moving a slot leaves it idle for a moment, so the remainder moves only if a node has none.
        for name in sorted(needs) if level else needs:
            need = needs[name]
            extra = int(need > level and left > 0)
            left -= extra
            if self._nodes[name] is node:
                fair = min(need, level) + extra
        others = (one for one in self._nodes.values() if one is not node)
        free = limit - sum(max(one.demand.leased, min(one.share.slots, limit)) for one in others)
        # While there are enough slots, a busy node gets some in advance, and so need not ask.
        spare = limit // self.leaders if fair and (left or self.leaders == 1) else 0
        slots = max(0, min(max(fair, spare), free))
        if node.demand.wanted and slots < max(fair, 1):
            return slots, _WAITING_MS, spare
        return slots, _HOLDING_MS if node.demand.leased else _LATEST_MS, spare

    def _fill(self, rate: float, returned: int, now_ms: float) -> None:
        gained = rate * (now_ms - self._filled_ms) / 1000 + returned
        self._tokens = min(self._tokens + gained, 1 + rate * BURST_MS / 1000)
        self._filled_ms = now_ms

    def _take_tokens(self, node: _Node) -> int:
        """Take all tokens for the node that has waited longest, or else an equal part."""
        if not node.demand.wanted:
            return 0
        rivals = [
            n for n in self._nodes.values() if n is node or (n.demand.wanted and n.share.slots)
        ]
        tokens = min(
            node.demand.wanted, int(self._tokens / (1 if rivals[0] is node else len(rivals)))
        )
        self._tokens -= tokens
        return tokens

    def _token_wait_ms(self, rate: float) -> int:
        if self._tokens >= 1:  # It is another node's turn.
            return _WAITING_MS
        return max(_SOON_MS, math.ceil((1 - self._tokens) * 1000 / rate))


def _water_level(needs: list[int], limit: int) -> int:
    """Return the highest cap on each need that keeps their sum within `limit`."""
    for rank, need in enumerate(sorted(needs)):
        if need > (level := limit // (len(needs) - rank)):
            return level
        limit -= need
    return max(needs)
