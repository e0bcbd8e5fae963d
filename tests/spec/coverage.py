"""The table of operations by the state of their event, and the cells that cannot be reached."""

from __future__ import annotations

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


def _named(names, value):
    return dict.fromkeys(names.split(), value)


#: The step or check that covers each public method of the client, and each HTTP route.
RULES = {
    **_named("create_topic", "begin"),
    **_named("update_topic", "limit_pending"),
    **_named("publish transaction", "publish"),
    **_named("publish_many", "flood"),
    **_named("get get_event count_pending count_events", "get"),
    **_named("cancel cancel_event", "cancel"),
    **_named("reschedule reschedule_event", "reschedule"),
    **_named("cancel_where cancel_events", "cancel_where"),
    **_named("restore_cancelled restore_events", "restore"),
    **_named("delete_topic", "delete_protected"),
    **_named("split_topic split_status get_split", "split"),
    **_named("erase erase_key", "erase"),
    **_named("erasure_status", "await_erasure"),
    **_named("story pending replay group group_events list_tasks", "audit"),
    **_named("consume pull", "receive"),
    **_named("dlq retry_dead_letters purge_dead_letters", "handle_letter"),
    **_named("create_group webhooks", "create_group"),
    **_named("pause_group resume_group", "pause_group"),
    **_named("update_group", "limit_group"),
    **_named("schedules list_schedules put_schedule delete_schedule", "schedule"),
    **_named("pause_schedule resume_schedule trigger_schedule", "schedule"),
    **{
        name: name
        for name in ("ack", "nack", "release", "retry_now", "reset_group", "delete_group")
    },
}
#: Why the others have none.
EXEMPT = {
    **_named(
        "ping stats cluster auth whoami get_cluster get_stats get_timeline get_history",
        "It is about the nodes or their users, not about a topic's events.",
    ),
    **_named(
        "topics topic list_topics get_topic list_partitions groups list_groups",
        "A program has one topic, and checks its groups one by one.",
    ),
    **_named(
        "publisher publish_batch get_many tail get_event_by_query cancel_event_by_query"
        " reschedule_event_by_query reschedule_events get_schedule cancel_many",
        "It is another form of a call that has a rule.",
    ),
    **_named(
        "list_events get_story list_group_events get_group list_dead_letters list_causes"
        " describe_erasure",
        "It formats a listing that the audit reads through the client.",
    ),
    **_named("cancel_split", "It leaves what a split that is given up does."),
    **_named("extend", "A lease's length is a matter of timing."),
    **_named("evict_member", "Frozen workers are in tests/handlers."),
    **_named("watch_leases", "It changes nothing, and only tells a worker when to renew."),
    **_named("claim leave", "Crashes and lost responses of workers are in tests/conformance."),
    **_named(
        "list_webhooks create_webhook get_webhook update_webhook rotate_webhook delete_webhook",
        "A webhook is modelled only as a consumer that acks.",
    ),
}
