"""The table of operations by the state of their event, and the cells that cannot be reached."""

STATES = (
    "pending",
    "waiting",
    "buffered",
    "running",
    "retrying",
    "acked",
    "dead",
    "cancelled",
    "withdrawn",
    "expired",
    "erased",
    "compacted",
)
#: These settle a delivery that a consumer holds.
_SETTLING = ("ack", "nack", "release", "transact")
OPERATIONS = (
    "publish",
    "replace",
    "keep",
    "get",
    "reschedule",
    "erase",
    "retry_now",
    "receive",
    "replace until started",
    "keep until started",
    "cancel",
    "cancel queued",
    "cancel retries",
    "cancel running",
    "cancel_where",
    "cancel_where queued",
    "cancel_where retries",
    "restore",
    *_SETTLING,
    "create_group",
    "reset_group",
    "pause_group",
    "limit_keys",
    "split",
    "advance",
    "restart",
    "audit",
)
#: A held event has fired, and is kept for its group. Its other states are those in a second group.
#: It expires only in a jump of the clock, which ends its lease, and a program then drops it.
IMPOSSIBLE = {
    (operation, state)
    for operation in _SETTLING
    for state in ("pending", "cancelled", "compacted", "expired")
}


def unreached(coverage):
    cells = ((operation, state) for operation in OPERATIONS for state in STATES)
    return [cell for cell in cells if not coverage[cell] and cell not in IMPOSSIBLE]


def table(coverage):
    """Format the counts. A dash marks an impossible cell."""
    lines = [" " * 21 + "".join(f"{state:>10}" for state in STATES)]
    for operation in OPERATIONS:
        cells = ((operation, state) for state in STATES)
        counts = (coverage[cell] or ("-" if cell in IMPOSSIBLE else 0) for cell in cells)
        lines.append(f"{operation:21}" + "".join(f"{count:>10}" for count in counts))
    return "\n".join(lines)
