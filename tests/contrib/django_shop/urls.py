"""A view that enqueues a task, and goes on working in its request's transaction."""

import time

from django.http import HttpResponse
from django.urls import path

from tests.contrib.django_shop.tasks import place


def order(_request, kind):
    place(kind)
    time.sleep(0.05)
    if kind == "declined":
        raise PermissionError
    return HttpResponse()


urlpatterns = [path("order/<kind>", order, name="order")]
