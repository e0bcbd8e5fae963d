"""A FastAPI application schedules a reminder, and its test skips the thirty days."""

import os
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request
from fastapi.testclient import TestClient

from chronosdb.client import Worker, connect

worker = Worker()
mails = []


@worker.handler("reminders", group="mail")
async def remind(order: dict):
    mails.append(f"How was order {order['id']}?")


@asynccontextmanager
async def lifespan(_app):
    async with connect(os.environ["CHRONOS_SERVER"]) as db:
        await db.create_topic("reminders")
        async with worker.running(db):
            yield {"db": db}


app = FastAPI(lifespan=lifespan)


@app.post("/orders/{order}")
async def place(order: int, request: Request):
    await request.state.db.publish("reminders", json={"id": order}, after="30d")


def test_a_reminder_comes_after_thirty_days(chronos_node):
    with TestClient(app) as client:
        client.post("/orders/7").raise_for_status()
        chronos_node.advance(days=29)
        chronos_node.wait_until_handled("reminders")
        assert mails == []
        chronos_node.advance(days=1)
        chronos_node.wait_until_handled("reminders")
        assert mails == ["How was order 7?"]
