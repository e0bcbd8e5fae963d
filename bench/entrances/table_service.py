"""What a team would write instead: three routes of Starlette in front of a PostgreSQL table."""

import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import asyncpg
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from bench.load import now_ms

_TABLE: Final = """
CREATE TABLE job (id uuid PRIMARY KEY, due bigint NOT NULL, payload bytea NOT NULL);
CREATE INDEX ON job (due);
"""
_INSERT: Final = "INSERT INTO job VALUES ($1, $2, $3)"
_LEASE: Final = """
UPDATE job SET due = $1 + 30000::bigint WHERE id = (
    SELECT id FROM job WHERE due <= $1 ORDER BY due LIMIT 1 FOR UPDATE SKIP LOCKED
) RETURNING id, payload
"""


@asynccontextmanager
async def _lifespan(_: Starlette) -> AsyncIterator[dict[str, asyncpg.Pool]]:
    """Connect to the server on port PGPORT."""
    async with asyncpg.create_pool(host="127.0.0.1", user="postgres", reset=_skip_reset) as pool:
        await pool.execute(_TABLE)
        yield {"pool": pool}


async def _skip_reset(_: asyncpg.Connection) -> None:
    """Save the query with which the pool would reset a connection after each use."""


async def _publish(request: Request) -> Response:
    event = await request.json()
    message_id = uuid.uuid4()
    due_ms = now_ms() + event.get("after", 0) * 1000
    await request.state.pool.execute(_INSERT, message_id, due_ms, event["payload"].encode())
    return JSONResponse({"message_id": message_id.hex, "schedule_ts": due_ms}, 201)


async def _pull(request: Request) -> Response:
    await request.json()
    rows = await request.state.pool.fetch(_LEASE, now_ms())
    events = [{"receipt": str(row["id"]), "payload": row["payload"].decode()} for row in rows]
    return JSONResponse({"events": events})


async def _ack(request: Request) -> Response:
    [receipt] = (await request.json())["receipts"]
    await request.state.pool.execute("DELETE FROM job WHERE id = $1", receipt)
    return Response(status_code=204)


app: Final = Starlette(
    routes=[
        Route("/api/v1/topics/{topic}/events", _publish, methods=["POST"]),
        Route("/api/v1/topics/{topic}/groups/{group}/pull", _pull, methods=["POST"]),
        Route("/api/v1/topics/{topic}/groups/{group}/ack", _ack, methods=["POST"]),
    ],
    lifespan=_lifespan,
)
