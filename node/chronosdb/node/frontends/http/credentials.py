"""The credentials of an HTTP request."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from chronosdb.node.api.access import Credentials


def credentials_of(scope: Mapping[str, Any]) -> Credentials:
    """Return the bearer token, client certificate name and address in an ASGI scope."""
    header = dict(scope["headers"]).get(b"authorization", b"").decode(errors="replace")
    scheme, _, token = header.partition(" ")
    return Credentials(
        token if scheme.lower() == "bearer" and token.isprintable() else None,
        scope.get("state", {}).get("certificate_name"),
        scope["client"][0] if scope.get("client") else "",
    )
