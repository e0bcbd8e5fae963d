// Generated from the OpenAPI document by `make typescript-types`. Do not edit.
export interface paths {
    "/topics": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /** List the topics that the caller may describe. */
        get: operations["list_topics"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /** Get a topic's settings and leaders. */
        get: operations["get_topic"];
        /** Create a topic, or confirm that an identical one exists. */
        put: operations["create_topic"];
        post?: never;
        /** Delete a topic that is not `protected` and has no consumers, with its events, groups and schedules. */
        delete: operations["delete_topic"];
        options?: never;
        head?: never;
        /** Change some settings of a topic. */
        patch: operations["update_topic"];
        trace?: never;
    };
    "/topics/{topic}/events": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /** List the pending events due in [start, end), in order of due time. */
        get: operations["list_events"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/batch": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Publish several events.
         * @description The request is not atomic. After an error, `details.stored` lists the indices of the events
         *     that are known to be stored, and `details.results` has their results if there are any.
         *     `details.refused` has the `index` and error of each event that is known to be at fault.
         *     If a partition refuses an event that is `independent`, it still stores the others.
         */
        post: operations["publish_batch"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/event": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /** Get an event and its state. Any id is safe in the query. */
        get: operations["get_event_by_query"];
        put?: never;
        post?: never;
        /** Cancel a pending event. Any id is safe in the query. */
        delete: operations["cancel_event_by_query"];
        options?: never;
        head?: never;
        /** Change a pending event's due time. Any id is safe in the query. */
        patch: operations["reschedule_event_by_query"];
        trace?: never;
    };
    "/topics/{topic}/count": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /** Count the pending events due in [start, end). */
        get: operations["count_events"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/cancel": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /** Cancel the matching pending events. With `dry_run`, only count them. */
        post: operations["cancel_events"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/replay": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /**
         * Read the events that were stored when the first page was requested, in any state.
         * @description No group is affected. By "offset", partitions follow each other, and `start` and `end` are
         *     offsets. The other orders merge all partitions by that time.
         */
        get: operations["replay"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/groups/{group}/pull": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /** Lease due events, creating the group if necessary. */
        post: operations["pull"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/groups/{group}/leave": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /** Give up a worker's open pull, and take back the events of responses that it did not get. */
        post: operations["leave"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/groups/{group}/claim": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /** Mark events that have a `suspicion` as started. Do not start those in `details.lost`. */
        post: operations["claim"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/groups/{group}/ack": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /** Acknowledge events durably. A repeated or late ack succeeds too. */
        post: operations["ack"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/groups/{group}/nack": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /** Report failed deliveries, so that the events are retried or become dead letters. */
        post: operations["nack"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/groups/{group}/release": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /** Hand events back for delivery at once. This uses up no attempt, and records no failure. */
        post: operations["release"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/groups/{group}/extend": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Extend leases. The status is 409 if some have ended; `details.lost` lists their receipts.
         * @description The status is 200 instead of 204 if some jobs are to stop. A 409 lists those in `details.stop`.
         *     With `wait`, a 503 that lists partitions in `details.unreachable` was applied to all others.
         */
        post: operations["extend"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/groups/{group}/watch": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /** Wait until an `extend` may have news for a worker: a stop, a reset or a change of leader. */
        post: operations["watch_leases"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/groups/{group}/report": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /** Acknowledge events, and record in the same commit how their jobs have ended. */
        post: operations["report"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/groups/{group}/progress": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /** Show a value in the stories of running jobs, until their leases or their leader's term end. */
        post: operations["set_progress"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/groups/{group}": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        /** Create a group before its consumers start, or confirm that it exists. */
        put: operations["create_group"];
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        /** Change some of a group's limits and retry settings. */
        patch: operations["update_group"];
        trace?: never;
    };
    "/topics/{topic}/story": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /**
         * Get an event with its outcome and its failed attempts in each group.
         * @description With `wait`, the response comes once the job `has_ended`, the time is up, or the node stops.
         */
        get: operations["get_story"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/groups/{group}/events": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /**
         * List the events that a group is running or will retry, or its failed and lost jobs.
         * @description The earliest due time comes first. With `order=longest`, return the `limit` jobs that have run
         *     longest. `next` is then null unless the time ran out before all had been compared.
         */
        get: operations["list_group_events"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/dead-letters": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /** List the dead letters that were neither retried nor purged, by default oldest first. */
        get: operations["list_dead_letters"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/dead-letters/retry": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Deliver dead letters again, each only to the group that failed and under its original id.
         * @description Letters whose group no longer exists are `skipped`.
         */
        post: operations["retry_dead_letters"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/topics/{topic}/dead-letters/purge": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /** Discard dead letters. */
        post: operations["purge_dead_letters"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/schedules": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /** List the schedules that the caller may read, by name. */
        get: operations["list_schedules"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/schedules/{name}": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /** Get a schedule and its next occurrences. */
        get: operations["get_schedule"];
        /** Create a schedule, or replace one that differs. */
        put: operations["put_schedule"];
        post?: never;
        /** Delete a schedule and cancel its pending events. */
        delete: operations["delete_schedule"];
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/schedules/{name}/pause": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /** Pause a schedule. */
        post: operations["pause_schedule"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/schedules/{name}/resume": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /** Resume a schedule. Occurrences missed while it was paused are skipped. */
        post: operations["resume_schedule"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/schedules/{name}/trigger": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /** Publish one event of a schedule now. Its timetable is unchanged. */
        post: operations["trigger_schedule"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/whoami": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /** Tell whether the node requires a login, and which user the credentials belong to. */
        get: operations["whoami"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
}
export type webhooks = Record<string, never>;
export interface components {
    schemas: {
        /**
         * TopicsReply
         * @description All topics, sorted by name.
         */
        TopicsReply: {
            /** @description The topics. */
            topics: components["schemas"]["TopicInfo"][];
        };
        /**
         * TopicInfo
         * @description A topic with its settings and partition leaders.
         *
         *     `leaders[p]` is the "host:port" of partition p's leader. It is empty on a standalone node, and
         *     while the partition has no leader.
         */
        TopicInfo: {
            /** @description The name. */
            name: string;
            /**
             * Format: int64
             * @description The number of partitions.
             */
            partitions: number;
            /** @description Topic settings by name. Requests also take text such as "5m", "10GB" or "all". */
            settings: {
                [key: string]: number;
            };
            /** @description The address of each partition's leader; empty if standalone or leaderless. */
            leaders: string[];
            /**
             * Format: int64
             * @description When it was created, in epoch ms.
             */
            created_ms: number;
        };
        /**
         * ProblemDetails
         * @description An error. `code` is stable, and `detail` is for people.
         */
        ProblemDetails: {
            /** @description Always "about:blank". */
            type: string;
            /** @description The name of the HTTP status. */
            title: string;
            /**
             * Format: int64
             * @description The HTTP status.
             */
            status: number;
            /** @description What failed and what to do, for people. */
            detail: string;
            /** @description A stable name for the kind of error. */
            code: string;
            /** @description Whether the same request may succeed later. */
            retryable: boolean;
            /** @description Context for programs, such as `lost`, `needs`, `outcome`, `stored` or `results`. */
            details: {
                [key: string]: unknown;
            };
        };
        /**
         * TopicChange
         * @description The settings to change. Null restores a setting's default.
         */
        TopicChange: {
            /** @description Topic settings by name. Requests also take text such as "5m", "10GB" or "all". */
            settings: {
                [key: string]: number | boolean | string | null;
            };
        };
        /**
         * EventPage
         * @description A page of events. The listing is complete only when `next` is null.
         */
        EventPage: {
            /** @description The events. */
            events: components["schemas"]["Event"][];
            /** @description The `cursor` with which to continue; null at the end. */
            next: string | null;
        };
        /**
         * Event
         * @description A stored event. `state` is "pending", "fired" or "cancelled". Times are epoch ms.
         */
        Event: {
            /** @description The event's id. */
            message_id: string;
            /**
             * @description Whether the event still waits, has come due, or was cancelled.
             * @enum {string}
             */
            state: "pending" | "fired" | "cancelled";
            /**
             * Format: int64
             * @description The partition's number, from 0.
             */
            partition: number;
            /**
             * Format: int64
             * @description The event's place in its partition's publish order.
             */
            offset: number;
            /**
             * Format: int64
             * @description The due time, in epoch ms.
             */
            schedule_ts: number;
            /**
             * Format: int64
             * @description When the event was stored, in epoch ms.
             */
            published_ts: number;
            /** @description When the event expires, in epoch ms; null for never. */
            expires_ts: number | null;
            /** @description The event's key, as text. Events with the same key share a partition. */
            key?: string;
            /** @description The key in base64, in place of `key`. */
            key_base64?: string;
            /** @description The payload, as text. */
            payload?: string;
            /** @description The payload in base64, in place of `payload`. */
            payload_base64?: string;
            /**
             * Format: int64
             * @description The size of the whole payload.
             */
            payload_bytes: number;
            /** @description The headers. */
            meta: {
                [key: string]: string | number | boolean | components["schemas"]["Binary"] | null;
            };
            /** @description The job's name, which is its header `task`. */
            task?: string;
            /** @description The start of a Celery or Django task's arguments, as text. */
            arguments?: string;
        };
        /**
         * Binary
         * @description A binary header value.
         */
        Binary: {
            /** @description The bytes, in base64. */
            base64: string;
        };
        /**
         * PublishedBatch
         * @description One result per event, in the order of the request.
         */
        PublishedBatch: {
            /** @description One result per event. */
            results: components["schemas"]["Published"][];
        };
        /**
         * Published
         * @description Where an event is stored. For a duplicate, `offset` and `state` are the original's.
         */
        Published: {
            /** @description The event's id. */
            message_id: string;
            /**
             * Format: int64
             * @description The partition's number, from 0.
             */
            partition: number;
            /**
             * Format: int64
             * @description The event's place in its partition's publish order.
             */
            offset: number;
            /** @description Whether the id was already stored, so that nothing was added. */
            duplicate: boolean;
            /** @description The state of the original if this is a duplicate, or else null. */
            state: ("pending" | "fired" | "cancelled") | null;
            /** @description The due time in epoch ms, which is the time of the request if none was given. Null for a duplicate, which keeps the original's. */
            schedule_ts: number | null;
            /**
             * Format: int64
             * @description How long a duplicate's original has been stored, in ms. Absent with `replace` or `if_pending`.
             */
            age_ms?: number;
        };
        /**
         * NewEvents
         * @description The events to publish.
         */
        NewEvents: {
            /** @description The events. */
            events: components["schemas"]["NewEvent"][];
        };
        /**
         * NewEvent
         * @description An event with one of `payload`, `payload_base64` and `json`. By default it is due now.
         */
        NewEvent: {
            /** @description The id, which makes the request safe to repeat. The default is random. */
            message_id?: string | number | null;
            /** @description Another name for `message_id`. */
            id?: string | number | null;
            /** @description When the event is due. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
            at?: (number | string) | null;
            /** @description The delay until the event is due, in place of `at`. Seconds, or text such as "1h30m". */
            after?: (number | string) | null;
            /** @description When the event expires, and is no longer delivered. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
            expires_at?: (number | string) | null;
            /** @description How long after its due time the event expires, in place of `expires_at`. Seconds, or text such as "1h30m". */
            expires_after?: (number | string) | null;
            /** @description The replicas to wait for. The default is the topic's setting. */
            acks?: ("all" | "leader" | "quorum") | null;
            /** @description Whether to replace pending events that have the same ids. */
            replace?: boolean | null;
            /** @description With `replace`, the time within which the event or a replacement of it is due. Seconds, or text such as "1h30m". */
            max_wait?: (number | string) | null;
            /** @description Store nothing while the id is pending, and otherwise a new event. */
            if_pending?: "keep" | null;
            /** @description Whether `replace` or `if_pending` applies to an earlier event until it is due, which is the default, or until a handler has started it. */
            until?: ("due" | "started") | null;
            /** @description Unique to one call, so that a repeat with `replace` or `if_pending` stores nothing. */
            idempotency_key?: string | null;
            /** @description Whether a partition that refuses this event still stores the others. */
            independent?: boolean | null;
            /** @description The event's key, as text. Events with the same key share a partition. */
            key?: string | number | null;
            /** @description The key in base64, in place of `key`. */
            key_base64?: string | null;
            /** @description The payload, as text. */
            payload?: string | null;
            /** @description The payload in base64, in place of `payload`. */
            payload_base64?: string | null;
            /** @description Any JSON value as the payload, in place of `payload`. */
            json?: unknown;
            /** @description The headers. */
            meta?: {
                [key: string]: string | number | boolean | components["schemas"]["Binary"] | null;
            };
        };
        /**
         * Changed
         * @description The durable outcome: "cancelled", "rescheduled", or "partly_cancelled" if a group had started.
         */
        Changed: {
            /** @description The event's id. */
            message_id: string;
            /**
             * @description What was done to the event.
             * @enum {string}
             */
            outcome: "cancelled" | "partly_cancelled" | "rescheduled";
        };
        /**
         * NewTime
         * @description The new due time, as one of `at` and `after`.
         */
        NewTime: {
            /** @description When the event is due. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
            at?: (number | string) | null;
            /** @description The delay until the event is due, in place of `at`. Seconds, or text such as "1h30m". */
            after?: (number | string) | null;
        };
        /**
         * Count
         * @description The number of matching events.
         */
        Count: {
            /**
             * Format: int64
             * @description The number of items that match or were changed.
             */
            count: number;
        };
        /**
         * Cancelled
         * @description The events cancelled. To undo that, restore with `cancel_id`, or else `since` and `until`.
         */
        Cancelled: {
            /**
             * Format: int64
             * @description The number of items that match or were changed.
             */
            count: number;
            /**
             * Format: int64
             * @description The number of matching items that could not be changed.
             */
            skipped: number;
            /** @description Whether the change is unfinished. */
            more: boolean;
            /** @description The `cursor` with which to continue; null at the end. */
            next: string | null;
            /** @description The first cancel time of the period. */
            since: number | null;
            /** @description The end of the period of cancel times, which is not part of it. */
            until: number | null;
            /** @description The id of a bulk cancel, which undoes exactly that one. */
            cancel_id: string | null;
        };
        /**
         * ReplayedPage
         * @description A page of a replay. The replay is complete only when `next` is null.
         */
        ReplayedPage: {
            /** @description The events. */
            events: components["schemas"]["ReplayedEvent"][];
            /** @description The `cursor` with which to continue; null at the end. */
            next: string | null;
        };
        /**
         * ReplayedEvent
         * @description A stored event with its latest due time. `fired_ts` is null unless the order is "fired".
         *
         *     Likewise, `cancelled_ts` needs the order "cancelled". If groups differ in their `status`, this is
         *     the one that needs attention most. `reason` is the start of its last failure's.
         */
        ReplayedEvent: {
            /** @description The event's id. */
            message_id: string;
            /**
             * @description Whether the event still waits, has come due, or was cancelled.
             * @enum {string}
             */
            state: "pending" | "fired" | "cancelled";
            /**
             * Format: int64
             * @description The partition's number, from 0.
             */
            partition: number;
            /**
             * Format: int64
             * @description The event's place in its partition's publish order.
             */
            offset: number;
            /**
             * Format: int64
             * @description The due time, in epoch ms.
             */
            schedule_ts: number;
            /**
             * Format: int64
             * @description When the event was stored, in epoch ms.
             */
            published_ts: number;
            /** @description When the event expires, in epoch ms; null for never. */
            expires_ts: number | null;
            /** @description The event's key, as text. Events with the same key share a partition. */
            key?: string;
            /** @description The key in base64, in place of `key`. */
            key_base64?: string;
            /** @description The payload, as text. */
            payload?: string;
            /** @description The payload in base64, in place of `payload`. */
            payload_base64?: string;
            /**
             * Format: int64
             * @description The size of the whole payload.
             */
            payload_bytes: number;
            /** @description The headers. */
            meta: {
                [key: string]: string | number | boolean | components["schemas"]["Binary"] | null;
            };
            /** @description The job's name, which is its header `task`. */
            task?: string;
            /** @description The start of a Celery or Django task's arguments, as text. */
            arguments?: string;
            /** @description When the event fired, in epoch ms. */
            fired_ts: number | null;
            /** @description When the event was cancelled, in epoch ms. Only a replay by cancel time has it. */
            cancelled_ts: number | null;
            /** @description The start of the reason for its last failure in that group. */
            reason?: string;
            /** @description The job's status in that group. */
            status?: string;
            /** @description The failure's exception type and place, without the details of one event. */
            cause?: string;
        };
        /**
         * Deliveries
         * @description The leased events; none if the wait ended first.
         */
        Deliveries: {
            /** @description The events. */
            events: components["schemas"]["Delivery"][];
            /** @description The partitions that this node could not ask. Another node may serve them. */
            unreachable?: number[];
        };
        /**
         * Delivery
         * @description A leased event. It is delivered again unless `receipt` is acked within `lease_ms`.
         */
        Delivery: {
            /** @description The event's id. */
            message_id: string;
            /**
             * @description Whether the event still waits, has come due, or was cancelled.
             * @enum {string}
             */
            state: "pending" | "fired" | "cancelled";
            /**
             * Format: int64
             * @description The partition's number, from 0.
             */
            partition: number;
            /**
             * Format: int64
             * @description The event's place in its partition's publish order.
             */
            offset: number;
            /**
             * Format: int64
             * @description The due time, in epoch ms.
             */
            schedule_ts: number;
            /**
             * Format: int64
             * @description When the event was stored, in epoch ms.
             */
            published_ts: number;
            /** @description When the event expires, in epoch ms; null for never. */
            expires_ts: number | null;
            /** @description Identifies this delivery in an ack, nack, release or extend. */
            receipt: string;
            /**
             * Format: int64
             * @description The number of this delivery to the group, from 1.
             */
            attempt: number;
            /**
             * Format: int64
             * @description The event's place in its partition's delivery order.
             */
            position: number;
            /**
             * Format: int64
             * @description The time within which to ack, nack or extend.
             */
            lease_ms: number;
            /**
             * Format: int64
             * @description 1: claim the event before starting it. 2: also run it alone.
             */
            suspicion?: number;
            /**
             * Format: int64
             * @description When the lease began, on the leader's clock.
             */
            sent_ts?: number;
            /**
             * Format: int64
             * @description For how long the event must run alone, if not until it ends.
             */
            alone_ms?: number;
            /** @description The event's key, as text. Events with the same key share a partition. */
            key?: string;
            /** @description The key in base64, in place of `key`. */
            key_base64?: string;
            /** @description The payload, as text. */
            payload?: string;
            /** @description The payload in base64, in place of `payload`. */
            payload_base64?: string;
            /**
             * Format: int64
             * @description The size of the whole payload.
             */
            payload_bytes: number;
            /** @description The headers. */
            meta: {
                [key: string]: string | number | boolean | components["schemas"]["Binary"] | null;
            };
        };
        /**
         * WorkerName
         * @description The process that handles events, as their stories show it.
         */
        WorkerName: {
            /** @description The member's host; may be empty. */
            host: string;
            /**
             * Format: int64
             * @description The process id.
             */
            pid: number;
            /** @description The name of the program or library; by default "http". */
            client?: string | null;
            /** @description Tells the workers of one process apart. */
            member?: string | null;
            /** @description Whether it claims suspects, and starts or releases other events within 200 ms. */
            cooperative?: boolean | null;
        };
        /**
         * Departure
         * @description A worker that stops, with the `serial` and `received` that its next pull would have.
         */
        Departure: {
            /** @description The `worker` of the pulls. */
            worker: components["schemas"]["WorkerName"];
            /**
             * Format: int64
             * @description The number of this worker's pull, which grows with each request.
             */
            serial: number;
            /**
             * Format: int64
             * @description The `serial` of the last pull whose response has arrived, or 0.
             */
            received: number;
        };
        /**
         * Leases
         * @description The receipts of events that the caller still holds.
         */
        Leases: {
            /** @description The `receipt` of each delivery. */
            receipts: string[];
            /** @description The `worker` of the pull. A lease that another worker now has is then left alone. */
            worker?: components["schemas"]["WorkerName"] | null;
        };
        /**
         * Receipts
         * @description The receipts of pulled events.
         */
        Receipts: {
            /** @description The `receipt` of each delivery. */
            receipts: string[];
            /** @description The `worker` of the pull. The status is then 409 if another worker has been given some of the events since. Their acks still count. */
            worker?: components["schemas"]["WorkerName"] | null;
        };
        /**
         * Stopping
         * @description The extended leases whose jobs are to stop. Release each once its work has ended.
         */
        Stopping: {
            /** @description The receipts of the jobs that are to stop. */
            stop: string[];
        };
        /**
         * Extension
         * @description Deliveries whose leases should last for at least `lease` from now.
         *
         *     With `wait`, the node asks each leader once, and waits at most that long for it, or 3 s.
         */
        Extension: {
            /** @description How long from now the leases should last, at least. Seconds, or text such as "1h30m". */
            lease: number | string;
            /** @description How long to wait for the leaders of the partitions, at most 3 s. Seconds, or text such as "1h30m". */
            wait?: (number | string) | null;
            /** @description The `receipt` of each delivery. */
            receipts: string[];
            /** @description The `worker` of the pull. A lease that another worker now has is then left alone. */
            worker?: components["schemas"]["WorkerName"] | null;
        };
        /**
         * RenewalInterval
         * @description How rarely a worker may extend its leases while its next watch is open.
         */
        RenewalInterval: {
            /**
             * Format: int64
             * @description 60 % of `lease_grace`, or 0 if this node cannot watch now.
             */
            interval_ms: number;
        };
        /**
         * JobProgress
         * @description How far running jobs are.
         */
        JobProgress: {
            /** @description Any JSON value of up to 4 KiB. */
            progress: unknown;
            /** @description The `receipt` of each delivery. */
            receipts: string[];
            /** @description The `worker` of the pull. */
            worker?: components["schemas"]["WorkerName"] | null;
        };
        /**
         * GroupControls
         * @description A consumer group's pause, limits and retry settings.
         *
         *     A limit of None is no limit, and a retry setting of None is the topic's.
         *
         *     Attributes:
         *         paused_ms: When the group was paused, in epoch ms.
         *         rate: The deliveries per second to all members together.
         *         concurrency: The events that all members together may hold unacknowledged.
         *         handler_rate: The `group_rate` of a worker's handler. It is the `rate` unless that was set.
         *         key_rate: The deliveries per second of each key, in a fair group.
         *         key_concurrency: The unacknowledged events of each key, in a fair group.
         *         reconnect_grace_ms: How long leases outlast a broken connection; None for the node's setting.
         *         history: Whether stories keep each attempt, with its worker and its times.
         */
        GroupControls: {
            /** @description Whether the group is paused. */
            paused: boolean;
            /** @description When the group was paused, in epoch ms; null if it is not. */
            paused_ms: number | null;
            /** @description Why the group is paused; may be empty. */
            pause_reason: string;
            /** @description The most deliveries per second to all members; null for no limit. */
            rate: number | null;
            /** @description The most unacknowledged events of all members together; null for no limit. */
            concurrency: number | null;
            /** @description The failures that make an event a dead letter; null for the topic's. */
            max_attempts: number | null;
            /** @description The time within which to ack a delivery; null for the topic's. */
            ack_timeout_ms: number | null;
            /** @description The wait before the first retry; null for the topic's. */
            backoff_ms: number | null;
            /** @description The longest wait before a retry; null for the topic's. */
            backoff_max_ms: number | null;
            /** @description The `group_rate` of a worker's handler, which applies unless `rate` is set. */
            handler_rate: number | null;
            /** @description In a fair group, the most deliveries per second of each key. */
            key_rate: number | null;
            /** @description In a fair group, the most unacknowledged events of each key. */
            key_concurrency: number | null;
            /** @description How long leases outlast a broken connection; null for the node's. */
            reconnect_grace_ms: number | null;
            /** @description Whether stories keep each attempt, with its worker and its times. */
            history: boolean;
        };
        /**
         * GroupChange
         * @description The limits and retry settings to change. Null removes one.
         */
        GroupChange: {
            /** @description Settings by name: `rate`, `concurrency`, `key_rate`, `key_concurrency`, or a retry setting such as `max_attempts`. Durations may be text such as "5m". */
            settings: {
                [key: string]: boolean | number | string | null;
            };
        };
        /**
         * Story
         * @description An event, and once it has fired, its outcome in each group.
         *
         *     It is `withdrawn` if no group receives it, including those that are created later.
         */
        Story: {
            /** @description The event's id. */
            message_id: string;
            /**
             * @description Whether the event still waits, has come due, or was cancelled.
             * @enum {string}
             */
            state: "pending" | "fired" | "cancelled";
            /**
             * Format: int64
             * @description The partition's number, from 0.
             */
            partition: number;
            /**
             * Format: int64
             * @description The event's place in its partition's publish order.
             */
            offset: number;
            /**
             * Format: int64
             * @description The due time, in epoch ms.
             */
            schedule_ts: number;
            /**
             * Format: int64
             * @description When the event was stored, in epoch ms.
             */
            published_ts: number;
            /** @description When the event expires, in epoch ms; null for never. */
            expires_ts: number | null;
            /** @description The event's place in its partition's delivery order. */
            position: number | null;
            /** @description When the event fired, in epoch ms. */
            fired_ts: number | null;
            /** @description Whether no group receives the event, including those that are created later. */
            withdrawn: boolean;
            /** @description The outcome in each group; empty unless the event has fired. */
            groups: components["schemas"]["GroupOutcome"][];
            /** @description The job's status in the group that needs attention most. */
            status: string | null;
            /** @description Whether the event is cancelled, or its job has ended in each of `groups`. */
            has_ended: boolean;
            /** @description The event's key, as text. Events with the same key share a partition. */
            key?: string;
            /** @description The key in base64, in place of `key`. */
            key_base64?: string;
            /** @description The payload, as text. */
            payload?: string;
            /** @description The payload in base64, in place of `payload`. */
            payload_base64?: string;
            /**
             * Format: int64
             * @description The size of the whole payload.
             */
            payload_bytes: number;
            /** @description The headers. */
            meta: {
                [key: string]: string | number | boolean | components["schemas"]["Binary"] | null;
            };
            /** @description The job's name, which is its header `task`. */
            task?: string;
            /** @description The start of a Celery or Django task's arguments, as text. */
            arguments?: string;
        };
        /**
         * GroupOutcome
         * @description What became of a fired event in one consumer group.
         */
        GroupOutcome: {
            /** @description The consumer group's name. */
            group: string;
            /**
             * @description What became of the event in this group.
             * @enum {string}
             */
            state: "waiting" | "running" | "retrying" | "acked" | "expired" | "withdrawn" | "stopped" | "dead" | "skipped" | "finished";
            /**
             * Format: int64
             * @description The running attempt, or the next one of a retry; otherwise 0.
             */
            attempt: number;
            /** @description When the retry is due, in epoch ms. */
            next_ts: number | null;
            /** @description The member that has or had the event, if known. */
            worker: components["schemas"]["WorkerInfo"] | null;
            /** @description The id of the event's dead letter. */
            letter_id: string | null;
            /** @description What became of the dead letter; null if unknown. */
            letter_state: ("listed" | "redriven" | "purged") | null;
            /** @description The last ten failed attempts, oldest first. */
            failures: components["schemas"]["FailedAttempt"][];
            /** @description Whether the group is paused, so that it starts no attempt. */
            paused: boolean;
            /** @description Whether the event waits, and its key is at its limit. */
            key_limited: boolean;
            /** @description What else keeps the group from being sent the event now, or null. */
            held_by: string | null;
            /** @description When the running attempt began, in epoch ms, if that is known. */
            started_ts: number | null;
            /** @description When a stop of the running attempt was requested, in epoch ms. */
            stop_ts: number | null;
            /** @description The user who requested that stop. */
            stopped_by: string | null;
            /** @description The last ten attempts that have ended, if the group has `history`. */
            attempts: components["schemas"]["Attempt"][];
            /** @description What is known of the job: failed, lost, terminated, retrying, purged, retried, expired, running, waiting, cancelled, succeeded, ignored, unknown, skipped. Later versions may add others. */
            status: string | null;
            /** @description A succeeded job's result, which is any JSON value; otherwise null. */
            result: unknown;
            /**
             * Format: int64
             * @description The size of the result, or 0. If `result` is null all the same, the story had no room for it: ask with `group`.
             */
            result_bytes: number;
            /** @description A running job's latest progress, which is any JSON value, or null. */
            progress: unknown;
        };
        /**
         * WorkerInfo
         * @description The group member that was given an event; see `GroupMember`.
         */
        WorkerInfo: {
            /** @description The name that the member's client gave. */
            client: string;
            /** @description The member's id across nodes; may be empty. */
            member: string;
            /** @description The member's host; may be empty. */
            host: string;
            /**
             * Format: int64
             * @description The member's process id; 0 if unknown.
             */
            pid: number;
        };
        /**
         * FailedAttempt
         * @description A delivery that was nacked, timed out, crashed its consumer, or was reported as failed.
         *
         *     The exception's type, place and traceback are empty if the consumer reported none. `counts` is
         *     false if the attempt did not count towards `max_attempts`.
         */
        FailedAttempt: {
            /**
             * Format: int64
             * @description The number of this delivery to the group, from 1.
             */
            attempt: number;
            /**
             * Format: int64
             * @description When the attempt failed, in epoch ms.
             */
            failed_ts: number;
            /** @description Why the attempt failed. */
            reason: string;
            /** @description The exception's type; may be empty. */
            error_type: string;
            /** @description Where the exception was raised; may be empty. */
            error_place: string;
            /** @description The exception's traceback, without its middle if over 8,192 characters. */
            traceback: string;
            /** @description Whether the attempt counts towards `max_attempts`. */
            counts: boolean;
            /** @description The member that has or had the event, if known. */
            worker: components["schemas"]["WorkerInfo"] | null;
        };
        /**
         * Attempt
         * @description An attempt that has ended, in a group with the setting `history`.
         *
         *     Attributes:
         *         ended_as: What its worker has reported, such as "succeeded"; "started" if it was acked before
         *             it ran, and has reported no end; or else the reason for a repeat, such as "worker_lost".
         *         started_ts: When it began, in epoch ms; None if that is not known.
         *         is_exact: Whether the worker has measured the times. Otherwise they are those of its lease.
         */
        Attempt: {
            /**
             * Format: int64
             * @description The attempt's number.
             */
            attempt: number;
            /** @description How it has ended: as a job does, or with the reason for a repeat. */
            ended_as: string;
            /** @description When it began, in epoch ms, if that is known. */
            started_ts: number | null;
            /** @description How long it ran, if that is known. */
            duration_ms: number | null;
            /** @description Whether the worker has measured the times, which are otherwise its lease's. */
            is_exact: boolean;
            /** @description The member that has or had the event, if known. */
            worker: components["schemas"]["WorkerInfo"] | null;
        };
        /**
         * GroupEventPage
         * @description A page of a group's events. The listing is complete only when `next` is null.
         */
        GroupEventPage: {
            /** @description The events. */
            events: components["schemas"]["GroupEvent"][];
            /** @description The `cursor` with which to continue; null at the end. */
            next: string | null;
        };
        /**
         * GroupEvent
         * @description An event in a listing of a group's jobs. Its `outcome` has only the last failure.
         */
        GroupEvent: {
            /** @description The event's id. */
            message_id: string;
            /**
             * @description Whether the event still waits, has come due, or was cancelled.
             * @enum {string}
             */
            state: "pending" | "fired" | "cancelled";
            /**
             * Format: int64
             * @description The partition's number, from 0.
             */
            partition: number;
            /**
             * Format: int64
             * @description The event's place in its partition's publish order.
             */
            offset: number;
            /**
             * Format: int64
             * @description The due time, in epoch ms.
             */
            schedule_ts: number;
            /**
             * Format: int64
             * @description When the event was stored, in epoch ms.
             */
            published_ts: number;
            /** @description When the event expires, in epoch ms; null for never. */
            expires_ts: number | null;
            /**
             * Format: int64
             * @description The event's place in its partition's delivery order.
             */
            position: number;
            /** @description What the group is doing with the event. */
            outcome: components["schemas"]["GroupOutcome"];
            /** @description The event's key, as text. Events with the same key share a partition. */
            key?: string;
            /** @description The key in base64, in place of `key`. */
            key_base64?: string;
            /** @description The payload, as text. */
            payload?: string;
            /** @description The payload in base64, in place of `payload`. */
            payload_base64?: string;
            /**
             * Format: int64
             * @description The size of the whole payload.
             */
            payload_bytes: number;
            /** @description The headers. */
            meta: {
                [key: string]: string | number | boolean | components["schemas"]["Binary"] | null;
            };
            /** @description The job's name, which is its header `task`. */
            task?: string;
            /** @description The start of a Celery or Django task's arguments, as text. */
            arguments?: string;
        };
        /**
         * DeadLetterPage
         * @description A page of dead letters. The listing is complete only when `next` is null.
         */
        DeadLetterPage: {
            /** @description The dead letters. */
            dead_letters: components["schemas"]["DeadLetter"][];
            /** @description The `cursor` with which to continue; null at the end. */
            next: string | null;
        };
        /**
         * DeadLetter
         * @description An event that ran out of attempts. `failure` is null if it was published as a dead letter.
         */
        DeadLetter: {
            /** @description The event's id. */
            message_id: string;
            /**
             * @description Whether the event still waits, has come due, or was cancelled.
             * @enum {string}
             */
            state: "pending" | "fired" | "cancelled";
            /**
             * Format: int64
             * @description The partition's number, from 0.
             */
            partition: number;
            /**
             * Format: int64
             * @description The event's place in its partition's publish order.
             */
            offset: number;
            /**
             * Format: int64
             * @description The due time, in epoch ms.
             */
            schedule_ts: number;
            /**
             * Format: int64
             * @description When the event was stored, in epoch ms.
             */
            published_ts: number;
            /** @description When the event expires, in epoch ms; null for never. */
            expires_ts: number | null;
            /**
             * Format: int64
             * @description The event's place in its partition's delivery order.
             */
            position: number;
            /** @description Why the event became a dead letter, and where it came from. */
            failure: components["schemas"]["FailureInfo"] | null;
            /** @description The failure's exception type and place, without the details of one event. */
            cause: string;
            /** @description The event's key, as text. Events with the same key share a partition. */
            key?: string;
            /** @description The key in base64, in place of `key`. */
            key_base64?: string;
            /** @description The payload, as text. */
            payload?: string;
            /** @description The payload in base64, in place of `payload`. */
            payload_base64?: string;
            /**
             * Format: int64
             * @description The size of the whole payload.
             */
            payload_bytes: number;
            /** @description The headers. */
            meta: {
                [key: string]: string | number | boolean | components["schemas"]["Binary"] | null;
            };
            /** @description The job's name, which is its header `task`. */
            task?: string;
            /** @description The start of a Celery or Django task's arguments, as text. */
            arguments?: string;
        };
        /**
         * FailureInfo
         * @description The failure reason and origin of a dead letter. Each field is stored as a header.
         *
         *     The exception's fields are stored only if they are known, under names that start with `chronos.`.
         */
        FailureInfo: {
            /** @description Why the last attempt failed. */
            reason: string;
            /** @description The consumer group's name. */
            group: string;
            /**
             * Format: int64
             * @description The number of deliveries that failed.
             */
            attempts: number;
            /** @description The topic's name. */
            topic: string;
            /**
             * Format: int64
             * @description The partition's number, from 0.
             */
            partition: number;
            /**
             * Format: int64
             * @description The event's place in its partition's publish order.
             */
            offset: number;
            /** @description The event's id. */
            message_id: string;
            /**
             * Format: int64
             * @description The due time, in epoch ms.
             */
            schedule_ts: number;
            /** @description The exception's type; may be empty. */
            error_type: string;
            /** @description Where the exception was raised; may be empty. */
            error_place: string;
            /** @description The exception's traceback, without its middle if over 8,192 characters. */
            traceback: string;
        };
        /**
         * Affected
         * @description The result of a bulk change. If `more` is true, repeat it with `next` as `cursor`.
         */
        Affected: {
            /**
             * Format: int64
             * @description The number of items that match or were changed.
             */
            count: number;
            /**
             * Format: int64
             * @description The number of matching items that could not be changed.
             */
            skipped: number;
            /** @description Whether the change is unfinished. */
            more: boolean;
            /** @description The `cursor` with which to continue; null at the end. */
            next: string | null;
        };
        /**
         * SchedulePage
         * @description A page of schedules. The listing is complete only when `next` is null.
         */
        SchedulePage: {
            /** @description The schedules. */
            schedules: components["schemas"]["Schedule"][];
            /** @description The `cursor` with which to continue; null at the end. */
            next: string | null;
        };
        /**
         * Schedule
         * @description A recurring schedule. `next_runs` excludes jitter, and is empty while it is paused.
         */
        Schedule: {
            /** @description The name. */
            name: string;
            /** @description The topic's name. */
            topic: string;
            /** @description The cron expression. */
            cron: string | null;
            /** @description The interval; null for a cron schedule. */
            every_ms: number | null;
            /** @description The IANA time zone of the cron expression. */
            tz: string;
            /**
             * @description What to do with a local time that daylight saving omits.
             * @enum {string}
             */
            gap: "auto" | "skip" | "shift";
            /**
             * @description What to do with a local time that daylight saving repeats.
             * @enum {string}
             */
            fold: "auto" | "first" | "last" | "both";
            /** @description When the schedule starts, in epoch ms. */
            start_ms: number | null;
            /** @description When the schedule ends, in epoch ms. */
            end_ms: number | null;
            /**
             * Format: int64
             * @description The most by which an occurrence is delayed, to spread load.
             */
            jitter_ms: number;
            /** @description The missed occurrences to publish: "all", "latest", "none" or a maximum age. */
            catch_up: string;
            /** @description Whether the schedule is paused. */
            paused: boolean;
            /**
             * Format: int64
             * @description Increases when the schedule changes.
             */
            generation: number;
            /**
             * Format: int64
             * @description When the schedule was stored, in epoch ms.
             */
            put_ts: number;
            /** @description The next occurrence in epoch ms, if there is one. */
            next_ts: number | null;
            /** @description The next occurrences, in epoch ms. */
            next_runs: number[];
            /** @description The latest past occurrence since the schedule was changed or resumed, in epoch ms. */
            last_ts: number | null;
            /** @description The id of the event of `last_ts`, which exists unless that run was skipped. */
            last_id: string | null;
            /** @description Why the schedule may not run at the local times that it suggests. */
            warning: string | null;
            /** @description How long after its due time each event expires, in ms; null for never. */
            expires_after_ms: number | null;
            /**
             * @description Whether a run is skipped while the previous one is unfinished.
             * @enum {string}
             */
            overlap: "allow" | "skip";
            /** @description The job's name, which is its header `task`. */
            task?: string;
            /** @description The start of a Celery or Django task's arguments, as text. */
            arguments?: string;
            /** @description The event's key, as text. Events with the same key share a partition. */
            key?: string;
            /** @description The key in base64, in place of `key`. */
            key_base64?: string;
            /** @description The payload, as text. */
            payload?: string;
            /** @description The payload in base64, in place of `payload`. */
            payload_base64?: string;
            /**
             * Format: int64
             * @description The size of the whole payload.
             */
            payload_bytes: number;
            /** @description The headers. */
            meta: {
                [key: string]: string | number | boolean | components["schemas"]["Binary"] | null;
            };
        };
        /**
         * Triggered
         * @description The event that a schedule has published on request.
         */
        Triggered: {
            /** @description The event's id. */
            message_id: string;
        };
        /**
         * Identity
         * @description The caller's user, which is null without a login, and the node's clock.
         */
        Identity: {
            /** @description Whether the node requires authentication. */
            login_required: boolean;
            /** @description The caller's user; null without a login. */
            user: string | null;
            /**
             * Format: int64
             * @description The node's clock, in epoch ms.
             */
            now_ms: number;
        };
    };
    responses: never;
    parameters: never;
    requestBodies: never;
    headers: never;
    pathItems: never;
}
export type $defs = Record<string, never>;
export interface operations {
    list_topics: {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["TopicsReply"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    get_topic: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["TopicInfo"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    create_topic: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody?: {
            content: {
                "application/json": {
                    /**
                     * Format: int64
                     * @description The number of partitions.
                     * @default 1
                     */
                    partitions?: number;
                    /** @description Topic settings by name. Requests also take text such as "5m", "10GB" or "all". */
                    settings?: {
                        [key: string]: number | boolean | string;
                    };
                };
            };
        };
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["TopicInfo"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    delete_topic: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            204: {
                headers: {
                    [name: string]: unknown;
                };
                content?: never;
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    update_topic: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["TopicChange"];
            };
        };
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["TopicInfo"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    list_events: {
        parameters: {
            query?: {
                /** @description Text that the id, key, headers or payload must contain, in any case. */
                contains?: string;
                /** @description The most items to return. */
                limit?: number;
                /** @description The `next` of the previous page. */
                cursor?: string;
                /** @description Cut payloads to this many bytes. */
                max_payload?: number;
                /** @description The event's key, as text. Events with the same key share a partition. */
                key?: string | number;
                /** @description The key in base64, in place of `key`. */
                key_base64?: string;
                /** @description The start of the range, inclusive. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                start?: number | string;
                /** @description The end of the range, exclusive. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                end?: number | string;
                /** @description The job's name, which is its header `task`. The job's name: the exact value of its header `task`. */
                task?: string;
            };
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["EventPage"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    publish_batch: {
        parameters: {
            query?: {
                /** @description The replicas to wait for. The default is the topic's setting. */
                acks?: "all" | "leader" | "quorum";
                /** @description Whether to replace pending events that have the same ids. */
                replace?: boolean;
                /** @description With `replace`, the time within which the event or a replacement of it is due. Seconds, or text such as "1h30m". */
                max_wait?: number | string;
                /** @description Store nothing while the id is pending, and otherwise a new event. */
                if_pending?: "keep";
                /** @description Whether `replace` or `if_pending` applies to an earlier event until it is due, which is the default, or until a handler has started it. */
                until?: "due" | "started";
                /** @description Whether the node waits up to 10 s for a partition that is full or has no leader. */
                retry?: boolean;
            };
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["NewEvents"];
            };
        };
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["PublishedBatch"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    get_event_by_query: {
        parameters: {
            query: {
                /** @description Cut payloads to this many bytes. */
                max_payload?: number;
                /** @description The event's key, as text. Events with the same key share a partition. */
                key?: string | number;
                /** @description The key in base64, in place of `key`. */
                key_base64?: string;
                /** @description The event's id. */
                message_id: string;
            };
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Event"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    cancel_event_by_query: {
        parameters: {
            query: {
                /** @description The partition's number, from 0. */
                partition?: number;
                /** @description The event's place in its partition's publish order. */
                offset?: number;
                /** @description Whether to withdraw due events too, from the groups that have not started them. */
                queued?: boolean;
                /** @description Whether to do what `queued` does, and also stop the retries that wait. */
                retries?: boolean;
                /** @description Whether to do what `retries` does, and also stop the attempts that are running. */
                running?: boolean;
                /** @description The event's key, as text. Events with the same key share a partition. */
                key?: string | number;
                /** @description The key in base64, in place of `key`. */
                key_base64?: string;
                /** @description The event's id. */
                message_id: string;
            };
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Changed"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    reschedule_event_by_query: {
        parameters: {
            query: {
                /** @description The partition's number, from 0. */
                partition?: number;
                /** @description The event's place in its partition's publish order. */
                offset?: number;
                /** @description The event's key, as text. Events with the same key share a partition. */
                key?: string | number;
                /** @description The key in base64, in place of `key`. */
                key_base64?: string;
                /** @description The event's id. */
                message_id: string;
            };
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody?: {
            content: {
                "application/json": components["schemas"]["NewTime"];
            };
        };
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Changed"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    count_events: {
        parameters: {
            query?: {
                /** @description The event's key, as text. Events with the same key share a partition. */
                key?: string | number;
                /** @description The key in base64, in place of `key`. */
                key_base64?: string;
                /** @description The start of the range, inclusive. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                start?: number | string;
                /** @description The end of the range, exclusive. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                end?: number | string;
                /** @description The job's name, which is its header `task`. The job's name: the exact value of its header `task`. */
                task?: string;
            };
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Count"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    cancel_events: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody?: {
            content: {
                "application/json": {
                    /**
                     * @description Confirms that a request without a filter applies to everything.
                     * @default false
                     */
                    all?: boolean;
                    /**
                     * @description Whether to report the effect without changing anything.
                     * @default false
                     */
                    dry_run?: boolean;
                    /**
                     * @description The `next` of the previous page.
                     * @default
                     */
                    cursor?: string;
                    /**
                     * @description Whether to withdraw due events too, from the groups that have not started them.
                     * @default false
                     */
                    queued?: boolean;
                    /**
                     * @description Whether to do what `queued` does, and also stop the retries that wait.
                     * @default false
                     */
                    retries?: boolean;
                    /**
                     * @description Whether to do what `retries` does, and also stop the attempts that are running.
                     * @default false
                     */
                    running?: boolean;
                    /** @description The id of a bulk cancel, which undoes exactly that one. */
                    cancel_id?: string | null;
                    /** @description The event's key, as text. Events with the same key share a partition. */
                    key?: string | number | null;
                    /** @description The key in base64, in place of `key`. */
                    key_base64?: string | null;
                    /** @description The start of the range, inclusive. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                    start?: (number | string) | null;
                    /** @description The end of the range, exclusive. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                    end?: (number | string) | null;
                    /** @description The job's name, which is its header `task`. The job's name: the exact value of its header `task`. */
                    task?: string | null;
                };
            };
        };
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Cancelled"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    replay: {
        parameters: {
            query?: {
                /** @description The order of the replay, and what `start` and `end` refer to. */
                by?: "cancelled" | "fired" | "offset" | "published" | "scheduled";
                /** @description Whether to reverse the order. */
                newest_first?: boolean;
                /** @description The partition's number, from 0. */
                partition?: number;
                /** @description Text that the id, key, headers or payload must contain, in any case. */
                contains?: string;
                /** @description Whether to add each event's `status`, `reason` and `cause`. */
                outcomes?: boolean;
                /** @description Only the events with this status. Separate several with commas. */
                status?: string;
                /** @description The most items to return. */
                limit?: number;
                /** @description The `next` of the previous page. */
                cursor?: string;
                /** @description Cut payloads to this many bytes. */
                max_payload?: number;
                /** @description The event's key, as text. Events with the same key share a partition. */
                key?: string | number;
                /** @description The key in base64, in place of `key`. */
                key_base64?: string;
                /** @description The start of the range, inclusive. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                start?: number | string;
                /** @description The end of the range, exclusive. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                end?: number | string;
                /** @description The job's name, which is its header `task`. The job's name: the exact value of its header `task`. */
                task?: string;
            };
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["ReplayedPage"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    pull: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
                /** @description The consumer group's name. */
                group: string;
            };
            cookie?: never;
        };
        requestBody?: {
            content: {
                "application/json": {
                    /**
                     * Format: int64
                     * @description The most items to return.
                     * @default 1
                     */
                    limit?: number;
                    /**
                     * @description How long to wait for the first event, at most 60 s. Seconds, or text such as "1h30m".
                     * @default 0
                     */
                    wait?: number | string;
                    /** @description How the group's members share its events. */
                    mode?: ("fair" | "keyed" | "shared") | null;
                    /**
                     * @description Where a new group starts: "earliest", "latest" or a time. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now".
                     * @default earliest
                     */
                    start?: number | string;
                    /** @description The process to name in the stories of the events. */
                    worker?: components["schemas"]["WorkerName"] | null;
                    /**
                     * Format: int64
                     * @description The number of this worker's pull, which grows with each request.
                     * @default 0
                     */
                    serial?: number;
                    /** @description The `serial` of the last pull whose response has arrived, or 0. */
                    received?: number | null;
                    /** @description Receipts to ack first. */
                    acks?: string[] | null;
                };
            };
        };
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Deliveries"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    leave: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
                /** @description The consumer group's name. */
                group: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["Departure"];
            };
        };
        responses: {
            /** @description Success. */
            204: {
                headers: {
                    [name: string]: unknown;
                };
                content?: never;
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    claim: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
                /** @description The consumer group's name. */
                group: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["Leases"];
            };
        };
        responses: {
            /** @description Success. */
            204: {
                headers: {
                    [name: string]: unknown;
                };
                content?: never;
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    ack: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
                /** @description The consumer group's name. */
                group: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["Receipts"];
            };
        };
        responses: {
            /** @description Success. */
            204: {
                headers: {
                    [name: string]: unknown;
                };
                content?: never;
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    nack: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
                /** @description The consumer group's name. */
                group: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": {
                    /** @description The time until the next attempt, in place of the topic's backoff. Seconds, or text such as "1h30m". */
                    delay?: (number | string) | null;
                    /**
                     * @description Why the attempt failed. The first 1,024 characters are kept.
                     * @default
                     */
                    reason?: string;
                    /**
                     * @description Whether to end the retries and make the events dead letters.
                     * @default false
                     */
                    dead_letter?: boolean;
                    /**
                     * @description Whether the attempt counts towards `max_attempts`.
                     * @default true
                     */
                    counts?: boolean;
                    /**
                     * @description The exception's type; may be empty.
                     * @default
                     */
                    error_type?: string;
                    /**
                     * @description Where the exception was raised; may be empty.
                     * @default
                     */
                    error_place?: string;
                    /**
                     * @description The exception's traceback, without its middle if over 8,192 characters.
                     * @default
                     */
                    traceback?: string;
                    /** @description The `receipt` of each delivery. */
                    receipts: string[];
                    /** @description The `worker` of the pull. A lease that another worker now has is then left alone. */
                    worker?: components["schemas"]["WorkerName"] | null;
                };
            };
        };
        responses: {
            /** @description Success. */
            204: {
                headers: {
                    [name: string]: unknown;
                };
                content?: never;
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    release: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
                /** @description The consumer group's name. */
                group: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": {
                    /**
                     * @description Whether a handler had the events. Only then does their `attempt` grow.
                     * @default false
                     */
                    started?: boolean;
                    /** @description The `receipt` of each delivery. */
                    receipts: string[];
                    /** @description The `worker` of the pull. A lease that another worker now has is then left alone. */
                    worker?: components["schemas"]["WorkerName"] | null;
                };
            };
        };
        responses: {
            /** @description Success. */
            204: {
                headers: {
                    [name: string]: unknown;
                };
                content?: never;
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    extend: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
                /** @description The consumer group's name. */
                group: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["Extension"];
            };
        };
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Stopping"];
                };
            };
            /** @description Success. */
            204: {
                headers: {
                    [name: string]: unknown;
                };
                content?: never;
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    watch_leases: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
                /** @description The consumer group's name. */
                group: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": {
                    /** @description The `worker` of the pulls. */
                    worker: components["schemas"]["WorkerName"];
                    /**
                     * @description How long to wait for news, at most 60 s. Seconds, or text such as "1h30m".
                     * @default 0
                     */
                    wait?: number | string;
                };
            };
        };
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["RenewalInterval"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    report: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
                /** @description The consumer group's name. */
                group: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": {
                    /**
                     * @description How the jobs have ended.
                     * @enum {unknown}
                     */
                    status: "cancelled" | "expired" | "failed" | "ignored" | "retried" | "succeeded" | "terminated";
                    /** @description Any JSON value of up to 1 MiB, for a single receipt. */
                    result?: unknown;
                    /**
                     * @description Why the jobs have not succeeded. The first 1,024 characters are kept.
                     * @default
                     */
                    reason?: string;
                    /**
                     * @description The exception's type; may be empty.
                     * @default
                     */
                    error_type?: string;
                    /**
                     * @description Where the exception was raised; may be empty.
                     * @default
                     */
                    error_place?: string;
                    /**
                     * @description The exception's traceback, without its middle if over 8,192 characters.
                     * @default
                     */
                    traceback?: string;
                    /** @description The `receipt` of each delivery. */
                    receipts: string[];
                    /** @description The `worker` of the pull. */
                    worker?: components["schemas"]["WorkerName"] | null;
                };
            };
        };
        responses: {
            /** @description Success. */
            204: {
                headers: {
                    [name: string]: unknown;
                };
                content?: never;
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    set_progress: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
                /** @description The consumer group's name. */
                group: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["JobProgress"];
            };
        };
        responses: {
            /** @description Success. */
            204: {
                headers: {
                    [name: string]: unknown;
                };
                content?: never;
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    create_group: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
                /** @description The consumer group's name. */
                group: string;
            };
            cookie?: never;
        };
        requestBody?: {
            content: {
                "application/json": {
                    /** @description How the group's members share its events. */
                    mode?: ("fair" | "kafka" | "keyed" | "ordered" | "shared") | null;
                    /**
                     * @description Where a new group starts: "earliest", "latest" or a time. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now".
                     * @default earliest
                     */
                    start?: number | string;
                };
            };
        };
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["GroupControls"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    update_group: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
                /** @description The consumer group's name. */
                group: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["GroupChange"];
            };
        };
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["GroupControls"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    get_story: {
        parameters: {
            query: {
                /** @description Cut payloads to this many bytes. */
                max_payload?: number;
                /** @description The event's key, as text. Events with the same key share a partition. */
                key?: string | number;
                /** @description The key in base64, in place of `key`. */
                key_base64?: string;
                /** @description The event's id. */
                message_id: string;
                /** @description The partition's number, from 0. */
                partition?: number;
                /** @description The event's place in its partition's publish order. */
                offset?: number;
                /** @description The only group to describe and to wait for. */
                group?: string;
                /** @description How long to wait for the job's end, at most 60 s. Seconds, or text such as "1h30m". */
                wait?: number | string;
            };
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Story"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    list_group_events: {
        parameters: {
            query?: {
                /** @description Whether the event still waits, has come due, or was cancelled. */
                state?: "retrying" | "running";
                /** @description Only the jobs with this status: running, retrying, failed or lost. Separate several with commas. */
                status?: string;
                /** @description Whether the earliest due time comes first, or the longest running time. */
                order?: "due" | "longest";
                /** @description The most items to return. */
                limit?: number;
                /** @description The `next` of the previous page. */
                cursor?: string;
                /** @description Cut payloads to this many bytes. */
                max_payload?: number;
            };
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
                /** @description The consumer group's name. */
                group: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["GroupEventPage"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    list_dead_letters: {
        parameters: {
            query?: {
                /** @description The consumer group's name. */
                group?: string;
                /** @description Why the last attempt failed. */
                reason?: string;
                /** @description The failure's exception type and place, without the details of one event. */
                cause?: string;
                /** @description Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                before?: number | string;
                /** @description Only the events that failed at or after this time. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                since?: number | string;
                /** @description The job's name, which is its header `task`. The job's name: the exact value of its header `task`. */
                task?: string;
                /** @description Text that the id, key, headers or payload must contain, in any case. */
                contains?: string;
                /** @description Whether to reverse the order. */
                newest_first?: boolean;
                /** @description The most items to return. */
                limit?: number;
                /** @description The `next` of the previous page. */
                cursor?: string;
                /** @description Cut payloads to this many bytes. */
                max_payload?: number;
            };
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["DeadLetterPage"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    retry_dead_letters: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody?: {
            content: {
                "application/json": {
                    /** @description The consumer group's name. */
                    group?: string | null;
                    /** @description Why the last attempt failed. */
                    reason?: string | null;
                    /** @description The failure's exception type and place, without the details of one event. */
                    cause?: string | null;
                    /** @description Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                    before?: (number | string) | null;
                    /** @description Only the events that failed at or after this time. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                    since?: (number | string) | null;
                    /** @description The job's name, which is its header `task`. The job's name: the exact value of its header `task`. */
                    task?: string | null;
                    /** @description The ids of the dead letters, or of their original events. */
                    ids?: (string | number)[] | null;
                    /**
                     * @description Confirms that a request without a filter applies to everything.
                     * @default false
                     */
                    all?: boolean;
                    /**
                     * @description Whether to report the effect without changing anything.
                     * @default false
                     */
                    dry_run?: boolean;
                    /**
                     * @description The `next` of the previous page.
                     * @default
                     */
                    cursor?: string;
                };
            };
        };
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Affected"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    purge_dead_letters: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The topic's name. */
                topic: string;
            };
            cookie?: never;
        };
        requestBody?: {
            content: {
                "application/json": {
                    /** @description The consumer group's name. */
                    group?: string | null;
                    /** @description Why the last attempt failed. */
                    reason?: string | null;
                    /** @description The failure's exception type and place, without the details of one event. */
                    cause?: string | null;
                    /** @description Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                    before?: (number | string) | null;
                    /** @description Only the events that failed at or after this time. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                    since?: (number | string) | null;
                    /** @description The job's name, which is its header `task`. The job's name: the exact value of its header `task`. */
                    task?: string | null;
                    /** @description The ids of the dead letters, or of their original events. */
                    ids?: (string | number)[] | null;
                    /**
                     * @description Confirms that a request without a filter applies to everything.
                     * @default false
                     */
                    all?: boolean;
                    /**
                     * @description Whether to report the effect without changing anything.
                     * @default false
                     */
                    dry_run?: boolean;
                    /**
                     * @description The `next` of the previous page.
                     * @default
                     */
                    cursor?: string;
                };
            };
        };
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Affected"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    list_schedules: {
        parameters: {
            query?: {
                /** @description The number of upcoming occurrences to return. */
                runs?: number;
                /** @description The most items to return. */
                limit?: number;
                /** @description The `next` of the previous page. */
                cursor?: string;
                /** @description Cut payloads to this many bytes. */
                max_payload?: number;
            };
            header?: never;
            path?: never;
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["SchedulePage"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    get_schedule: {
        parameters: {
            query?: {
                /** @description The number of upcoming occurrences to return. */
                runs?: number;
            };
            header?: never;
            path: {
                /** @description The name. */
                name: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Schedule"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    put_schedule: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The name. */
                name: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": {
                    /** @description The topic's name. */
                    topic: string;
                    /** @description The cron expression. */
                    cron?: string | null;
                    /** @description The interval, in place of `cron`. Seconds, or text such as "1h30m". */
                    every?: (number | string) | null;
                    /**
                     * @description The IANA time zone of the cron expression.
                     * @default UTC
                     */
                    tz?: string;
                    /**
                     * @description What to do with a local time that daylight saving omits.
                     * @default auto
                     * @enum {unknown}
                     */
                    gap?: "auto" | "shift" | "skip";
                    /**
                     * @description What to do with a local time that daylight saving repeats.
                     * @default auto
                     * @enum {unknown}
                     */
                    fold?: "auto" | "both" | "first" | "last";
                    /**
                     * @description The missed occurrences to publish: "all", "latest", "none" or a maximum age. Seconds, or text such as "1h30m".
                     * @default all
                     */
                    catch_up?: number | string;
                    /**
                     * @description The most by which an occurrence is delayed, to spread load. Seconds, or text such as "1h30m".
                     * @default 0
                     */
                    jitter?: number | string;
                    /** @description When the schedule starts. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                    start?: (number | string) | null;
                    /** @description When the schedule ends. Epoch milliseconds, a time such as "2030-01-31T08:00Z", or "now". */
                    end?: (number | string) | null;
                    /** @description Whether the schedule is paused. */
                    paused?: boolean | null;
                    /** @description How long after its due time each event expires. Seconds, or text such as "1h30m". */
                    expires_after?: (number | string) | null;
                    /**
                     * @description Whether a run is skipped while the previous one is unfinished.
                     * @default allow
                     * @enum {unknown}
                     */
                    overlap?: "allow" | "skip";
                    /** @description The event's key, as text. Events with the same key share a partition. */
                    key?: string | number | null;
                    /** @description The key in base64, in place of `key`. */
                    key_base64?: string | null;
                    /** @description The payload, as text. */
                    payload?: string | null;
                    /** @description The payload in base64, in place of `payload`. */
                    payload_base64?: string | null;
                    /** @description Any JSON value as the payload, in place of `payload`. */
                    json?: unknown;
                    /** @description The headers. */
                    meta?: {
                        [key: string]: string | number | boolean | components["schemas"]["Binary"] | null;
                    };
                };
            };
        };
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Schedule"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    delete_schedule: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The name. */
                name: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            204: {
                headers: {
                    [name: string]: unknown;
                };
                content?: never;
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    pause_schedule: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The name. */
                name: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Schedule"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    resume_schedule: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The name. */
                name: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Schedule"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    trigger_schedule: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                /** @description The name. */
                name: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Triggered"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
    whoami: {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Success. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Identity"];
                };
            };
            /** @description An error. */
            503: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
            /** @description An error. */
            "4XX": {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/problem+json": components["schemas"]["ProblemDetails"];
                };
            };
        };
    };
}
