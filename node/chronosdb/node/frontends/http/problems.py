"""Error responses in the format of RFC 9457."""

from http import HTTPStatus
from typing import Any, Final

import msgspec

from chronosdb.common.advice import reworded
from chronosdb.node.frontends.http.exchange import Exchange, Headers
from chronosdb.node.runtime.resources.gc_tuning import drop_frames
from chronosdb.wire.errors import ChronosError

PROBLEM_JSON: Final = "application/problem+json"
_DETAIL_CHARS: Final = 2048
_STATUS_BY_CODE: Final = {
    "invalid_argument": 400,
    "auth": 401,
    "not_found": 404,
    "conflict": 409,
    "lease_lost": 409,
}


class ProblemDetails(msgspec.Struct):
    """An error. `code` is stable, and `detail` is for people."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    retryable: bool
    details: dict[str, Any]


def detail_of(error: ChronosError) -> str:
    """Return an error's message in the terms of the HTTP API."""
    return reworded(error.message, "http")[:_DETAIL_CHARS]


class HttpError(Exception):
    """A failed request, with the response to send."""

    def __init__(
        self,
        status: int,
        code: str,
        detail: str,
        *,
        details: dict[str, Any] | None = None,
        headers: Headers | None = None,
    ) -> None:
        super().__init__(detail)
        title = HTTPStatus(status).phrase
        retryable = status in {408, 429, 503}
        self._problem = ProblemDetails(
            "about:blank", title, status, detail[:_DETAIL_CHARS], code, retryable, details or {}
        )
        self.headers = {b"content-type": PROBLEM_JSON.encode(), **(headers or {})}
        if retryable:
            self.headers[b"retry-after"] = b"1"
        if status == 401:
            self.headers[b"www-authenticate"] = b"Bearer"

    @classmethod
    def of(cls, error: ChronosError) -> HttpError:
        """Translate an error of the service API."""
        drop_frames(error)
        status = _STATUS_BY_CODE.get(error.code, 503 if error.retryable else 500)
        if "needs" in error.details:
            status = 403
        return cls(status, error.code, detail_of(error), details=error.details)

    def body(self) -> bytes:
        """Return the body of the response."""
        return msgspec.json.encode(self._problem) + b"\n"

    async def respond(self, exchange: Exchange) -> None:
        """Send the error response."""
        drop_frames(self)
        await exchange.respond(self._problem.status, self.headers, self.body())
