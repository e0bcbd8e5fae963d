"""The configured and discovered addresses of the nodes."""

from collections.abc import Iterable, Sequence

from chronosdb.client.network.addresses import MAX_ADDRESSES, Address, parse_addresses
from chronosdb.wire.errors import InvalidArgument


class KnownAddresses:
    """Node addresses in the order in which to try them."""

    def __init__(self, given: Sequence[Address]) -> None:
        self.given = tuple(given)
        #: The address that last led to a node which could not be dialled; None if none has.
        self.entry: Address | None = None
        self._discovered: tuple[Address, ...] = ()
        #: Invariant: holds each configured or discovered address once, recent failures last.
        self._order = list(dict.fromkeys(given))

    def in_order(self) -> tuple[Address, ...]:
        """Return all addresses, with those that failed most recently last."""
        return tuple(self._order)

    def entries(self) -> tuple[Address, ...]:
        """Return the addresses that may lead to any node, as a load balancer's does.

        These are the given ones that no node advertises, or all once the client has needed a relay.
        """
        if self.entry is not None:
            return self.entry, *self.given
        return tuple(address for address in self.given if address not in self._discovered)

    def update(self, nodes: Iterable[str]) -> None:
        """Replace the discovered node addresses. An empty list is ignored."""
        discovered = tuple(found for text in nodes if (found := address_of(text)) is not None)
        if not discovered or discovered == self._discovered:
            return
        self._discovered = discovered[:MAX_ADDRESSES]
        wanted = dict.fromkeys((*self.given, *self._discovered))
        kept = [address for address in self._order if address in wanted]
        self._order = list(dict.fromkeys((*kept, *wanted)))

    def failed(self, address: Address) -> None:
        """Record that a connection to `address` failed, so that this address is tried last."""
        if address in self._order:
            self._order.remove(address)
            self._order.append(address)


def address_of(text: str) -> Address | None:
    """Parse an address advertised by a node; return None if it is invalid."""
    try:
        [address] = parse_addresses(text)
    except InvalidArgument, ValueError:
        return None
    return address
