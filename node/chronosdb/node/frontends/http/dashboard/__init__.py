"""Serves the dashboard's static files. The page gets all its data from the JSON API."""

import hashlib
import json
from functools import partial
from importlib.resources import files
from typing import Final

from chronosdb.node.frontends.http.exchange import App, Exchange
from chronosdb.wire import topic_settings

_MEDIA_TYPES: Final = {
    "html": b"text/html; charset=utf-8",
    "css": b"text/css; charset=utf-8",
    "js": b"text/javascript; charset=utf-8",
    "svg": b"image/svg+xml",
}


def routes() -> dict[str, App]:
    """Read the files into memory and return their handlers by path. No request names a file."""
    meanings = {name: one.meaning for name, one in topic_settings.GENERAL.items()}
    stored = (
        _route(file.name, file.read_bytes())
        for file in (files(__name__) / "static").iterdir()
        if file.name.rpartition(".")[2] in _MEDIA_TYPES
    )
    return dict(
        [*stored, _route("settings.js", f"export default {json.dumps(meanings)};".encode())]
    )


def _route(name: str, body: bytes) -> tuple[str, App]:
    etag = f'"{hashlib.sha256(body).hexdigest()[:32]}"'.encode()
    path = "/" if name == "index.html" else f"/static/{name}"
    return path, partial(_serve, body, _MEDIA_TYPES[name.rpartition(".")[2]], etag)


async def _serve(body: bytes, media_type: bytes, etag: bytes, exchange: Exchange) -> None:
    headers = {b"etag": etag, b"cache-control": b"no-cache"}
    if etag in exchange.headers.get(b"if-none-match", b""):
        await exchange.respond(304, headers)
    else:
        await exchange.respond(200, headers | {b"content-type": media_type}, body)
