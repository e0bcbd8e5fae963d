"""Why a cost may grow, and why an operation has no row."""

from __future__ import annotations


def _named(names, value):
    return dict.fromkeys(names.split(), value)


#: By what was changed, and by operation or row.
REASONS = {
    "48 partitions": {
        **_named(
            "cancel cancel_many reschedule celery.revoke",
            "Without a key, a second request checks that the id is not in use under others.",
        ),
        "get: unknown id": "Any partition may have the id, under some key.",
        "get_many: unknown ids": "Any partition may have the id, under some key.",
        "celery.through_outbox: countdown": "A delayed task has two ids, each with its partition.",
        **_named(
            "pending count_pending cancel_where restore_cancelled replay group_events retry_now"
            " dlq.list dlq.inspect dlq.redrive dlq.purge celery.purge http.cancel_events"
            " http.count_events http.list_causes http.list_dead_letters http.list_events"
            " http.list_group_events http.purge_dead_letters http.retry_dead_letters http.replay"
            " http.reschedule_events http.restore_events http.retry_now http.list_tasks",
            "It concerns every partition. A client asks at least 12 of them at a time.",
        ),
        "dlq.retry": "It makes a request for each partition that has dead letters.",
    },
    "20 queues": {"celery.revoke": "An id does not say in which queue its task is."},
    "1,000 ids": {
        "celery.revoke": "For many ids, it announces the notes, and asks whether a queue has any task.",
        "celery.through_outbox: countdown": "Two ids for each task take two requests.",
    },
    "backlog of 100,000": {
        "cancel_where: queued": "It reads the waiting events in pages, to find those of a key.",
    },
    "an option": {
        "cancel_where: queued": "It cancels the pending events, and then the waiting ones.",
        "pending: key": "This row reads its listing to the end, and then checks for a split.",
        "celery.revoke: due tasks": "It asks whether the queue was purged since they were sent.",
        "celery.send_task: exchange": "It reads the exchange's bindings, which may have changed.",
    },
}

EXEMPT = {
    **_named(
        "split_topic cancel_split evict_member webhooks.delete cluster.add cluster.drain"
        " cluster.remove cluster.transfer cluster.rebalance cluster.set_replication"
        " cluster.finalize_upgrade cluster.resume_restore http.split_topic http.cancel_split"
        " http.evict_member",
        "It is an operator's rare step, whose time is that of the work that it starts.",
    ),
    **_named(
        "auth.create_user auth.update_user auth.rotate_token auth.delete_user auth.users auth.grant"
        " auth.revoke auth.put_role auth.delete_role auth.roles auth.can",
        "It concerns no topic. `tests/costs/growth` has the cost of many users.",
    ),
    **_named(
        "http.create_topic http.update_topic http.delete_topic http.get_split http.create_group"
        " http.update_group http.pause_group http.resume_group http.reset_group http.delete_group"
        " http.put_schedule http.get_schedule http.delete_schedule http.pause_schedule"
        " http.resume_schedule http.trigger_schedule http.list_webhooks http.create_webhook"
        " http.get_webhook http.update_webhook http.rotate_webhook http.delete_webhook http.whoami",
        "It wraps a change or read of the metadata that has a row for the client.",
    ),
    **_named(
        "http.get_event_by_query http.cancel_event_by_query http.reschedule_event_by_query",
        "It is another spelling of a route that has a row.",
    ),
    **_named(
        "celery.election celery.revoke_by_stamped_headers celery.ping celery.rate_limit"
        " celery.add_consumer celery.cancel_consumer celery.time_limit celery.enable_events"
        " celery.disable_events celery.pool_grow celery.pool_shrink celery.autoscale"
        " celery.shutdown celery.pool_restart celery.heartbeat celery.inspect",
        "It is a `broadcast`.",
    ),
    **_named("celery.terminate celery.discard_all", "It is a `revoke` or a `purge`."),
    "tail": "It opens its streams in the background, so its count is not exact.",
    "http.watch_leases": "It waits. All watches of a node share one poll of each leader.",
    "http.leave": "It ends a worker's pulls, once in its life.",
    "outbox.create_table": "It needs no node.",
}
