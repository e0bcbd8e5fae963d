"""The identity of the data that a client works with."""

import logging

from chronosdb.wire import messages as m

logger = logging.getLogger("chronosdb.client.network.pool")


class Store:
    """A cluster's name and instance. The instance changes with a restore or a recovery."""

    def __init__(self) -> None:
        #: None until the first connection.
        self.cluster_id: str | None = None
        #: 0 if no node has said it.
        self._instance = 0

    def difference(self, welcome: m.Welcome) -> str:
        """Return how a node's store differs from this one, or "" if it does not."""
        if self.cluster_id not in {None, welcome.cluster_id}:
            return f"belongs to another cluster, {welcome.cluster_id}"
        if self._is_other_instance(welcome):
            return "belongs to another cluster of the same name"
        return ""

    def adopt(self, welcome: m.Welcome) -> None:
        """Use a node's store from now on, and warn if it is not what we have used so far."""
        if self._is_other_instance(welcome):
            logger.warning(
                "node %s of cluster %s is not part of the instance that this client has used so far:"
                " it was restored, recovered or started with an empty data directory, and may lack"
                " acknowledged events. Unless that was intended, check its volume",
                welcome.node_id,
                welcome.cluster_id,
            )
        self._instance = welcome.instance or self._instance
        self.cluster_id = welcome.cluster_id

    def _is_other_instance(self, welcome: m.Welcome) -> bool:
        return bool(self._instance) and welcome.instance not in {0, self._instance}
