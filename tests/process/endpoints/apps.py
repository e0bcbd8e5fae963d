"""A WSGI and an ASGI endpoint that answer in the way that the path names; see also server.js.

A handler that reaches its end appends the webhook's group and the event's id to the file "finished".
"""

import asyncio
import time
from pathlib import Path

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
NO_CONTENT = b"HTTP/1.1 204 No Content\r\nContent-Length: 2\r\n\r\n"
PIECES = 6
PIECE_S = 0.25


def finish(header):
    with Path("finished").open("a") as file:
        file.write(f"{header('chronos-group')} {header('chronos-message-id')}\n")


def refusal(method, way, header):
    """Return the status with which a request is refused, if it is."""
    if method != "POST":
        return 405
    if way == "login" and header("authorization") != "Bearer letmein":
        return 401
    is_first = header("chronos-attempt") == "1"
    return {"busy": 503, "broken": 500}.get(way) if is_first else None


def wsgi(environ, start_response):
    def header(name):
        return environ.get("HTTP_" + name.upper().replace("-", "_"))

    way = environ["PATH_INFO"][1:]
    environ["wsgi.input"].read()
    if status := refusal(environ["REQUEST_METHOD"], way, header):
        start_response(f"{status} No", [("Retry-After", "1"), ("Content-Length", "0")])
        return
    if way in {"doubled", "no-content"}:  # gunicorn itself would not write these.
        environ["gunicorn.socket"].sendall(OK + OK if way == "doubled" else NO_CONTENT)
    start_response("200 OK", [])
    for _ in range(PIECES * (way == "streamed")):
        yield b"."
        time.sleep(PIECE_S)
    finish(header)


async def asgi(scope, receive, send):
    header = {name.decode(): value.decode() for name, value in scope["headers"]}.get
    way = scope["path"][1:]
    while (await receive()).get("more_body"):
        pass
    status = refusal(scope["method"], way, header) or (204 if way == "no-content" else 200)
    extra = [(b"content-length", b"2")] if status == 204 else [(b"retry-after", b"1")]
    await send({"type": "http.response.start", "status": status, "headers": extra})
    disconnected = asyncio.ensure_future(receive())
    for _ in range(PIECES * (way == "streamed")):
        await send({"type": "http.response.body", "body": b".", "more_body": True})
        await asyncio.sleep(PIECE_S)
    if status < 300 and (way != "streamed" or not disconnected.done()):
        finish(header)
    await send({"type": "http.response.body"})
    await disconnected
