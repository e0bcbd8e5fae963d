"""Decides where a client dials after its first connection.

There is one rule. Advertised addresses get a head start. Then the client also tries an *entry*: an
address that has worked or was given, whose node relays it if necessary. An advertised address may
lead to a stranger, so nothing that is heard there ends the attempt.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from operator import itemgetter
from typing import Final

from chronosdb.client.network.addresses import MAX_ADDRESSES
from chronosdb.client.network.connection import Connection
from chronosdb.client.network.dialer import Dialer, new_race
from chronosdb.client.network.known_addresses import address_of
from chronosdb.client.runtime.extra_tries import ExtraTries
from chronosdb.client.runtime.log import log
from chronosdb.client.runtime.race import Attempt
from chronosdb.wire.errors import AuthError, ChronosError, Conflict, ConnectionLost

#: The detail of an error that holds the address of a node that runs, but is out of reach.
UNREACHABLE: Final = "unreachable"
#: How long advertised addresses are tried alone: normally, and if an entry is the way that is known
#: to work. A worker must be back within a node's `reconnect_grace` to keep its leases.
_HEAD_START_S: Final = 0.5
_SHORT_HEAD_START_S: Final = 0.05


class Routes:
    """Opens connections to any node, or to the one that advertises an address."""

    def __init__(self, dialer: Dialer, connections: Callable[[], Iterable[Connection]]) -> None:
        self._dialer = dialer
        self._connections = connections
        self._known = dialer.known_addresses
        #: By advertised address, the relayed attempts since the last one that succeeded.
        self._attempts: Counter[str] = Counter()
        #: By advertised address, what is left of its budget since the client last connected.
        self._tries: dict[str, ExtraTries] = {}
        self._has_logged = False
        #: The advertised address of the node that was last reached at another one.
        self._entered = ""

    def note(self, connection: Connection) -> None:
        """Learn from a connection that the client is going to use."""
        self._dialer.store.adopt(connection.welcome)
        self._tries.clear()
        if _has_entered(connection):
            self._entered = connection.welcome.address

    def note_loss(self, connection: Connection) -> None:
        """Try the address of a lost connection to a cluster last."""
        if connection.welcome.address and connection.dialled is not None:
            self._known.failed(connection.dialled)

    async def to_any_node(self, lost: Connection) -> Connection:
        """Replace the default connection, or raise ChronosError. Only this can change the store."""
        if lost.dialled is None or not _has_entered(lost):
            return await self._dialer.dial()
        again = partial(self._dialer.dial_one, lost.dialled, may_change_store=True)
        return await self._race(lost.welcome.address, self._dialer.dial, again, itemgetter(0))

    async def to_node(self, text: str) -> Connection:
        """Connect to the node of this cluster that advertises `text`, or raise ChronosError."""
        address = address_of(text)
        if address is None:
            raise ConnectionLost(f"the cluster reported an invalid leader address: {text!r}")

        async def direct() -> Connection:
            return await _checked(await self._dialer.dial_one(address), text)

        relayed = partial(self._relayed, text)
        connection = await self._race(text, direct, relayed, partial(self._explain, text))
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

    async def _race(
        self,
        node: str,
        direct: Attempt[Connection],
        by_entry: Attempt[Connection],
        explain: Callable[[list[ChronosError]], ChronosError],
    ) -> Connection:
        """Try both ways. A balancer may choose a node that hangs, so its way is tried repeatedly."""
        race = new_race(explain)
        needs_entry = self._known.entry is not None or node == self._entered

        async def fallback() -> Connection:
            try:
                return await by_entry()
            except AuthError as error:
                if self._known.entry is not None:  # The client may never reach another node to ask.
                    race.give_up(error)
                raise

        head_start_s = _SHORT_HEAD_START_S if needs_entry else _HEAD_START_S
        tries = None
        if self._known.entries():
            if len(self._tries) > MAX_ADDRESSES:
                self._tries.clear()
            tries = self._tries.setdefault(node, self._dialer.extra_tries())
        return await race.with_fallback(direct, fallback, head_start_s, tries)

    async def _relayed(self, text: str) -> Connection:
        """Ask for the node at an address that is known to work. An empty error means none is."""
        working = (one.dialled for one in self._connections())
        entries = list(filter(None, dict.fromkeys((*working, *self._known.entries()))))
        if not entries:
            raise ConnectionLost("")
        entry = entries[self._attempts[text] % len(entries)]
        dialer = replace(self._dialer, hello=self._dialer.hello.to(text))
        if len(self._attempts) > MAX_ADDRESSES:
            self._attempts.clear()
        self._attempts[text] += 1
        connection = await _checked(await dialer.dial_one(entry), text)
        del self._attempts[text]
        return connection

    def _explain(self, text: str, errors: list[ChronosError]) -> ChronosError:
        """Combine the errors of the direct attempt and of the last relayed one."""
        direct, *_, relayed = errors
        # A rejection stands, unless a balancer may yet give the cluster's own answer.
        may_pass = relayed.retryable and self._known.entries()
        if not relayed.message or not (direct.retryable or may_pass):
            return direct
        remedy = f"make {text} reachable from here, or change that node's setting advertise"
        details = direct.details
        if isinstance(relayed, Conflict):
            why = f"that node runs, but {relayed.message}; {remedy}"
            details = {UNREACHABLE: text}
        else:
            why = f"relaying failed too: {relayed.message}"
        kind = type(direct) if direct.retryable else ConnectionLost
        error = kind(f"{direct.message}; {why}", details=details)
        error.retryable = True
        return error


def _has_entered(connection: Connection) -> bool:
    """Tell whether a cluster's node was reached at an address that it does not advertise."""
    return connection.welcome.address not in {"", str(connection.dialled)}


async def _checked(connection: Connection, text: str) -> Connection:
    """Return `connection` if the wanted node has answered. Otherwise close it, and raise."""
    welcome = connection.welcome
    if welcome.address not in {"", text}:
        problem = f"{text} leads to another node, {welcome.node_id}; its name may be out of date"
        await connection.discard(ConnectionLost(problem))
        raise connection.loss()
    return connection
