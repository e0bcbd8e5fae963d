"""A standalone replica with a fake clock. See `cluster` for several."""

import random
from collections.abc import Callable

from chronosdb.raft import (
    Command,
    Options,
    Outcome,
    Replica,
    Request,
    Result,
    Storage,
)

TICK_S = 0.05


def settled(outcome: Outcome) -> Result:
    """Assert that a command was applied, and return its result."""
    assert isinstance(outcome, Result), outcome
    return outcome


class FakeClock:
    """A manually advanced clock, in seconds."""

    def __init__(self) -> None:
        self.now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


class Single:
    """A cluster of one, with a client that numbers its requests."""

    def __init__(
        self,
        storage: Storage,
        *,
        client: str = "c",
        options: Options | None = None,
        path: str = "d",
    ) -> None:
        self.clock = FakeClock()
        self.client = client
        self.seq = 0
        self.replica = Replica(
            storage,
            path,
            node_id="n1",
            clock=self.clock,
            rng=random.Random(7),
            options=options,
        )
        self.tick()

    def tick(self) -> None:
        self.clock.now_s += TICK_S
        self.replica.tick()

    def send(self, command: Command, on_result: Callable[[Outcome], None]) -> None:
        self.seq += 1
        self.replica.submit(Request(self.client, self.seq, self.seq, command), on_result)

    def do(self, command: Command) -> Result:
        """Submit a command, tick once and return the result."""
        outcomes: list[Outcome] = []
        self.send(command, outcomes.append)
        self.tick()
        (outcome,) = outcomes
        return settled(outcome)
