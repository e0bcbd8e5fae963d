"""The shop's only table, which both of its databases have."""

from django.db import models


class Order(models.Model):
    kind = models.TextField()
    confirmations = models.IntegerField(default=0)

    def __str__(self):
        return self.kind
