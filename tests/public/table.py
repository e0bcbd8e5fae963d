"""Every method of the client and every HTTP route, and how four harnesses cover it."""

from functools import partial as p

from chronosdb.client import Guard
from tests.costs.growth.calls import (
    FAILED,
    FIRED,
    MINE,
    RARE_KEY,
    first_ids,
    in_states,
    on_client,
    on_route,
    replayed,
    split_in_two,
)
from tests.costs.operations.calls import (
    GROUP,
    REUSES,
    TOPIC,
    ack_with_effect,
    batch,
    first_ten,
    get,
    join,
    new_group,
    new_topic,
    publish_again,
    publish_many_again,
    pull,
    receive,
    run_again,
    through_publisher,
    transact,
    with_key,
    with_receipts,
)
from tests.costs.operations.sites import FAR_MS, LATER, QUIET, G, T
from tests.public import exemptions as why
from tests.public.row import Operation

OPERATIONS = [
    Operation(
        "ping",
        why.NO_EVENTS,
        why.NO_SINGLE_EVENTS,
        no_growth=why.READS_METADATA,
        costs={"ping": lambda s: s.db.ping},
    ),
    Operation(
        "create_topic http.create_topic",
        "begin",
        why.ONE_TOPIC,
        no_growth=why.READS_METADATA,
        costs={"create_topic": lambda s: p(s.db.create_topic, new_topic(s), s.shape.partitions)},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "update_topic http.update_topic",
        "limit_pending",
        "update_topic",
        no_growth=why.READS_METADATA,
        costs={"update_topic": lambda s: p(s.db.update_topic, QUIET, max_attempts=9)},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "split_topic http.split_topic",
        "split",
        "split",
        bulk=in_states("pending retrying", "split_topic", split_in_two),
        no_growth=why.WRAPS_A_CALL,
        no_costs=why.RARE_STEP,
    ),
    Operation(
        "split_status http.get_split",
        "split",
        "split",
        no_growth=why.READS_METADATA,
        costs={"split_status": lambda s: p(s.db.split_status, T)},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "cancel_split http.cancel_split",
        why.GIVES_UP_A_SPLIT,
        "cancel_split",
        no_growth=why.READS_METADATA,
        no_costs=why.RARE_STEP,
    ),
    Operation(
        "topics http.list_topics",
        why.ONE_TOPIC_AUDITED,
        why.ONE_TOPIC,
        no_growth=why.READS_METADATA,
        costs={"topics": lambda s: s.db.topics, "http.list_topics": get("/topics")},
    ),
    Operation(
        "topic http.get_topic",
        why.ONE_TOPIC_AUDITED,
        "audit",
        no_growth=why.READS_METADATA,
        costs={"topic": lambda s: p(s.db.topic, T), "http.get_topic": get(TOPIC)},
    ),
    Operation(
        "publish http.publish",
        "publish",
        "trickle",
        single={
            **in_states(
                "pending queued", "publish", on_client("publish", b"", message_id="new", after="1h")
            ),
            **in_states(
                "pending",
                "publish again",
                on_client("publish", b"", message_id="mine1", replace=True, **RARE_KEY),
            ),
        },
        no_growth=why.LIMITED_REQUEST,
        costs={
            "publish": lambda s: p(s.db.publish, T, b"", after=LATER),
            "publish: key": lambda s: p(s.db.publish, T, b"", key=s.name(), after=LATER),
            "publish: guard": p(
                publish_again, {"replace": True, "guard": Guard(absent=[(QUIET, "a")])}
            ),
            **{f"publish: {name}": p(publish_again, one) for name, one in REUSES.items()},
            "http.publish": lambda s: p(s.http, "POST", f"{TOPIC}/events", payload="", after=LATER),
        },
    ),
    Operation(
        "publish_many",
        "flood",
        "trickle",
        no_growth=why.LIMITED_REQUEST,
        many={
            "publish_many": lambda s: p(s.db.publish_many, T, s.events()),
            **{f"publish_many: {name}": p(publish_many_again, one) for name, one in REUSES.items()},
            "publish_many: replace, each id twice": lambda s: p(
                s.db.publish_many, T, 2 * s.events(), replace=True
            ),
        },
    ),
    Operation(
        "http.publish_batch",
        why.ANOTHER_FORM,
        "trickle",
        no_growth=why.LIMITED_REQUEST,
        many={
            "http.publish_batch": lambda s: batch(s, [one.message_id for one in s.events()]),
            "http.publish_batch: replace until started": lambda s: batch(
                s, s.fired(), replace=True, until="started"
            ),
        },
    ),
    Operation(
        "publisher",
        why.ANOTHER_FORM,
        why.SAME_REQUESTS,
        no_growth=why.LIMITED_REQUEST,
        many={"publisher": lambda s: p(through_publisher, s, s.events())},
    ),
    Operation(
        "transaction",
        "publish",
        "burst",
        no_growth=why.LIMITED_REQUEST,
        many={
            "transaction": lambda s: p(transact, s, lambda tx, _: tx.publish(T, b""), s.events()),
            "transaction: cancel": lambda s: p(
                transact, s, lambda tx, n: tx.cancel(T, n), s.pending()
            ),
        },
    ),
    Operation(
        "get http.get_event",
        "get",
        why.SAME_REQUESTS,
        single={
            **in_states("pending queued dead", "get", on_client("get", "mine1")),
            **in_states("pending", "http.get_event", on_route("GET", "/events/mine1")),
        },
        costs={
            "get": lambda s: p(s.db.get, T, s.pending()[0]),
            "get: key": lambda s: p(s.db.get, T, s.pending(key="k")[0], key="k"),
            "get: unknown id": lambda s: p(s.db.get, T, "unknown"),
            "http.get_event": lambda s: p(s.http, "GET", f"{TOPIC}/events/{s.pending()[0]}"),
        },
    ),
    Operation(
        "http.get_event_by_query",
        why.ANOTHER_FORM,
        why.SAME_REQUESTS,
        no_growth=why.WRAPS_A_CALL,
        no_costs=why.ANOTHER_SPELLING,
    ),
    Operation(
        "get_many",
        why.ANOTHER_FORM,
        why.SAME_REQUESTS,
        bulk=in_states("pending", "get_many", on_client("get_many", first_ids(1000))),
        many={
            "get_many": lambda s: p(s.db.get_many, T, with_key(s.pending())),
            "get_many: unknown ids": lambda s: p(
                s.db.get_many, T, with_key(map(str, range(s.shape.ids)))
            ),
            "get_many: home_only": lambda s: p(
                s.db.get_many, T, with_key(map(str, range(s.shape.ids))), home_only=True
            ),
        },
    ),
    Operation(
        "story",
        "audit",
        "audit",
        single=in_states(f"pending {FIRED} dead", "story", on_client("story", "mine1")),
        costs={"story": lambda s: p(s.db.story, T, s.fired()[0])},
    ),
    Operation(
        "wait",
        "audit",
        "audit",
        single=in_states("dead", "wait", on_client("wait", "mine1")),
        costs={"wait": lambda s: p(s.db.wait, T, s.withdrawn())},
    ),
    Operation(
        "http.get_story",
        why.FORMATS_A_LISTING,
        "audit",
        single=in_states(
            "retrying", "http.get_story", on_route("GET", "/story", message_id="mine1")
        ),
        costs={
            "http.get_story": lambda s: p(s.http, "GET", f"{TOPIC}/story?message_id={s.fired()[0]}")
        },
    ),
    Operation(
        "pending",
        "audit",
        "audit",
        bulk={
            **in_states("pending", "pending", on_client("pending")),
            **in_states("pending", "pending by key", on_client("pending", key="a")),
            **in_states("pending", "pending by name", on_client("pending", task=MINE)),
        },
        single=in_states("pending", "pending by a rare key", on_client("pending", **RARE_KEY)),
        costs={
            "pending": lambda s: first_ten(s.db.pending, T),
            "pending: key": lambda s: first_ten(s.db.pending, T, key=s.key()),
        },
    ),
    Operation(
        "http.list_events",
        why.FORMATS_A_LISTING,
        "audit",
        bulk={
            **in_states("pending", "http.list_events", on_route("GET", "/events", limit=1000)),
            **in_states(
                "pending", "http.list_events by text", on_route("GET", "/events", contains="é")
            ),
        },
        single=in_states(
            "pending", "http.list_events by a rare key", on_route("GET", "/events", **RARE_KEY)
        ),
        costs={"http.list_events": get(f"{TOPIC}/events?limit=10")},
    ),
    Operation(
        "count_pending http.count_events",
        "get",
        "audit",
        bulk={
            **in_states("pending", "count_pending", on_client("count_pending", start=0)),
            **in_states("pending", "count_pending by key", on_client("count_pending", key="a")),
            **in_states("pending", "count_pending by name", on_client("count_pending", task="a")),
        },
        single={
            **in_states(
                "pending", "count_pending by a rare key", on_client("count_pending", **RARE_KEY)
            ),
            **in_states("pending", "http.count_events", on_route("GET", "/count", **RARE_KEY)),
        },
        costs={
            "count_pending": lambda s: p(s.db.count_pending, T),
            "count_pending: key": lambda s: p(s.db.count_pending, T, key=s.key()),
            "http.count_events": get(f"{TOPIC}/count"),
        },
    ),
    Operation(
        "cancel http.cancel_event",
        "cancel",
        "cancel",
        single={
            **in_states(f"pending {FIRED}", "cancel", on_client("cancel", "mine1", running=True)),
            **in_states("pending", "http.cancel_event", on_route("DELETE", "/events/mine1")),
        },
        costs={
            "cancel": lambda s: p(s.db.cancel, T, s.pending()[0]),
            "cancel: key": lambda s: p(s.db.cancel, T, s.pending(key="k")[0], key="k"),
            "cancel: queued": lambda s: p(s.db.cancel, T, s.fired()[0], queued=True),
            "cancel: retries": lambda s: p(s.db.cancel, T, s.fired()[0], retries=True),
            "http.cancel_event": lambda s: p(s.http, "DELETE", f"{TOPIC}/events/{s.pending()[0]}"),
            "http.cancel_event: queued": lambda s: p(
                s.http, "DELETE", f"{TOPIC}/events/{s.fired()[0]}?queued=true"
            ),
        },
    ),
    Operation(
        "http.cancel_event_by_query",
        why.ANOTHER_FORM,
        "cancel",
        no_growth=why.WRAPS_A_CALL,
        no_costs=why.ANOTHER_SPELLING,
    ),
    Operation(
        "cancel_many",
        why.ANOTHER_FORM,
        why.CALLED_BY_CELERY,
        bulk=in_states(
            "pending queued", "cancel_many", on_client("cancel_many", first_ids(1000), queued=True)
        ),
        many={
            "cancel_many": lambda s: p(s.db.cancel_many, T, with_key(s.pending())),
            "cancel_many: queued": lambda s: p(
                s.db.cancel_many, T, with_key(s.fired()), queued=True
            ),
        },
    ),
    Operation(
        "reschedule http.reschedule_event",
        "reschedule",
        "reschedule",
        single={
            **in_states("pending", "reschedule", on_client("reschedule", "mine1", after="2d")),
            **in_states(
                "pending", "http.reschedule_event", on_route("PATCH", "/events/mine1", after="2d")
            ),
        },
        costs={
            "reschedule": lambda s: p(s.db.reschedule, T, s.pending()[0], at=FAR_MS),
            "http.reschedule_event": lambda s: p(
                s.http, "PATCH", f"{TOPIC}/events/{s.pending()[0]}", at=FAR_MS
            ),
        },
    ),
    Operation(
        "http.reschedule_event_by_query",
        why.ANOTHER_FORM,
        "reschedule",
        no_growth=why.WRAPS_A_CALL,
        no_costs=why.ANOTHER_SPELLING,
    ),
    Operation(
        "http.reschedule_events",
        why.ANOTHER_FORM,
        why.SAME_REQUESTS,
        bulk={
            **in_states(
                "pending",
                "http.reschedule_events",
                on_route("POST", "/reschedule", all=True, after="2d"),
            ),
            **in_states(
                "pending",
                "http.reschedule_events by name",
                on_route("POST", "/reschedule", task="a", after="2d"),
            ),
        },
        costs={
            "http.reschedule_events": lambda s: p(
                s.http, "POST", f"{TOPIC}/reschedule", key=s.key(), at=FAR_MS
            )
        },
    ),
    Operation(
        "cancel_where http.cancel_events",
        "cancel_where",
        "cancel_key",
        bulk={
            **in_states(
                "pending queued retrying",
                "cancel_where by name",
                on_client("cancel_where", task="a", retries=True),
            ),
            **in_states(
                "running",
                "cancel_where by a rare name",
                on_client("cancel_where", task=MINE, running=True),
            ),
            **in_states("pending", "cancel_where", on_client("cancel_where", start=0)),
            **in_states(
                "pending queued",
                "cancel_where by key",
                on_client("cancel_where", key="a", queued=True),
            ),
            **in_states(
                "queued retrying",
                "cancel_where retries",
                on_client("cancel_where", start=0, retries=True),
            ),
            **in_states(
                "running", "cancel_where running", on_client("cancel_where", start=0, running=True)
            ),
        },
        single={
            **in_states(
                f"pending {FIRED}",
                "cancel_where by a rare key",
                on_client("cancel_where", running=True, **RARE_KEY),
            ),
            **in_states(
                "pending queued",
                "http.cancel_events",
                on_route("POST", "/cancel", queued=True, **RARE_KEY),
            ),
        },
        costs={
            "cancel_where: queued": lambda s: p(s.db.cancel_where, T, key=s.key(), queued=True),
            "http.cancel_events": lambda s: p(s.http, "POST", f"{TOPIC}/cancel", key=s.key()),
        },
        many={"cancel_where": lambda s: p(s.db.cancel_where, T, key=s.key())},
    ),
    Operation(
        "restore_cancelled http.restore_events",
        "restore",
        "undo_cancel",
        bulk={
            **in_states("cancelled", "restore_cancelled", on_client("restore_cancelled", since=0)),
            # It names one key, but searches the period's cancels.
            **in_states(
                "cancelled",
                "restore_cancelled by key",
                on_client("restore_cancelled", since=0, **RARE_KEY),
            ),
        },
        no_growth=why.WRAPS_A_CALL,
        costs={
            "http.restore_events": lambda s: p(s.http, "POST", f"{TOPIC}/restore", **s.cancelled())
        },
        many={"restore_cancelled": lambda s: p(s.db.restore_cancelled, T, **s.cancelled())},
    ),
    Operation(
        "erase http.erase_key",
        "erase",
        "erase",
        bulk=in_states("pending queued retrying dead", "erase", on_client("erase", key="a")),
        single=in_states(
            f"pending {FIRED} dead", "erase a rare key", on_client("erase", **RARE_KEY)
        ),
        no_growth=why.WRAPS_A_CALL,
        costs={
            "http.erase_key": lambda s: p(
                s.http, "POST", f"{TOPIC}/erase", key=s.key(), dry_run=True
            )
        },
        many={"erase": lambda s: p(s.db.erase, T, key=s.key(), dry_run=True)},
    ),
    Operation(
        "erasure_status",
        "await_erasure",
        "erase",
        no_growth=why.READS_METADATA,
        costs={"erasure_status": lambda s: p(s.db.erasure_status, T)},
    ),
    Operation(
        "http.describe_erasure",
        why.FORMATS_A_LISTING,
        "erase",
        no_growth=why.READS_METADATA,
        costs={"http.describe_erasure": get(f"{TOPIC}/erasure")},
    ),
    Operation(
        "replay http.replay",
        "audit",
        "audit",
        bulk={
            **in_states("pending queued", "replay", replayed),
            **in_states("pending", "replay by due time", lambda db: replayed(db, by="scheduled")),
            **in_states("queued", "http.replay", on_route("GET", "/replay", limit=1000)),
            **in_states("queued", "http.replay by name", on_route("GET", "/replay", task="a")),
            **in_states(
                "queued dead", "http.replay by status", on_route("GET", "/replay", **FAILED)
            ),
        },
        single={
            **in_states("queued", "replay by a rare key", lambda db: replayed(db, **RARE_KEY)),
            **in_states(
                "queued", "http.replay by a rare key", on_route("GET", "/replay", **RARE_KEY)
            ),
        },
        costs={
            "replay": lambda s: first_ten(s.db.replay, T),
            "replay: by time": lambda s: first_ten(s.db.replay, T, by="published"),
            "replay: key": lambda s: first_ten(s.db.replay, T, key=s.key()),
            "http.replay": get(f"{TOPIC}/replay?limit=10"),
        },
    ),
    Operation(
        "http.list_tasks",
        "audit",
        why.SAME_REQUESTS,
        bulk=in_states("queued retrying dead", "http.list_tasks", on_route("GET", "/tasks")),
        costs={"http.list_tasks": get(f"{TOPIC}/tasks")},
    ),
    Operation(
        "tail",
        why.ANOTHER_FORM,
        why.SAME_REQUESTS,
        no_growth=why.IN_GROWTH_TABLE,
        no_costs=why.INEXACT,
    ),
    Operation(
        "consume",
        "receive",
        "batches",
        no_growth=why.IN_GROWTH_TABLE,
        costs={
            "consume": lambda s: p(join, s, s.group()),
            "receive": receive,
            "receive: keyed": p(receive, mode="keyed"),
            "receive: key_rate": p(receive, mode="fair", key_rate=5),
            "delivery.ack": lambda s: s.delivery().ack,
            "delivery.nack": lambda s: p(s.delivery().nack, 3600),
            "delivery.extend": lambda s: p(s.delivery().extend, 60),
            "delivery.transaction": lambda s: p(ack_with_effect, s.delivery()),
        },
    ),
    Operation(
        "http.pull", "receive", "pull", no_growth=why.IN_GROWTH_TABLE, many={"http.pull": pull}
    ),
    Operation(
        "http.leave http.claim",
        why.CRASHED_WORKERS,
        "typescript",
        no_growth=why.IN_GROWTH_TABLE,
        many={"http.claim": p(with_receipts, "claim")},
        no_costs=why.ONCE_IN_A_LIFE,
    ),
    Operation(
        "http.ack",
        "ack",
        "pull",
        no_growth=why.IN_GROWTH_TABLE,
        many={"http.ack": p(with_receipts, "ack")},
    ),
    Operation(
        "http.nack",
        "nack",
        "pull",
        no_growth=why.IN_GROWTH_TABLE,
        many={"http.nack": p(with_receipts, "nack")},
    ),
    Operation(
        "http.report http.set_progress",
        why.ANOTHER_FORM,
        why.SAME_REQUESTS,
        no_growth=why.LIMITED_REQUEST,
        many={
            "http.report": p(with_receipts, "report", status="failed"),
            "http.set_progress": p(with_receipts, "progress", progress=1),
        },
    ),
    Operation(
        "http.run_again",
        "job",
        "resolve_jobs",
        no_growth=why.LIMITED_REQUEST,
        costs={"http.run_again": run_again},
    ),
    Operation(
        "http.release",
        "release",
        "typescript",
        no_growth=why.IN_GROWTH_TABLE,
        many={"http.release": p(with_receipts, "release")},
    ),
    Operation(
        "http.extend",
        why.TIMING,
        "pull",
        no_growth=why.IN_GROWTH_TABLE,
        many={"http.extend": p(with_receipts, "extend", lease=60)},
    ),
    Operation(
        "http.watch_leases",
        why.ONLY_A_HINT,
        "typescript",
        no_growth=why.IN_GROWTH_TABLE,
        no_costs=why.WAITS,
    ),
    Operation(
        "stats http.get_stats",
        why.NO_EVENTS,
        "audit",
        no_growth=why.READS_METADATA,
        costs={"stats": lambda s: s.db.stats, "http.get_stats": get("/stats")},
    ),
    Operation(
        "http.get_timeline http.get_history",
        why.NO_EVENTS,
        why.NO_SINGLE_EVENTS,
        no_growth=why.READS_METADATA,
        costs={"http.get_timeline": get("/timeline"), "http.get_history": get("/history")},
    ),
    Operation(
        "delete_topic http.delete_topic",
        "delete_protected",
        why.ONE_TOPIC,
        bulk=in_states("pending", "delete_topic", on_client("delete_topic")),
        no_growth=why.WRAPS_A_CALL,
        costs={"delete_topic": lambda s: p(s.db.delete_topic, s.topic())},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "groups http.list_groups",
        why.ONE_TOPIC_AUDITED,
        "audit",
        no_growth=why.READS_METADATA,
        costs={"groups": lambda s: p(s.db.groups, T), "http.list_groups": get(f"{TOPIC}/groups")},
    ),
    Operation(
        "group",
        "audit",
        "audit",
        no_growth=why.READS_METADATA,
        costs={"group": lambda s: p(s.db.group, T, G)},
    ),
    Operation(
        "http.get_group",
        why.FORMATS_A_LISTING,
        "audit",
        no_growth=why.READS_METADATA,
        costs={"http.get_group": get(GROUP)},
    ),
    Operation(
        "create_group http.create_group",
        "create_group",
        "new_group",
        no_growth=why.READS_METADATA,
        costs={"create_group": lambda s: p(s.db.create_group, T, new_group(s))},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "pause_group http.pause_group",
        "pause_group",
        "pause",
        no_growth=why.READS_METADATA,
        costs={"pause_group": lambda s: p(s.db.pause_group, T, s.group())},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "resume_group http.resume_group",
        "pause_group",
        "pause",
        no_growth=why.READS_METADATA,
        costs={"resume_group": lambda s: p(s.db.resume_group, T, G)},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "evict_member http.evict_member",
        why.FROZEN_WORKERS,
        "evict",
        no_growth=why.READS_METADATA,
        no_costs=why.RARE_STEP,
    ),
    Operation(
        "update_group http.update_group",
        "limit_group",
        "limit",
        no_growth=why.READS_METADATA,
        costs={"update_group": lambda s: p(s.db.update_group, T, s.group(), rate=5)},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "group_events",
        "audit",
        why.SAME_REQUESTS,
        bulk=in_states("running retrying", "group_events", on_client("group_events", "g")),
        costs={"group_events": lambda s: first_ten(s.db.group_events, T, G)},
    ),
    Operation(
        "http.list_group_events",
        why.FORMATS_A_LISTING,
        why.SAME_REQUESTS,
        bulk=in_states(
            "retrying", "http.list_group_events", on_route("GET", "/groups/g/events", limit=1000)
        ),
        costs={"http.list_group_events": get(f"{GROUP}/events")},
    ),
    Operation(
        "retry_now http.retry_now",
        "retry_now",
        "retry_now",
        bulk={
            **in_states("retrying", "retry_now", on_client("retry_now", "g")),
            # It names one id, but searches the oldest retries.
            **in_states("retrying", "retry_now by id", on_client("retry_now", "g", ids=["mine1"])),
        },
        no_growth=why.WRAPS_A_CALL,
        costs={
            "retry_now": lambda s: p(s.db.retry_now, T, G),
            "retry_now: ids": lambda s: p(s.db.retry_now, T, G, ids=["unknown"]),
            "http.retry_now": lambda s: p(s.http, "POST", f"{GROUP}/retry", all=True),
        },
    ),
    Operation(
        "reset_group http.reset_group",
        "reset_group",
        "reset",
        bulk=in_states(
            "retrying", "reset_group", on_client("reset_group", "g", to="earliest", force=True)
        ),
        no_growth=why.WRAPS_A_CALL,
        costs={"reset_group": lambda s: p(s.db.reset_group, T, s.group(), to="earliest")},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "delete_group http.delete_group",
        "delete_group",
        "new_group",
        bulk=in_states("retrying", "delete_group", on_client("delete_group", "g")),
        no_growth=why.WRAPS_A_CALL,
        costs={"delete_group": lambda s: p(s.db.delete_group, T, s.group())},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "auth.create_user auth.update_user auth.rotate_token auth.delete_user auth.users"
        " auth.grant auth.revoke auth.put_role auth.delete_role auth.roles auth.can",
        why.NO_EVENTS,
        why.NO_SINGLE_EVENTS,
        no_growth=why.READS_METADATA,
        no_costs=why.NO_TOPIC,
    ),
    Operation(
        "auth.whoami http.whoami",
        why.NO_EVENTS,
        why.NO_SINGLE_EVENTS,
        no_growth=why.READS_METADATA,
        costs={"auth.whoami": lambda s: s.db.auth.whoami},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "cluster.status http.get_cluster",
        why.NO_EVENTS,
        "audit",
        no_growth=why.READS_METADATA,
        costs={
            "cluster.status": lambda s: s.db.cluster.status,
            "http.get_cluster": get("/cluster"),
        },
    ),
    Operation(
        "cluster.topic",
        why.NO_EVENTS,
        "transfer",
        no_growth=why.READS_METADATA,
        costs={"cluster.topic": lambda s: p(s.db.cluster.topic, T)},
    ),
    Operation(
        "http.list_partitions",
        why.ONE_TOPIC_AUDITED,
        "transfer",
        no_growth=why.READS_METADATA,
        costs={"http.list_partitions": get(f"{TOPIC}/partitions")},
    ),
    Operation(
        "cluster.add cluster.set_replication",
        why.NO_EVENTS,
        "add_machine",
        no_growth=why.READS_METADATA,
        no_costs=why.RARE_STEP,
    ),
    Operation(
        "cluster.drain",
        why.NO_EVENTS,
        "drain",
        no_growth=why.READS_METADATA,
        no_costs=why.RARE_STEP,
    ),
    Operation(
        "cluster.remove",
        why.NO_EVENTS,
        "replace_machine",
        no_growth=why.READS_METADATA,
        no_costs=why.RARE_STEP,
    ),
    Operation(
        "cluster.transfer",
        why.NO_EVENTS,
        "transfer",
        no_growth=why.READS_METADATA,
        no_costs=why.RARE_STEP,
    ),
    Operation(
        "cluster.rebalance",
        why.NO_EVENTS,
        "rebalance",
        no_growth=why.READS_METADATA,
        no_costs=why.RARE_STEP,
    ),
    Operation(
        "cluster.upgrade_status",
        why.NO_EVENTS,
        "finalize",
        no_growth=why.READS_METADATA,
        costs={"cluster.upgrade_status": lambda s: s.db.cluster.upgrade_status},
    ),
    Operation(
        "cluster.finalize_upgrade",
        why.NO_EVENTS,
        "finalize",
        no_growth=why.READS_METADATA,
        no_costs=why.RARE_STEP,
    ),
    Operation(
        "cluster.resume_restore",
        why.NO_EVENTS,
        "restore",
        no_growth=why.READS_METADATA,
        no_costs=why.RARE_STEP,
    ),
    Operation(
        "dlq.list",
        "handle_letter",
        "retry_letters",
        bulk=in_states("dead", "dlq.list", on_client("dlq.list")),
        costs={"dlq.list": lambda s: first_ten(s.db.dlq.list, T)},
    ),
    Operation(
        "http.list_dead_letters",
        why.FORMATS_A_LISTING,
        "retry_letters",
        bulk=in_states(
            "dead", "http.list_dead_letters", on_route("GET", "/dead-letters", limit=1000)
        ),
        costs={"http.list_dead_letters": get(f"{TOPIC}/dead-letters")},
    ),
    Operation(
        "http.list_causes",
        why.FORMATS_A_LISTING,
        why.SAME_REQUESTS,
        bulk=in_states("dead", "http.list_causes", on_route("GET", "/dead-letters/causes")),
        costs={"http.list_causes": get(f"{TOPIC}/dead-letters/causes")},
    ),
    Operation(
        "dlq.inspect",
        "handle_letter",
        why.SAME_REQUESTS,
        bulk={
            # It names one id, but searches the letters.
            **in_states("dead", "dlq.inspect", on_client("dlq.inspect", "mine1"))
        },
        costs={"dlq.inspect": lambda s: p(s.db.dlq.inspect, T, s.letter())},
    ),
    Operation(
        "dlq.retry http.retry_dead_letters",
        "handle_letter",
        "retry_letters",
        bulk={
            **in_states("dead", "dlq.retry", on_client("dlq.retry")),
            **in_states("dead", "dlq.retry by name", on_client("dlq.retry", task="a")),
            **in_states(
                "dead", "http.retry_dead_letters", on_route("POST", "/dead-letters/retry", all=True)
            ),
        },
        costs={
            "dlq.retry": lambda s: p(s.db.dlq.retry, T, ids=[s.letter()]),
            "http.retry_dead_letters": lambda s: p(
                s.http, "POST", f"{TOPIC}/dead-letters/retry", ids=[s.letter()]
            ),
        },
    ),
    Operation(
        "dlq.redrive",
        "handle_letter",
        why.NO_NEW_EFFECT,
        bulk=in_states("dead", "dlq.redrive", on_client("dlq.redrive")),
        costs={"dlq.redrive": lambda s: p(s.db.dlq.redrive, T, ids=[s.letter()])},
    ),
    Operation(
        "dlq.purge http.purge_dead_letters",
        "handle_letter",
        "resolve_jobs",
        bulk={
            **in_states("dead", "dlq.purge", on_client("dlq.purge")),
            **in_states(
                "dead", "http.purge_dead_letters", on_route("POST", "/dead-letters/purge", all=True)
            ),
        },
        costs={
            "dlq.purge": lambda s: p(s.db.dlq.purge, T, ids=[s.letter()]),
            "http.purge_dead_letters": lambda s: p(
                s.http, "POST", f"{TOPIC}/dead-letters/purge", ids=[s.letter()]
            ),
        },
    ),
    Operation(
        "schedules.put http.put_schedule",
        "schedule",
        "schedule",
        no_growth=why.IN_GROWTH_TABLE,
        costs={
            "schedules.put": lambda s: p(
                s.db.schedules.put, s.schedule(), T, b"", cron="0 0 29 2 *"
            )
        },
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "schedules.get",
        "schedule",
        why.SAME_REQUESTS,
        no_growth=why.IN_GROWTH_TABLE,
        costs={"schedules.get": lambda s: p(s.db.schedules.get, s.schedule())},
    ),
    Operation(
        "http.get_schedule",
        why.ANOTHER_FORM,
        why.SAME_REQUESTS,
        no_growth=why.IN_GROWTH_TABLE,
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "schedules.list http.list_schedules",
        "schedule",
        "restore",
        no_growth=why.IN_GROWTH_TABLE,
        costs={
            "schedules.list": lambda s: first_ten(s.db.schedules.list),
            "http.list_schedules": get("/schedules?limit=10"),
        },
    ),
    Operation(
        "schedules.pause http.pause_schedule",
        "schedule",
        why.NO_NEW_EFFECT,
        no_growth=why.IN_GROWTH_TABLE,
        costs={"schedules.pause": lambda s: p(s.db.schedules.pause, s.schedule())},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "schedules.resume http.resume_schedule",
        "schedule",
        why.NO_NEW_EFFECT,
        no_growth=why.IN_GROWTH_TABLE,
        costs={"schedules.resume": lambda s: p(s.db.schedules.resume, s.schedule())},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "schedules.trigger http.trigger_schedule",
        "schedule",
        why.NO_NEW_EFFECT,
        no_growth=why.IN_GROWTH_TABLE,
        costs={"schedules.trigger": lambda s: p(s.db.schedules.trigger, s.schedule())},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "schedules.delete http.delete_schedule",
        "schedule",
        "schedule",
        no_growth=why.IN_GROWTH_TABLE,
        costs={"schedules.delete": lambda s: p(s.db.schedules.delete, s.schedule())},
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "schedules.preview",
        "schedule",
        why.NO_SINGLE_EVENTS,
        no_growth=why.IN_GROWTH_TABLE,
        costs={"schedules.preview": lambda s: p(s.db.schedules.preview, s.schedule())},
    ),
    Operation(
        "webhooks.create",
        "create_group",
        "webhook",
        no_growth=why.IN_GROWTH_TABLE,
        costs={"webhooks.create": lambda s: p(s.db.webhooks.create, QUIET, s.name(), s.hook)},
    ),
    Operation(
        "http.create_webhook http.list_webhooks",
        why.ONLY_ACKS,
        "webhook",
        no_growth=why.IN_GROWTH_TABLE,
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "webhooks.get",
        "create_group",
        why.SAME_REQUESTS,
        no_growth=why.IN_GROWTH_TABLE,
        costs={"webhooks.get": lambda s: p(s.db.webhooks.get, QUIET, s.webhook())},
    ),
    Operation(
        "http.get_webhook",
        why.ONLY_ACKS,
        why.SAME_REQUESTS,
        no_growth=why.IN_GROWTH_TABLE,
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "webhooks.list",
        "create_group",
        "webhook",
        no_growth=why.IN_GROWTH_TABLE,
        costs={"webhooks.list": lambda s: s.db.webhooks.list},
    ),
    Operation(
        "webhooks.update",
        "create_group",
        why.NO_NEW_EFFECT,
        no_growth=why.IN_GROWTH_TABLE,
        costs={
            "webhooks.update": lambda s: p(s.db.webhooks.update, QUIET, s.webhook(), concurrency=2)
        },
    ),
    Operation(
        "http.update_webhook http.delete_webhook",
        why.ONLY_ACKS,
        why.NO_NEW_EFFECT,
        no_growth=why.IN_GROWTH_TABLE,
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "webhooks.rotate",
        "create_group",
        "restore",
        no_growth=why.IN_GROWTH_TABLE,
        costs={"webhooks.rotate": lambda s: p(s.db.webhooks.rotate, QUIET, s.webhook())},
    ),
    Operation(
        "http.rotate_webhook",
        why.ONLY_ACKS,
        "restore",
        no_growth=why.IN_GROWTH_TABLE,
        no_costs=why.WRAPS_METADATA,
    ),
    Operation(
        "webhooks.delete",
        "create_group",
        why.NO_NEW_EFFECT,
        no_growth=why.IN_GROWTH_TABLE,
        no_costs=why.RARE_STEP,
    ),
]


def calls(field):
    """Return the calls of all rows in a field such as `bulk`, by name."""
    return {name: call for row in OPERATIONS for name, call in getattr(row, field).items()}
