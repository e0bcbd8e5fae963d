"""A task's `send_in` with the async sessions and connections of SQLAlchemy and psycopg."""

import asyncio
from contextlib import asynccontextmanager

import psycopg
import pytest
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

from chronosdb.contrib import outbox
from tests.tasks.sent_values import task_of

pytestmark = pytest.mark.long


@asynccontextmanager
async def opened(kind, dsn):
    if kind == "psycopg":
        async with await psycopg.AsyncConnection.connect(dsn) as connection:
            yield connection
        return
    engine = create_async_engine(dsn.replace("postgresql:", "postgresql+asyncpg:"))
    sessions = async_sessionmaker(engine)
    scoped = async_scoped_session(sessions, asyncio.current_task)
    try:
        async with engine.connect() as connection, sessions() as session:
            yield {"connection": connection, "session": session, "scoped": scoped}[kind]
    finally:
        await scoped.remove()
        await engine.dispose()


@pytest.mark.parametrize("kind", ["psycopg", "connection", "session", "scoped"])
def test_a_job_is_stored_only_if_its_transaction_commits(postgresql, kind):
    task = task_of(int)

    async def send():
        async with opened(kind, postgresql) as session:
            await task.send_in(session, 1)
            await session.rollback()
            job = await task.send_in(session, 2)
            await session.commit()
            return job

    with psycopg.connect(postgresql, autocommit=True) as sql:
        outbox.create_table(sql)
        job = asyncio.run(send())
        rows = sql.execute("select topic, message_id, payload from chronos_outbox").fetchall()
    assert rows == [("app.work", job.id, b'{"value":2}')]


@pytest.mark.parametrize("kind", ["psycopg", "session"])
def test_a_missing_table_comes_with_its_remedy(postgresql, kind):
    async def send():
        async with opened(kind, postgresql) as session:
            await task_of(int).send_in(session, 1)

    with pytest.raises(Exception, match="Create it with"):
        asyncio.run(send())
