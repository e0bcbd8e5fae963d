"""The consumer that exercises each group mode and integration, or why none does.

The steps of the public operations are in `tests/public/table.py`.
"""

#: The values are features of `pairs.FEATURES`.
EXERCISED = {
    "mode.ordered": "batches",
    "mode.shared": "async",
    "mode.keyed": "async",
    "mode.fair": "async",
    "contrib.celery": "celery",
    "contrib.django": "django",
}
EXEMPT = {
    "mode.kafka": "A Kafka group forbids splits. The consumer 'fetch' reads without one.",
    "contrib.otel": "It neither changes events nor reports on single ones.",
    "contrib.outbox": "Its relay publishes as any client does. Only `jobs` programs have one.",
}
