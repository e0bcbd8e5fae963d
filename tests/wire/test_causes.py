"""Failures share a cause if they differ only in the details of their events."""

import pytest

from chronosdb.wire.causes import cause_of

PYTHON = """Traceback (most recent call last):
  File "/app/first.py", line 1, in earlier
OSError: refused

During handling of the above exception, another exception occurred:

Traceback (most recent call last):
  File "/venv/lib/python3.11/site-packages/chronosdb/client/worker.py", line 9, in run
  File "/app/mail.py", line 12, in send
    post(url)
  File "/venv/lib/python3.11/site-packages/requests/api.py", line 115, in post
  File "/usr/lib/python3.11/socket.py", line 851, in create_connection
requests.ConnectionError: ann@example.com"""
NODE = """TypeError: x is undefined
    at parse (/srv/node_modules/lib/index.js:1:2)
    at async send (/srv/app/transport.js:41:13)
    at /srv/app/main.js:7:1"""


@pytest.mark.parametrize(
    ("reason", "traceback", "cause"),
    [
        ("ConnectionError: ann@example.com", "", "ConnectionError"),
        ("ConnectionError: bob", PYTHON, "ConnectionError at mail.py:12 in send"),
        (PYTHON, "", "requests.ConnectionError at mail.py:12 in send"),
        (NODE, "", "TypeError at transport.js:41 in async send"),
        ("OSError", '  File "/usr/lib/python3.11/os.py", line 2, in f', "OSError at os.py:2 in f"),
        ("HTTP 503 for order 123456: busy", "", "HTTP 503 for order …"),
        ("can't mail 'Ann' at ann@example.com", "", "can't mail … at …"),
        ("", "", ""),
    ],
)
def test_a_cause_is_the_type_and_the_innermost_place_in_the_application(reason, traceback, cause):
    assert cause_of(reason, traceback) == cause


def test_the_type_and_place_that_a_client_names_take_precedence():
    assert cause_of("late", PYTHON, "Timeout", "/srv/v7/a.py:3 in f") == "Timeout at a.py:3 in f"
