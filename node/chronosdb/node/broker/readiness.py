"""Waiting until every partition of a new topic is served by its leader.

A client usually publishes right after creating a topic, but a leader named in the metadata may not
have opened the partition yet.
"""

import logging
from collections.abc import Callable
from typing import Annotated, Final

import msgspec
import trio
from msgspec import Meta

from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers.rpc import RpcEndpoint, RpcFailed
from chronosdb.raft import NO_LEADER, TopicInfo
from chronosdb.wire.errors import NotFound, Overloaded
from chronosdb.wire.unreadable import UNREADABLE

logger = logging.getLogger(__name__)

_METHOD: Final = "serving"
_TIMEOUT_S: Final = 8.0
#: How long a leader waits for its partitions to serve before it responds "no".
_LEADER_WAIT_S: Final = 2.0
_POLL_S: Final = 0.02
_RETRY_S: Final = 0.05
_INDICES_MAX: Final = 1024


class _Request(msgspec.Struct, frozen=True, array_like=True):
    topic_id: int
    partitions: Annotated[list[int], Meta(max_length=_INDICES_MAX)]


_DECODER: Final = msgspec.msgpack.Decoder(_Request)
_YES: Final = b"\xc3"
_NO: Final = b"\xc2"


class LeaderReadiness:
    """Asks partition leaders whether they are ready for clients, and answers for this node."""

    def __init__(
        self,
        node_id: str,
        metadata: Metadata,
        calls: RpcEndpoint,
        serves: Callable[[int, int], bool],
    ) -> None:
        self._node_id = node_id
        self._metadata = metadata
        self._calls = calls
        #: Whether a partition, by topic id and index, is led here and serves.
        self._serves = serves
        calls.serve(_METHOD, self._respond)

    async def wait(self, topic: str) -> None:
        """Wait until every partition of the topic is served by its leader.

        Raises:
            Overloaded: the wait timed out.
            NotFound: the topic was deleted meanwhile.
        """
        with trio.move_on_after(_TIMEOUT_S):
            while waiting := await self._not_served(topic):
                logger.debug("topic %s: waiting for the leaders of partitions %s", topic, waiting)
                await trio.sleep(_RETRY_S)
            return
        raise Overloaded(
            f"topic {topic!r} exists, but some partitions have no leader yet; try again"
        )

    async def _not_served(self, topic: str) -> list[int]:
        """Return the topic's partitions that have no leader, or none confirmed to be ready."""
        info = self._metadata.view.topics.get(topic)
        if info is None:
            raise NotFound(f"topic {topic!r} was deleted")
        led: dict[str, list[int]] = {}
        for index, leader in enumerate(info.leaders):
            led.setdefault(leader, []).append(index)
        missing = led.pop(NO_LEADER, [])
        async with trio.open_nursery() as nursery:
            for leader, indices in led.items():
                nursery.start_soon(self._check_leader, leader, info, indices, missing)
        return missing

    async def _check_leader(
        self, leader: str, info: TopicInfo, indices: list[int], missing: list[int]
    ) -> None:
        """Ask a leader whether the given partitions are ready for clients.

        Unless the leader confirms all of them, append them all to `missing`.
        """
        request = msgspec.msgpack.encode(_Request(info.id, indices))
        if leader == self._node_id:
            response = await self._respond(leader, request)
        else:
            try:
                response = await self._calls.request(leader, _METHOD, request)
            except RpcFailed as error:
                logger.debug("readiness request to node %s failed: %s", leader, error)
                response = _NO
        if response != _YES:
            missing.extend(indices)

    async def _respond(self, _peer: str, body: bytes) -> bytes:
        try:
            request = _DECODER.decode(body)
        except UNREADABLE:
            return _NO
        with trio.move_on_after(_LEADER_WAIT_S):
            while not all(self._serves(request.topic_id, p) for p in request.partitions):  # noqa: ASYNC110
                # Poll: readiness depends on several components and takes only milliseconds.
                await trio.sleep(_POLL_S)
            return _YES
        return _NO
