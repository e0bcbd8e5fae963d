"""Why a cost may grow, and why an operation has no row."""


def _named(names, value):
    return dict.fromkeys(names.split(), value)


#: By what was changed, and by operation or row.
REASONS = {
    "48 partitions": {
        **_named(
            "cancel cancel_many reschedule celery.revoke http.cancel_event http.reschedule_event",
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
        **_named("http.report http.set_progress", "A request to a leader holds 128 attempts."),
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

#: The calls of integrations that have no row.
EXEMPT = {
    **_named(
        "celery.election celery.revoke_by_stamped_headers celery.ping celery.rate_limit"
        " celery.add_consumer celery.cancel_consumer celery.time_limit celery.enable_events"
        " celery.disable_events celery.pool_grow celery.pool_shrink celery.autoscale"
        " celery.shutdown celery.pool_restart celery.heartbeat celery.inspect",
        "It is a `broadcast`.",
    ),
    **_named("celery.terminate celery.discard_all", "It is a `revoke` or a `purge`."),
    "outbox.create_table": "It needs no node.",
}
