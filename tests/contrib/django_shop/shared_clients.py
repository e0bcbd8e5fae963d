"""A task whose clients are created when a worker's first call imports this module."""

import redis
from django.conf import settings
from django.core.cache import caches

from tests.contrib.django_shop.tasks import note, task

clients = [
    caches["default"],
    caches["redis"],
    redis.from_url(settings.CACHES["redis"]["LOCATION"], decode_responses=True),
]


@task
def warm(page):
    for client in clients:
        for part in range(20):
            client.set(key := f"{page}-{part}", key)
            assert client.get(key) == key
    note.func("done")
