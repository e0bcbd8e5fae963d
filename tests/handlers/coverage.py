"""The step or consumer that exercises each public operation, or why none does."""

from __future__ import annotations


def _named(names, value):
    return dict.fromkeys(names.split(), value)


#: By method of the client and its parts, HTTP route, group mode or integration: a feature of
#: `pairs.FEATURES`. An HTTP route that only wraps a method stands beside that method.
EXERCISED = {
    **_named("publish publish_many publish_batch", "trickle"),
    **_named("transaction", "burst"),
    **_named("cancel cancel_event cancel_event_by_query", "cancel"),
    **_named("cancel_where cancel_events", "cancel_key"),
    **_named("reschedule reschedule_event reschedule_event_by_query", "reschedule"),
    **_named("restore_cancelled restore_events", "undo_cancel"),
    **_named("erase erase_key erasure_status describe_erasure", "erase"),
    **_named("replay pending list_events count_pending count_events story get_story", "audit"),
    **_named("stats get_stats groups list_groups group get_group topic get_topic", "audit"),
    **_named("cluster.status get_cluster", "audit"),
    **_named("update_topic", "update_topic"),
    **_named("schedules.put put_schedule schedules.delete delete_schedule", "schedule"),
    **_named("schedules.list list_schedules", "restore"),
    **_named("pause_group resume_group", "pause"),
    **_named("update_group", "limit"),
    **_named("reset_group", "reset"),
    **_named("retry_now", "retry_now"),
    **_named("dlq.retry retry_dead_letters dlq.list list_dead_letters", "retry_letters"),
    **_named("create_group delete_group", "new_group"),
    **_named("evict_member", "evict"),
    **_named("split_topic split_status get_split", "split"),
    **_named("cancel_split", "cancel_split"),
    **_named("cluster.resume_restore webhooks.rotate rotate_webhook", "restore"),
    **_named("cluster.transfer cluster.topic list_partitions", "transfer"),
    **_named("cluster.drain", "drain"),
    **_named("cluster.rebalance", "rebalance"),
    **_named("cluster.add cluster.set_replication", "add_machine"),
    **_named("cluster.remove", "replace_machine"),
    **_named("cluster.finalize_upgrade cluster.upgrade_status", "finalize"),
    **_named("consume mode.ordered", "batches"),
    **_named("mode.shared mode.keyed mode.fair", "async"),
    **_named("pull ack nack extend", "pull"),
    **_named("claim release leave watch_leases", "typescript"),
    **_named("webhooks.create create_webhook webhooks.list list_webhooks", "webhook"),
    **_named("contrib.celery", "celery"),
    **_named("contrib.django", "django"),
}
EXEMPT = {
    **_named(
        "create_topic delete_topic topics list_topics",
        "A program has one topic, which exists from its start to its end.",
    ),
    **_named(
        "ping auth whoami get_timeline get_history contrib.otel schedules.preview",
        "It neither changes events nor reports on single ones.",
    ),
    **_named(
        "publisher get get_many get_event get_event_by_query tail group_events list_group_events"
        " reschedule_events dlq.inspect list_causes list_tasks schedules.get get_schedule webhooks.get"
        " get_webhook",
        "It makes the same requests as a call that has a step.",
    ),
    **_named("cancel_many", "A Celery revocation, which has a step, calls it."),
    **_named(
        "dlq.purge purge_dead_letters dlq.redrive schedules.pause pause_schedule schedules.resume"
        " resume_schedule schedules.trigger trigger_schedule webhooks.update update_webhook"
        " webhooks.delete delete_webhook",
        "No handler's start depends on it in a way that another step does not cover.",
    ),
    "mode.kafka": "A Kafka group forbids splits. The consumer 'fetch' reads without one.",
    "contrib.outbox": "It needs a SQL database, and its relay publishes as any client does.",
}
