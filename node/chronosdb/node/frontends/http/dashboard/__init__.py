"""Serves the dashboard's static files. The page gets all its data from the JSON API."""

from __future__ import annotations

import hashlib
import json
from functools import partial
from importlib.resources import files
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from chronosdb.wire import topic_settings

_MEDIA_TYPES: Final = {
    "html": "text/html",
    "css": "text/css",
    "js": "text/javascript",
    "svg": "image/svg+xml",
}


def routes() -> list[Route]:
    """Read the files into memory and return a route for each, so that no request names a path."""
    meanings = {name: one.meaning for name, one in topic_settings.GENERAL.items()}
    stored = (
        _route(file.name, file.read_bytes())
        for file in (files(__name__) / "static").iterdir()
        if file.name.rpartition(".")[2] in _MEDIA_TYPES
    )
    return [*stored, _route("settings.js", f"export default {json.dumps(meanings)};".encode())]


def _route(name: str, body: bytes) -> Route:
    etag = f'"{hashlib.sha256(body).hexdigest()[:32]}"'
    path = "/" if name == "index.html" else f"/static/{name}"
    return Route(path, partial(_serve, body, _MEDIA_TYPES[name.rpartition(".")[2]], etag))


async def _serve(body: bytes, media_type: str, etag: str, request: Request) -> Response:
    headers = {"etag": etag, "cache-control": "no-cache"}
    if etag in request.headers.get("if-none-match", ""):
        return Response(status_code=304, headers=headers)
    return Response(body, media_type=media_type, headers=headers)
