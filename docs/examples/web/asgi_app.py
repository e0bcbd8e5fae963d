"""An ASGI application that schedules a mail for each request and runs its own worker.

chronos topic create mails
uvicorn asgi_app:app
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from chronosdb.client import Client, Worker, connect

worker = Worker()


@worker.handler("mails", group="senders", concurrency=8)
async def send_mail(mail: dict[str, str]) -> None:
    """Simulate sending a mail by printing it."""
    print(f"welcome, {mail['user']!r}", flush=True)


@asynccontextmanager
async def lifespan(_app: object) -> AsyncIterator[dict[str, Client]]:
    """Keep the client and the worker open while the server runs, in Starlette's lifespan form."""
    address = os.environ.get("CHRONOS_SERVER", "127.0.0.1:9000")
    async with connect(address) as db, worker.running(db):
        yield {"db": db}


async def app(scope: dict[str, Any], receive: Any, send: Any) -> None:
    """Schedule one welcome mail for the user named by the path, however often it is requested."""
    if scope["type"] == "lifespan":
        await receive()
        async with lifespan(app) as state:
            scope["state"].update(state)
            await send({"type": "lifespan.startup.complete"})
            await receive()
        await send({"type": "lifespan.shutdown.complete"})
        return
    db, user = scope["state"]["db"], scope["path"].strip("/")
    await db.publish("mails", json={"user": user}, message_id=f"welcome-{user}", after=0.1)
    await send({"type": "http.response.start", "status": 202})
    await send({"type": "http.response.body", "body": b"scheduled\n"})
