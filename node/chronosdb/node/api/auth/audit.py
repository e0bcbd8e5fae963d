"""The audit log: one JSON object per change or denial, on the logger `chronosdb.audit`."""

import json
import logging
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from chronosdb.client.runtime.log_queue import AUDIT_LOGGER
from chronosdb.node.api.access import Principal
from chronosdb.node.api.auth.rate_limiter import RateLimiter
from chronosdb.node.monitoring.metric import Metric
from chronosdb.wire.errors import ChronosError

logger = logging.getLogger(AUDIT_LOGGER)
logger.setLevel(logging.INFO)  # The `log_level` setting must not hide audit records.

#: Each user and address may log 10 refusals per second, after a burst of 200.
_LINE_COST_S: Final = 0.1
_BURST_S: Final = 20.0


def record(event: str, principal: Principal, **fields: object) -> None:
    """Write an audit record. Bytes and structs are omitted, as they may hold payloads or hashes."""
    line = {"event": event, "user": principal.name, "address": principal.address, **fields}
    logger.info("%s", json.dumps(line, default=lambda _: "(omitted)"))


@contextmanager
def change(principal: Principal, operation: str, arguments: Mapping[str, object]) -> Iterator[None]:
    """Record an operation and its outcome when the block ends."""
    if isinstance(key := arguments.get("key"), bytes):
        arguments = {**arguments, "key": key.decode(errors="backslashreplace")}
    outcome = "unknown"  # A change may complete after its client has disconnected.
    try:
        yield
        outcome = "ok"
    except ChronosError as error:
        outcome = error.code
        raise
    finally:
        record("change", principal, operation=operation, arguments=arguments, outcome=outcome)


class Refusals:
    """Counts every refusal, and logs them at a limited rate so that they cannot fill a disk."""

    def __init__(self) -> None:
        self._counts = Counter(login_failed=0, denied=0, limited=0, revoked=0)
        self._lines = RateLimiter(_BURST_S)
        self._skipped = 0

    def record(self, event: str, principal: Principal, **fields: object) -> None:
        """Count a refusal, and write its audit record unless the source has caused too many."""
        self._counts[event] += 1
        source = f"{event} {principal.name} {principal.address}"
        if self._lines.delay_s(source):
            self._skipped += 1
            return
        self._lines.charge(source, _LINE_COST_S)
        if self._skipped:
            fields["skipped"], self._skipped = self._skipped, 0
        record(event, principal, **fields)

    def metric(self) -> Metric:
        """Return the number of refusals of each kind."""
        samples = [((event,), count) for event, count in self._counts.items()]
        text = "Failed logins, denied and rate-limited requests, and revoked sessions."
        return Metric("auth_refusals", text, ["event"], samples, counts=True)
