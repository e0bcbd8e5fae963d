"""A WSGI application that schedules a mail for each request, and the worker that sends them.

chronos topic create mails
gunicorn wsgi_app:app --workers 4    # also with --preload, --threads or -k gevent
chronos worker wsgi_app:worker
"""

import os
from dataclasses import dataclass
from wsgiref.types import StartResponse, WSGIEnvironment

from chronosdb.client import Worker, sync

# One client serves all requests. It reconnects in each forked process and closes at exit.
db = sync.connect(os.environ.get("CHRONOS_SERVER", "127.0.0.1:9000"))
worker = Worker()


@dataclass
class Welcome:
    """The payload of an event."""

    user: str


def app(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    """Schedule one welcome mail for the user named by the path, however often it is requested."""
    user = environ["PATH_INFO"].strip("/")
    db.publish("mails", json={"user": user}, message_id=f"welcome-{user}", after=0.1)
    start_response("202 Accepted", [("Content-Type", "text/plain")])
    return [b"scheduled\n"]


@worker.handler("mails", group="senders")
def send_mail(mail: Welcome) -> None:
    """Simulate sending a mail by printing it."""
    print(f"welcome, {mail.user!r}", flush=True)
