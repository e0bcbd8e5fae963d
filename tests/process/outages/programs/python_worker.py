"""A Python worker."""

import asyncio

import jobs

from chronosdb.client import Worker, connect

worker = Worker()


@worker.handler("python", group="g", concurrency=16, timeout="10m")
def handle(job: dict) -> None:
    jobs.run("python", job)


async def main():
    async with connect(jobs.SETTINGS["servers"], **jobs.CREDENTIALS) as db:
        await worker.run(db)


asyncio.run(main())
