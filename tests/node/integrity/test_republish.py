"""Republishing a log that Kafka producers wrote."""

from chronosdb.node.integrity.republish import Republisher
from tests.node.transactions.support import partition_of
from tests.support.kafka import kafka_broker, record


async def test_an_idempotent_producers_records_are_republished_in_batches(autojump_clock):
    async with kafka_broker(autojump_clock) as (node, db, raw):
        await db.create_topic("out")
        await raw.produce(*[record(delay_ms=60_000)] * 20, sequence=0)
        await Republisher(db, "out", partition_of(node, "t").history().log, 0).run(lambda _: None)
        log = partition_of(node, "out").history().log
        assert [one.offsets for one in log.scan(0) if one.offsets] == [20]
