"""ISR proposals are batched, and each completes only when its outcome is final."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.controller.isr_proposer import IsrProposer
from chronosdb.raft import (
    AlterPartitions,
    CreateTopic,
    DeleteTopic,
    PartitionChange,
    RegisterNode,
    TopicInfo,
)
from tests.node.metadata.cluster import MetadataCluster, world


@asynccontextmanager
async def proposing(
    clock: MockClock,
) -> AsyncIterator[tuple[MetadataCluster, IsrProposer, TopicInfo]]:
    """Start three nodes with a topic of 200 partitions, and a proposer on a Raft follower."""
    async with world(clock, "a", "b", "c") as cluster:
        leader = await cluster.leader()
        for name in "abc":
            await leader.metadata.submit(RegisterNode(name, "h:1", 1))
        await leader.metadata.submit(CreateTopic("t", 200, {"replication": 3}))
        follower = next(m for m in cluster.running if m is not leader)
        await follower.metadata.read()
        proposer = IsrProposer(follower.metadata)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(proposer.run)
            yield cluster, proposer, follower.metadata.view.topics["t"]
            nursery.cancel_scope.cancel()


async def test_proposals_are_batched(autojump_clock: MockClock) -> None:
    async with proposing(autojump_clock) as (cluster, proposer, topic):
        before = (await cluster.leader()).metadata._replica.applied_index
        answers: list[TopicInfo | None] = []

        async def propose(p: int) -> None:
            isr = topic.isrs[p][:2]
            response = await proposer.propose("t", topic.id, p, topic.versions[p], isr)
            assert response is not None
            assert response.isrs[p] == isr
            answers.append(response)

        async with trio.open_nursery() as nursery:
            for p in range(200):
                nursery.start_soon(propose, p)
        assert len(answers) == 200
        assert (await cluster.leader()).metadata._replica.applied_index - before <= 6


async def test_a_stale_proposal_does_not_fail_its_batch(autojump_clock: MockClock) -> None:
    async with proposing(autojump_clock) as (cluster, proposer, topic):
        replicas = topic.replicas[0]
        version = topic.versions[0]
        taken = PartitionChange("t", 0, version, replicas[1], replicas, replicas)
        outcomes: dict[int, TopicInfo | None] = {}

        async def propose(p: int) -> None:
            isr = topic.isrs[p][:2]
            outcomes[p] = await proposer.propose("t", topic.id, p, topic.versions[p], isr)

        # The proposer's own node has not seen it yet when the proposals are made.
        leader = await cluster.leader()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leader.metadata.submit, AlterPartitions((taken,)))
            for p in range(3):
                nursery.start_soon(propose, p)
        late, one, two = (outcomes[p] for p in range(3))
        assert late is not None
        assert late.leaders[0] == replicas[1]
        assert late.isrs[0] == replicas
        for p, response in ((1, one), (2, two)):
            assert response is not None
            assert response.isrs[p] == topic.isrs[p][:2]


async def test_an_invalid_proposal_does_not_fail_its_batch(autojump_clock: MockClock) -> None:
    async with proposing(autojump_clock) as (_, proposer, topic):
        outcomes: dict[int, TopicInfo | None] = {}

        async def propose(p: int, isr: tuple[str, ...]) -> None:
            outcomes[p] = await proposer.propose("t", topic.id, p, topic.versions[p], isr)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(propose, 0, ("nobody",))
            nursery.start_soon(propose, 1, topic.isrs[1][:1])
        bad = outcomes[0]
        good = outcomes[1]
        assert bad is not None
        assert bad.versions[0] == topic.versions[0]
        assert good is not None
        assert good.isrs[1] == topic.isrs[1][:1]


@pytest.mark.long
async def test_a_proposal_waits_while_there_is_no_raft_leader(autojump_clock: MockClock) -> None:
    async with proposing(autojump_clock) as (cluster, proposer, topic):
        down = [m for m in cluster.running if m.metadata is not proposer._metadata]
        for machine in down:
            await machine.crash()
        outcomes: list[TopicInfo | None] = []

        async def propose() -> None:
            isr = topic.isrs[0][:2]
            outcomes.append(await proposer.propose("t", topic.id, 0, topic.versions[0], isr))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(propose)
            await trio.sleep(40)
            assert outcomes == []
            await cluster.start()
        (response,) = outcomes
        assert response is not None
        assert response.isrs[0] == topic.isrs[0][:2]


async def test_a_proposal_does_not_apply_to_a_recreated_topic(autojump_clock: MockClock) -> None:
    async with proposing(autojump_clock) as (cluster, proposer, topic):
        metadata = (await cluster.leader()).metadata
        await metadata.submit(DeleteTopic("t"))
        await metadata.submit(CreateTopic("t", 1))
        await proposer._metadata.read()
        assert await proposer.propose("t", topic.id, 0, topic.versions[0], ()) is None


@pytest.mark.long
async def test_cancelled_proposals_do_not_accumulate(autojump_clock: MockClock) -> None:
    async with proposing(autojump_clock) as (cluster, proposer, topic):
        for machine in [m for m in cluster.running if m.metadata is not proposer._metadata]:
            await machine.crash()
        isr = topic.isrs[0][:2]
        for _ in range(20):
            with trio.move_on_after(5):
                await proposer.propose("t", topic.id, 0, topic.versions[0], isr)
        assert len(proposer._waiting) < 5
