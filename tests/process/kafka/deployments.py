"""Real node processes with Kafka listeners."""

from contextlib import asynccontextmanager

from bench.host import free_ports
from tests.process.cluster_nodes import Cluster
from tests.process.harness import Workers, free_port


class KafkaCluster(Cluster):
    def __init__(self, directory):
        super().__init__(directory, ("--http", "off"))
        self.kafka = {}

    @property
    def bootstrap(self):
        return ",".join(self.kafka.values())

    def _node_options(self, node):
        self.kafka[node.name] = f"127.0.0.1:{free_port()}"
        return (*super()._node_options(node), "--kafka-listen", self.kafka[node.name])


@asynccontextmanager
async def deployed(kind, directory):
    """Run a "standalone" node, two "workers" or a "cluster"; yield native and Kafka addresses."""
    if kind == "cluster":
        cluster = KafkaCluster(directory)
        async with cluster.running():
            yield cluster.servers, cluster.bootstrap
        return
    async with Workers(directory) as node:
        bootstrap = f"127.0.0.1:{free_ports(2)[0]}"
        if kind == "standalone":
            node.options = ("--http", "off")
        node.options += ("--kafka-listen", bootstrap)
        await node.start(90)
        yield node.address, bootstrap
