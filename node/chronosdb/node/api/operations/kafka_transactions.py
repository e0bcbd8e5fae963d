"""Operations of transactional Kafka producers. They need `publish` on at least one topic."""

from typing import Annotated

from msgspec import Meta

from chronosdb.node.api.access import Action
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.kafka.placing import Origin
from chronosdb.node.api.kafka.producing import Sequenced, change_to_cancel, produced_effects
from chronosdb.node.api.kafka.transactions import key_of
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import on_any_topic, on_group, on_topic
from chronosdb.node.groups.kafka.values import Caller
from chronosdb.node.partition.stored.producer_records import Identity
from chronosdb.node.peers.fanout_messages import Offsets
from chronosdb.wire import messages as m


class _Arguments(m.Message, frozen=True):
    transactional_id: Annotated[str, Meta(min_length=1)]
    identity: Identity | None
    timeout_ms: Annotated[int, Meta(ge=1, lt=2**31)]
    topic: m.Name
    group: m.Name
    partition: int
    batch: memoryview
    verbs: bytes
    sequenced: Sequenced
    has_ids: bool
    created_ms: int
    caller: Caller
    offsets: Offsets
    commit: bool


class KafkaTransactionOperations(BaseSession):
    """The `Session` methods for Kafka transactions."""

    @operation(Action.PUBLISH, on_any_topic, _Arguments)
    async def find_transaction_coordinator(self, transactional_id: str) -> str:
        """Return the node that initializes a producer, and begins and ends its transactions."""
        return await self._backend.kafka_transactions.node_of(self._key(transactional_id))

    @operation(Action.PUBLISH, on_any_topic, _Arguments)
    async def initialize_producer(
        self, transactional_id: str, identity: Identity | None, timeout_ms: int
    ) -> Identity:
        """Start a new epoch of a transactional id. A running producer passes its `identity`."""
        key = self._key(transactional_id)
        self.policy.charge(1)
        return await self._backend.kafka_transactions.initialize(key, identity, timeout_ms)

    @operation(Action.PUBLISH, on_any_topic, _Arguments)
    async def begin_kafka_transaction(self, transactional_id: str, identity: Identity) -> None:
        """Open a transaction, unless the producer has an open one."""
        await self._backend.kafka_transactions.begin(self._key(transactional_id), identity)

    @operation(Action.PUBLISH, on_topic, _Arguments, change_to_cancel)
    async def produce_in_transaction(
        self,
        topic: str,
        partition: int,
        batch: bytes,
        verbs: bytes,
        sequenced: Sequenced,
        /,
        *,
        transactional_id: str,
        has_ids: bool = True,
        created_ms: int = 0,
    ) -> None:
        """Durably add publishes and cancellations to a transaction. Works on any node."""
        key = self._key(transactional_id)
        effects = produced_effects(batch, verbs)
        self.policy.charge(effects.batch.count)
        transactions = self._backend.kafka_transactions
        origin = Origin(has_ids, created_ms, self._known_counts)
        await transactions.hold_records(key, topic, partition, effects, sequenced, origin=origin)

    @operation(Action.CONSUME, on_group, _Arguments)
    async def commit_offsets_in_transaction(
        self,
        topic: str,
        group: str,
        caller: Caller,
        offsets: Offsets,
        *,
        transactional_id: str,
        identity: Identity,
    ) -> list[int]:
        """Durably add offsets to a transaction, and return the partitions that exist."""
        return await self._backend.kafka_transactions.hold_offsets(
            self._key(transactional_id), identity, topic, group, caller=caller, offsets=offsets
        )

    @operation(Action.PUBLISH, on_any_topic, _Arguments)
    async def end_kafka_transaction(
        self, transactional_id: str, identity: Identity, *, commit: bool
    ) -> None:
        """Commit or abort a producer's transaction."""
        key = self._key(transactional_id)
        await self._backend.kafka_transactions.end(key, identity, commit=commit)

    @operation(Action.DESCRIBE, on_group, _Arguments)
    async def unstable_offsets(self, topic: str, group: str) -> set[int]:
        """Return the partitions in which an unfinished transaction has an offset of the group."""
        return await self._backend.kafka_transactions.unstable(topic, group)

    def _key(self, transactional_id: str) -> bytes:
        return key_of(self.principal.name, transactional_id)
