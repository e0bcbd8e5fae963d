"""The header in which the supervisor tells a worker a client's address and certificate name.

It is signed with the secret that they share, so that no other process can claim a certificate.
"""

import hmac
from collections.abc import Awaitable
from functools import lru_cache
from typing import Final

from msgspec import json

from chronosdb.node.frontends.http.exchange import App, Exchange, Remote

HEADER: Final = b"chronos-client"
_CLAIM: Final = json.Decoder(tuple[str, str | None])


@lru_cache(maxsize=1024)
def describe_client(address: str, certificate_name: str | None, secret: bytes) -> bytes:
    """Return the header's value for a request."""
    claim = json.encode([address, certificate_name])
    return _signature(secret, claim) + b" " + claim


def with_forwarded_client(app: App, secret: bytes) -> App:
    """Make `app` see the client that a correctly signed header describes."""

    def serve(exchange: Exchange) -> Awaitable[None]:
        signature, _, claim = exchange.headers.get(HEADER, b"").partition(b" ")
        if claim and hmac.compare_digest(signature, _signature(secret, claim)):
            exchange.remote = Remote(exchange.remote.scheme, *_CLAIM.decode(claim))
        return app(exchange)

    return serve if secret else app


def _signature(secret: bytes, claim: bytes) -> bytes:
    return hmac.digest(secret, HEADER + claim, "sha256").hex().encode()
