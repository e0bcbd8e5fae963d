"""The header in which the supervisor tells a worker a client's address and certificate name.

It is signed with the secret that they share, so that no other process can claim a certificate.
"""

from __future__ import annotations

import hmac
import json
from typing import Final

from chronosdb.node.api.access import Credentials
from chronosdb.node.frontends.http.asgi import App, Receive, Scope, Send, header

HEADER: Final = b"chronos-client"


def describe_client(client: Credentials, secret: bytes) -> bytes:
    """Return the header's value for a request."""
    claim = json.dumps([client.address, client.certificate_name]).encode()
    return _signature(secret, claim) + b" " + claim


def with_forwarded_client(app: App, secret: bytes) -> App:
    """Make `app` see the client that a correctly signed header describes."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        value = header(scope, HEADER) if scope["type"] == "http" else ""
        signature, _, claim = value.encode().partition(b" ")
        if claim and secret and hmac.compare_digest(signature, _signature(secret, claim)):
            address, name = json.loads(claim)
            scope = {**scope, "client": (address, 0), "state": {"certificate_name": name}}
        await app(scope, receive, send)

    return serve


def _signature(secret: bytes, claim: bytes) -> bytes:
    return hmac.digest(secret, HEADER + claim, "sha256").hex().encode()
