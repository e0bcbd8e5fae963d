"""Events published ahead of their due times, and a consumer that waits for them."""

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, replace
from typing import Final

from bench.errors import BenchError
from bench.lab import GRACE_S, WORK_S_MAX, Lab
from bench.load import Load, now_ms, pending
from bench.publishing import publish
from bench.receiving import Receipts, receive
from bench.stopwatch import Spent

#: Number of events published first to estimate the publish rate.
SAMPLE: Final = 5_000
#: The sample's first event number; avoids id collisions in systems with a single queue.
SAMPLE_FIRST: Final = 1 << 40

#: Safety factor and fixed margin on the estimated publishing time.
SLACK: Final = 2.0
SPARE_MS: Final = 1_000

#: How long after the last due time the consumer still waits.
DELIVERY_TIMEOUT_MS: Final = 30_000


@dataclass(frozen=True, slots=True)
class Ahead:
    """A published load that is not yet due, with its consumer running."""

    load: Load
    #: When the first events fall due, epoch ms.
    due_ms: int
    receipts: Future[Receipts]

    def received(self) -> Receipts:
        """Wait for the consumer and return its receipts, even if they are incomplete.

        Raises:
            TimeoutError: the consumer process hangs.
        """
        return self.receipts.result(WORK_S_MAX + GRACE_S)

    def result(self) -> Receipts:
        """Wait for the consumer, then check and return its receipts.

        Raises:
            BenchError: an event was missing, duplicated or early.
        """
        receipts = self.received()
        receipts.check(self.load.count)
        return receipts


def publish_ahead(lab: Lab, address: str, count: int, span_ms: int) -> Ahead:
    """Publish `count` events that soon become due over `span_ms`, and start a consumer.

    Raises:
        BenchError: the first event became due before publishing finished.
    """
    return ahead(
        lambda load: lab.run(publish, address, load),
        lambda most, until_ms: lab.start(receive, address, "bench", most, until_ms),
        count,
        span_ms,
    )


def ahead(
    publish: Callable[[Load], Spent],
    receive: Callable[[int, int], Future[Receipts]],
    count: int,
    span_ms: int,
    spare_ms: int = SPARE_MS,
) -> Ahead:
    """Run `publish_ahead` on any system, given its publish and receive functions.

    Raises:
        BenchError: the first event became due before publishing finished.
    """
    sample = publish(replace(pending("sample", SAMPLE), first=SAMPLE_FIRST))
    due_ms = now_ms() + int(SLACK * sample.wall_s * 1000 * count / SAMPLE) + spare_ms
    load = Load("bench", count, due_ms, span_ms)
    publish(load)
    receipts = receive(count, due_ms + span_ms + DELIVERY_TIMEOUT_MS)
    if now_ms() >= due_ms:
        raise BenchError("publishing ahead took too long: try again on a quieter machine")
    return Ahead(load, due_ms, receipts)
