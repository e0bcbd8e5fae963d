"""A message comes out of an event's payload as it went in."""

import datetime as dt
import math
import uuid
from decimal import Decimal

import pytest

from chronosdb.contrib.celery.envelope import Envelope

PLAIN = [None, -(2**70), 0.1, 1e22, "\0é😀", {"nested": [1, True]}, "__type__"]
NOT_STRICT_JSON = [math.nan, -math.inf, "\ud800"]
KOMBUS_TYPES = [dt.datetime(2030, 1, 31, tzinfo=dt.UTC), Decimal("1.10"), uuid.UUID(int=7), b"\xff"]


@pytest.mark.parametrize("value", PLAIN + NOT_STRICT_JSON + KOMBUS_TYPES, ids=ascii)
def test_a_header_keeps_its_value_and_its_type(value):
    sent = Envelope(b"body", "application/json", "utf-8", {"custom": value}, {})
    assert repr(Envelope.decode(sent.encode().encode())) == repr(sent)
