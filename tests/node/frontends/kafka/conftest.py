"""Here, the nodes also listen for Kafka clients."""

from tests.support.fixtures import fixture_of, parts_of
from tests.support.kafka import kafka_broker, kafka_cluster

kafka_node = fixture_of(kafka_broker)
node, db, raw = parts_of("kafka_node", 3)
nodes = fixture_of(kafka_cluster)
