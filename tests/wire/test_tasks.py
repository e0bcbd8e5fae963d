"""A job's name and its arguments are read from whatever a publisher has stored."""

import json

import pytest

from chronosdb.wire.meta import encode_meta
from chronosdb.wire.tasks import arguments_of, task_of


def celery(args, kwargs):
    headers = {"argsrepr": args, "kwargsrepr": kwargs}
    return {"body_base64": "gASV", "content_type": "pickle", "headers": headers}


def django(args, kwargs):
    return {"task": "a.b", "queue_name": "q", "args": args, "kwargs": kwargs}


@pytest.mark.parametrize(
    ("value", "name"),
    [("a.b", "a.b"), ("é".encode(), "é"), ("", None), (7, None), ("x" * 513, None)],
)
def test_a_name_is_text_of_a_limited_length(value, name):
    assert task_of(encode_meta({"other": 1, "task": value})) == name


@pytest.mark.parametrize("meta", [b"", b"\xc1", b"\x91\x01", b"\x81\xa4task\xa1\xff"])
def test_malformed_headers_have_no_name(meta):
    assert task_of(meta) is None


@pytest.mark.parametrize(
    ("payload", "arguments"),
    [
        (celery("(7,)", "{}"), "7"),
        (celery("[7, 'Zürich']", "{'fast': True}"), "7, 'Zürich', {'fast': True}"),
        (celery("<hidden>", "{}"), "<hidden>"),
        (celery("()", "{}"), ""),
        (django([2**70, "é"], {"a": None}), f'{2**70}, "é", {{"a": null}}'),
        (django(["x" * 600], {}), '"' + "x" * 499 + "…"),
        ({"args": [1]}, None),
        ([1], None),
    ],
)
def test_arguments_are_shown_as_text(payload, arguments):
    assert arguments_of(json.dumps(payload, ensure_ascii=False).encode()) == arguments
