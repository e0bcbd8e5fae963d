"""The shop's tasks."""

import asyncio
import logging
import multiprocessing
import time
from importlib import import_module

from django.core.cache import caches
from django.core.mail import send_mail
from django.db import transaction
from django.db.models import F
from django.urls import reverse
from django.utils import timezone, translation

from tests.contrib.django_shop.models import Order
from tests.contrib.django_site import FRAMEWORK
from tests.support.waiting import blocking_until as until

task = import_module(FRAMEWORK).task

THREADS = 4
#: The results of `place` whose transactions have committed.
placed = []


def place(kind, **options):
    result = confirm.using(**options).enqueue(Order.objects.create(kind=kind).pk, kind)
    transaction.on_commit(lambda: placed.append(result))


@task
def confirm(pk, kind):
    """Count a run in the order, and leave a trace in the archive even if there is no order."""
    Order.objects.using("archive").create(kind=kind)
    Order.objects.filter(pk=pk).update(confirmations=F("confirmations") + 1)


@task
def meet():
    """Hold a connection of the pool until every thread has one."""
    with transaction.atomic():
        caches["redis"].incr("arrived")
        return until(lambda: caches["redis"].get("arrived") == THREADS, 20)


def _wrong_answers(label):
    wrong = 0
    for cache in caches.all():
        for number in range(10):
            cache.set(key := f"{label}-{number}", key)
            wrong += cache.get(key) != key
    return wrong


@task
def price(label):
    return _wrong_answers(label)


@task
async def price_async(label):
    async def look(name):
        await caches[name].aget(label)

    await asyncio.gather(*(look(name) for name in caches))
    await Order.objects.using("archive").acount()
    return _wrong_answers(label)


@task
def greet(language):
    before = f"{translation.gettext('Monday')} {timezone.get_current_timezone_name()}"
    with translation.override(language), timezone.override("Asia/Tokyo"):
        time.sleep(0.02)
        return f"{before} {translation.gettext('Monday')}"


@task
def mail():
    return send_mail(reverse("order", args=["gift"]), "", "shop@example.com", ["a@example.com"])


@task
def convert():
    pool = multiprocessing.Pool(2)
    sizes = pool.map(abs, [-1, -2, -3])
    pool.close()
    pool.join()
    return sum(sizes)


@task
def charge():
    logging.getLogger("shop").info("charging a card")
    raise ConnectionRefusedError


@task
def note(kind):
    Order.objects.create(kind=kind)


@task
def clock():
    return time.time()
