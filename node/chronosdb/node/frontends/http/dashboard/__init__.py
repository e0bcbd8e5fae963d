"""Serves the dashboard's static files. The page gets all its data from the JSON API."""

from __future__ import annotations

import hashlib
from functools import partial
from importlib.resources import files
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

_MEDIA_TYPES: Final = {
    "html": "text/html",
    "css": "text/css",
    "js": "text/javascript",
    "svg": "image/svg+xml",
}


def routes() -> list[Route]:
    """Read the files into memory and return a route for each, so that no request names a path."""
    found = []
    for file in (files(__name__) / "static").iterdir():
        if media_type := _MEDIA_TYPES.get(file.name.rpartition(".")[2]):
            body = file.read_bytes()
            etag = f'"{hashlib.sha256(body).hexdigest()[:32]}"'
            path = "/" if file.name == "index.html" else f"/static/{file.name}"
            found.append(Route(path, partial(_serve, body, media_type, etag)))
    return found


async def _serve(body: bytes, media_type: str, etag: str, request: Request) -> Response:
    headers = {"etag": etag, "cache-control": "no-cache"}
    if etag in request.headers.get("if-none-match", ""):
        return Response(status_code=304, headers=headers)
    return Response(body, media_type=media_type, headers=headers)
