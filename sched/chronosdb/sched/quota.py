"""The division of one group's rate and concurrency limits between the nodes that deliver to it.

A delivery uses up a *token* of the rate, and occupies a *slot* of the concurrency until its lease
ends. Each node reports its `Demand` to the group's one `Quota`, and gets a `Share`. A node uses no
share while it waits for the next, so the `Quota` always knows the most leases that each node can
have.

After a change of leaders it does not know that, and waits for the former shares to expire. It need
not wait once every leader has reported, in a `Census`, that it counts the leases of its partitions.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final, NamedTuple

#: The slots or tokens of a group without that limit.
UNLIMITED: Final = 2**62
#: A node may use a share for this long after it asked for it.
SHARE_MS: Final = 1000
#: Unused rate is saved up for this long, so that late timers do not lower it.
BURST_MS: Final = 100
#: How long a node waits before it asks again: at least `_SOON_MS`; `_WAITING_MS` if it waits for
#: other nodes; `_HOLDING_MS` if it holds leases or tokens; and at most `_LATEST_MS`.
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


class Census(NamedTuple):
    """Which leases a node's demand counts."""

    #: The sum of the topic's leader epochs, as the node knows them. Each election raises it.
    epochs: int = 0
    #: Whether it counts those of all the partitions that it leads at these epochs.
    is_complete: bool = False


class Share(NamedTuple):
    """The leases that a node may have, the deliveries that it may make, and when to ask again."""

    slots: int = 0
    tokens: int = 0
    renew_ms: int = _HOLDING_MS
    #: The slots that the node may keep in advance. If it has no more than these, it need not report
    #: at once when leases end.
    spare: int = 0


@dataclass(slots=True)
class _Node:
    """A node's latest request, the share that it got, and when the `Quota` forgets it."""

    number: int
    demand: Demand
    share: Share
    expires_ms: float


class Quota:
    """One group's token bucket and slots. Times come from a monotonic clock."""

    def __init__(self, now_ms: float, opens_ms: float) -> None:
        """Grant nothing before `opens_ms`, so that nodes can first report their existing leases."""
        #: The number of nodes that lead partitions of the topic. May be changed at any time.
        self.leaders = 1
        self._opens_ms = opens_ms
        self._tokens = 1.0
        self._filled_ms = now_ms
        #: The node that was served longest ago comes first.
        self._nodes: dict[str, _Node] = {}
        #: The latest census of each node.
        self._censuses: dict[str, Census] = {}

    def note(self, name: str, census: Census) -> None:
        """Record the census that comes with a node's demand."""
        self._censuses[name] = max(census, self._censuses.get(name, census))

    def settle(self, leaders: Collection[str], epochs: int, now_ms: float) -> bool:
        """Stop waiting for former leaders if the `leaders` count all leases; return whether they do.

        Each of them has given up its earlier share by asking, and no other node can deliver.
        """
        complete = Census(epochs, is_complete=True)
        if any(self._censuses.get(name) != complete for name in leaders):
            return False
        if any(census.epochs > epochs for census in self._censuses.values()):
            return False  # There are newer leaders.
        self._opens_ms = min(self._opens_ms, now_ms)
        self._nodes = {name: node for name, node in self._nodes.items() if name in leaders}
        return True

    def ask(self, name: str, number: int, demand: Demand, limits: Limits, now_ms: float) -> Share:
        """Record the demand of the node `name`, and return a share that replaces its last one.

        `number` rises with each of the node's requests. A request that arrives after a later one is
        ignored, and gets an empty share.
        """
        self._nodes = {
            key: known for key, known in self._nodes.items() if now_ms < known.expires_ms
        }
        if name in self._nodes and number < self._nodes[name].number:
            return Share()
        self._nodes[name] = node = _Node(number, demand, Share(), now_ms + _OVERDUE_MS)
        if now_ms < self._opens_ms:
            return Share(renew_ms=_WAITING_MS if demand.wanted else _HOLDING_MS)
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
        """Return a node's slots, the time after which it should ask again, and its spare slots.

        The limit is divided equally, except that no node gets more than it needs. A node's part is
        granted only as far as the other nodes neither use those slots nor may use them.
        """
        fair = 0
        left = limit
        needs = {
            name: other.demand.leased + other.demand.wanted for name, other in self._nodes.items()
        }
        level = _water_level([*needs.values()], limit)
        left -= sum(min(need, level) for need in needs.values())
        # Hand out the remainder of the division. Moving a slot leaves it idle for a moment, so the
        # same nodes get the remainder each time, unless there are too few slots for all. Then it
        # rotates.
        for name in sorted(needs) if level else needs:
            need = needs[name]
            extra = int(need > level and left > 0)
            left -= extra
            if self._nodes[name] is node:
                fair = min(need, level) + extra
        others = (other for other in self._nodes.values() if other is not node)
        free = limit - sum(
            max(other.demand.leased, min(other.share.slots, limit)) for other in others
        )
        # While there are enough slots, a busy node gets some in advance, and so need not ask.
        spare = limit // self.leaders if fair and (left or self.leaders == 1) else 0
        slots = max(0, min(max(fair, spare), free))
        if node.demand.wanted and slots < max(fair, 1):
            return slots, _WAITING_MS, spare
        return slots, _HOLDING_MS if node.demand.leased else _LATEST_MS, spare

    def _fill(self, rate: float, returned: int, now_ms: float) -> None:
        """Add the newly earned and the `returned` tokens to the bucket, up to the burst size."""
        gained = rate * (now_ms - self._filled_ms) / 1000 + returned
        self._tokens = min(self._tokens + gained, 1 + rate * BURST_MS / 1000)
        self._filled_ms = now_ms

    def _take_tokens(self, node: _Node) -> int:
        """Take tokens from the bucket for a node, up to its demand.

        The node that has waited longest may take them all. Any other gets an equal part among the
        nodes that want some.
        """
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
        """Return how long a node that got too few tokens should wait before it asks again."""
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
