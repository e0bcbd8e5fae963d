"""The header that tells a forwarded record's `chronos-` headers from those that a consumer has set.

Retry topics and stream frameworks produce a record again with the headers that it came with. A
fetched record that has `chronos-` headers therefore ends with one more, which lists them:
`delay-ms=5000;event-id=a;`. A header that precedes it and is listed in it has had its effect.
"""

from collections.abc import Iterable
from typing import Any, Final

from chronosdb.node.frontends.kafka.record_format import (
    INTERPRETED,
    Header,
    join_headers,
    read_headers,
    split_headers,
)

#: It sorts after the `chronos-` names.
DELIVERY: Final = "chronos.delivery"
_NAME: Final = DELIVERY.encode()

#: The format of a header's entry in the list, by the header's name.
ENTRIES: Final = {
    name.encode(): name.removeprefix("chronos-").encode() + b"=%b;" for name in INTERPRETED
}


def with_delivery(headers: list[Header]) -> list[Header]:
    """Return the headers that a consumer gets for a record with these."""
    listed = b"".join(_entries(headers))
    return [*headers, (_NAME, listed)] if listed else headers


def without_delivery(encoded: bytes) -> tuple[bytes, dict[str, Any]]:
    """Return a forwarded record's headers to store, and the `chronos-` headers that take effect.

    A delivered header stays on the record, unless the consumer has set one of the same name.
    """
    headers = split_headers(encoded)
    place = max(i for i, (name, _) in enumerate(headers) if name == _NAME)
    listed = b";" + (headers[place][1] or b"")
    own: dict[int, Header] = {}
    for i, header in enumerate(headers):
        for entry in _entries([header]):
            if i < place and b";" + entry in listed:
                listed = listed.replace(b";" + entry, b";", 1)
            else:
                own[i] = header
    replaced = {_NAME, *(name for name, _ in own.values())}
    kept = [header for i, header in enumerate(headers) if i in own or header[0] not in replaced]
    return join_headers(kept), read_headers(join_headers(list(own.values())))[0]


def _entries(headers: Iterable[Header]) -> list[bytes]:
    return [ENTRIES[name] % (value or b"") for name, value in headers if name in ENTRIES]
