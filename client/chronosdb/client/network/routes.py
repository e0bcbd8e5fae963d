"""The ways to a particular node: directly, or else relayed by a node that the client can reach."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Final

from chronosdb.client.network.addresses import MAX_ADDRESSES
from chronosdb.client.network.connection import Connection
from chronosdb.client.network.dialer import Dialer, new_race
from chronosdb.client.network.known_addresses import address_of
from chronosdb.client.runtime.log import log
from chronosdb.wire.errors import AuthError, ChronosError, Conflict, ConnectionLost, ProtocolError

#: The detail of an error that holds the address of a node that runs, but is out of reach.
UNREACHABLE: Final = "unreachable"
_TOO_OLD: Final = "the node that this client reaches is too old to relay"


class _TooOld(ConnectionLost):
    """The entry node cannot relay, nor say whether the wanted node runs."""


class Routes:
    """Opens connections to the nodes at advertised addresses."""

    def __init__(self, dialer: Dialer, connections: Callable[[], Iterable[Connection]]) -> None:
        self._dialer = dialer
        self._connections = connections
        self._known = dialer.known_addresses
        #: By advertised address, the relayed attempts since the last one that succeeded.
        self._attempts: Counter[str] = Counter()
        self._has_logged = False

    async def dial(self, text: str, cluster_id: str, instance: int) -> Connection:
        """Connect to the node of this cluster that advertises `text`, or raise ChronosError.

        Unless `instance` is 0, a node that is dialled directly must be of that instance.
        """
        address = address_of(text)
        if address is None:
            raise ConnectionLost(f"the cluster reported an invalid leader address: {text!r}")
        is_refused = False

        async def direct() -> Connection:
            nonlocal is_refused
            try:
                connection = await of_instance(await self._dialer.dial_one(address), instance)
                return await _checked(connection, text, cluster_id)
            except ChronosError as error:
                is_refused = not isinstance(error, ConnectionLost | ProtocolError)
                raise

        async def relayed() -> Connection:
            if is_refused:
                raise ConnectionLost("")
            return await self._relayed(text, cluster_id)

        race = new_race(partial(self._explain, text))
        has_failed = self._known.entry is not None
        connection = await race.with_fallback(
            direct, relayed, self._dialer.head_start_s, repeats=has_failed
        )
        if connection.dialled != address:
            self._known.entry = connection.dialled
        if connection.welcome.relayed_by and not self._has_logged:
            self._has_logged = True
            log.warning(
                "cannot reach %s directly, so such connections are relayed through %s",
                text,
                connection.dialled,
            )
        return connection

    async def _relayed(self, text: str, cluster_id: str) -> Connection:
        """Ask for the node at an address that is known to work. An empty error means none is."""
        connections = list(self._connections())
        able = (one.dialled for one in connections if one.welcome.relayed_by is not None)
        earlier = (self._known.entry, *self._known.given) if self._known.entry else ()
        entries = [entry for entry in dict.fromkeys((*able, *earlier)) if entry is not None]
        if not entries:
            raise _TooOld(_TOO_OLD) if connections else ConnectionLost("")
        entry = entries[self._attempts[text] % len(entries)]
        dialer = replace(self._dialer, hello=self._dialer.hello.to(text))
        if len(self._attempts) > MAX_ADDRESSES:
            self._attempts.clear()
        self._attempts[text] += 1
        connection = await dialer.dial_one(entry)
        if connection.welcome.relayed_by is None and connection.welcome.address != text:
            await connection.discard(_TooOld(_TOO_OLD))
            raise connection.loss()
        await _checked(connection, text, cluster_id)
        del self._attempts[text]
        return connection

    def _explain(self, text: str, errors: list[ChronosError]) -> ChronosError:
        """Combine the errors of the direct attempt and of the last relayed one."""
        direct, *_, relayed = errors
        if not relayed.message or not direct.retryable:
            return direct
        if isinstance(relayed, AuthError) and self._known.entry is not None:
            return relayed
        remedy = f"make {text} reachable from here, or change that node's setting advertise"
        details = direct.details
        if isinstance(relayed, _TooOld):
            why = f"{relayed.message}, so if the other runs, {remedy}"
        elif isinstance(relayed, Conflict):
            why = f"that node runs, but {relayed.message}; {remedy}"
            details = {UNREACHABLE: text}
        else:
            why = f"relaying failed too: {relayed.message}"
        error = type(direct)(f"{direct.message}; {why}", details=details)
        error.retryable = True
        return error


async def of_instance(connection: Connection, instance: int) -> Connection:
    """Return `connection`, unless it leads to another cluster of the same name. 0 allows any.

    An address that a remote cluster advertises can be that of a cluster on the client's machine.
    """
    if instance and connection.welcome.instance not in {0, instance}:
        problem = f"the node at {connection.dialled} belongs to another cluster of the same name"
        await connection.discard(ConnectionLost(problem))
        raise connection.loss()
    return connection


async def _checked(connection: Connection, text: str, cluster_id: str) -> Connection:
    """Return `connection` if the wanted node has answered. Otherwise close it, and raise."""
    welcome = connection.welcome
    if welcome.cluster_id != cluster_id:
        problem = (
            f"the node at {connection.dialled} belongs to another cluster, {welcome.cluster_id}"
        )
    elif welcome.address not in {"", text}:
        problem = f"{text} leads to another node, {welcome.node_id}; its name may be out of date"
    else:
        return connection
    await connection.discard(ConnectionLost(problem))
    raise connection.loss()
