"""The interface between a Kafka connection and the handlers of its requests."""

from collections.abc import Awaitable, Callable, Generator
from dataclasses import dataclass, field
from typing import Final, TypeAlias
from uuid import UUID

import trio
from msgspec import Struct

from chronosdb.node.api.base_session import Work
from chronosdb.node.api.service import Session
from chronosdb.node.configuration.config import Config
from chronosdb.node.frontends.kafka.login import Login
from chronosdb.node.frontends.kafka.responses import Slot
from chronosdb.node.frontends.kafka.schema import Request, Response
from chronosdb.node.runtime.environment import Environment

_LOG_INTERVAL_S: Final = 1.0


@dataclass(slots=True)
class ConnectionState:
    """The data that handlers keep from one request of a connection to the next."""

    topic_names: dict[UUID, str] = field(default_factory=dict)
    #: The sequence number of the first batch that is not stored, by partition and producer.
    first_unstored: dict[tuple[str, int, int, int], int] = field(default_factory=dict)
    #: Makes the Fetch in progress respond; None if there is none.
    end_wait: Callable[[], None] | None = None
    _log_after_s: float = 0.0

    def take_log_turn(self) -> bool:
        """Take the turn to log a refusal, or return False if one was taken in the last second."""
        if (now_s := trio.current_time()) < self._log_after_s:
            return False
        self._log_after_s = now_s + _LOG_INTERVAL_S
        return True


class Call(Struct, frozen=True):
    """The context of one request."""

    login: Login
    version: int
    client_id: str
    client_host: str
    config: Config
    env: Environment
    state: ConnectionState

    @property
    def session(self) -> Session:
        """The session of the authenticated client."""
        assert self.login.session is not None
        return self.login.session


#: Yields whatever must be awaited before it goes on, which is usually nothing. It returns a function
#: that takes the request's place among the responses, and fills it then or later.
Steps: TypeAlias = Generator[Work, None, Callable[[Slot], None]]


@dataclass(frozen=True, slots=True)
class Pipelined:
    """A handler that needs no task, and lets later requests begin before it responds."""

    steps: Callable[[Call, Request], Steps]


@dataclass(frozen=True, slots=True)
class Api:
    """A supported API. A connection runs one handler at a time, and responds in request order."""

    name: str
    min_version: int
    max_version: int
    handler: Callable[[Call, Request], Awaitable[Response]] | Pipelined
    needs_login: bool = True
