"""Real Kafka clients against a node process with TLS and authentication."""

from contextlib import closing

import pytest
import trio

from chronosdb.client import sync
from tests.process.harness import Workers, free_port
from tests.support.pki import Pki

CODECS = ("gzip", "snappy", "lz4", "zstd")


def produce(settings, value, **fields):
    """Send one record with librdkafka, and return the name of its error, if any."""
    import confluent_kafka  # noqa: PLC0415 - slow to import

    results = []
    producer = confluent_kafka.Producer(settings | {"error_cb": results.append})
    producer.produce("t", value, on_delivery=lambda error, _: results.append(error), **fields)
    while not results:
        producer.poll(0.05)
    return results[0] and results[0].name()


def use(db, address, pki):
    import kafka  # noqa: PLC0415 - slow to import

    db.create_topic("t")
    token = db.auth.create_user("app", ["publish:t"]).token
    db.auth.create_user("reader", ["read:t"], certificate="reader")
    tls = {"bootstrap.servers": address, "ssl.ca.location": pki.ca, "message.timeout.ms": 30_000}
    sasl = tls | {
        "security.protocol": "SASL_SSL",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "app",
    }
    assert produce(sasl | {"sasl.password": "wrong"}, b"") == "_AUTHENTICATION"
    sasl["sasl.password"] = token
    assert produce(sasl, b"", headers={"chronos-delay-ms": "soon"}) == "INVALID_RECORD"
    for codec in CODECS:
        fields = {"key": b"k", "headers": {"chronos-event-id": codec}}
        assert produce(sasl | {"compression.type": codec}, codec * 100, **fields) is None
        assert db.get("t", codec, key=b"k").payload == codec.encode() * 100
    db.publish("t", b"native", after=0.2)
    consumer = kafka.KafkaConsumer(
        "t",
        bootstrap_servers=address,
        auto_offset_reset="earliest",
        consumer_timeout_ms=30_000,
        security_protocol="SSL",
        ssl_context=pki.client("reader"),
    )
    with closing(consumer):
        values = [next(consumer).value for _ in range(5)]
    assert values == [*(codec.encode() * 100 for codec in CODECS), b"native"]


@pytest.mark.filterwarnings("ignore:(read|open)_text is deprecated")  # In kafka-python.
async def test_tokens_certificates_and_codecs(tmp_path):
    pki = Pki(tmp_path / "pki")
    address = f"127.0.0.1:{free_port()}"

    def run():
        with sync.connect(node.address, tls=pki.ca, token=pki.token) as db:
            use(db, address, pki)

    async with Workers(tmp_path) as node:
        node.options = (*pki.options, "--admin-token-file", pki.token_file)
        node.options += ("--http", "off", "--kafka-listen", address)
        await node.start(90)
        await trio.to_thread.run_sync(run)
