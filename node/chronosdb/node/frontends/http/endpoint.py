"""Declaration of API endpoints. Their type hints drive both validation and the OpenAPI document."""

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import lru_cache
from types import UnionType
from typing import Any, Final, get_args, get_type_hints
from urllib.parse import parse_qsl, unquote

import msgspec

from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.unreadable import UNREADABLE, json_problem

PREFIX: Final = "/api/v1"
METHODS: Final = frozenset({"GET", "HEAD", "PUT", "POST", "PATCH", "DELETE"})
_CACHED_PATHS: Final = 128
_PAYLOAD_HINT: Final = "; to publish any JSON value, use the field json"


class Endpoint:
    """One method on one path.

    The handler takes `call`, the path's parameters, and optionally the structs `query` and `body`.
    If such a struct has a static method `error_details`, that gets the JSON that it cannot decode.
    """

    def __init__(
        self,
        method: str,
        path: str,
        tag: str,
        handler: Callable[..., Awaitable[Any]],
        *,
        public: bool,
        bulk: bool,
        timeout_s: float,
    ) -> None:
        self.method = method
        self.path = PREFIX + path
        self._path_names = re.findall(r"\{(\w+)", path)
        self._path_arguments = lru_cache(_CACHED_PATHS)(self._decode_path)
        self.tag = tag
        self.handler = handler
        #: Whether a client without credentials may call it.
        self.public = public
        #: Whether the response carries stored data, and so waits for room in the output budget.
        self.bulk = bulk
        self.timeout_s = timeout_s
        self.parameters = get_type_hints(handler, include_extras=True)
        self.result = self.parameters.pop("return")
        #: The types of its successful responses: a struct, None for no body, or both.
        self.results = (
            get_args(self.result) if isinstance(self.result, UnionType) else (self.result,)
        )
        del self.parameters["call"]
        self._decoders = {
            # Values in a URL are all text, and need converting.
            name: msgspec.json.Decoder(kind, strict=name == "body")
            for name, kind in self.parameters.items()
        }

    def arguments(self, path: tuple[str, ...], query: bytes, body: bytes) -> dict[str, Any]:
        """Validate a request and return the handler's arguments, or raise InvalidArgument."""
        try:
            pairs = (
                parse_qsl(query.decode(), keep_blank_values=True, errors="strict") if query else []
            )
            if len(by_name := dict(pairs)) < len(pairs):
                raise InvalidArgument("a query parameter is repeated; give each only once")
            arguments = self._path_arguments(path).copy()
        except UnicodeError:
            raise InvalidArgument("the URL must be percent-encoded UTF-8") from None
        self._decode("query", msgspec.json.encode(by_name), arguments)
        # A generated Go client sends null for a body that its caller has left out.
        self._decode("body", b"{}" if not body or body.strip() == b"null" else body, arguments)
        return arguments

    def _decode_path(self, path: tuple[str, ...]) -> dict[str, Any]:
        arguments: dict[str, Any] = {}
        values = [unquote(raw, errors="strict") for raw in path]
        for name, value in zip(self._path_names, values, strict=True):
            self._decode(name, msgspec.json.encode(value), arguments)
        return arguments

    def _decode(self, name: str, raw: bytes, arguments: dict[str, Any]) -> None:
        """Add an argument, given as JSON."""
        if name in self._decoders:
            try:
                arguments[name] = self._decoders[name].decode(raw)
            except UNREADABLE as error:
                hint = _PAYLOAD_HINT if str(error).endswith(".payload`") else ""
                problem = json_problem(error, raw)
                explain = getattr(self.parameters[name], "error_details", None)
                raise InvalidArgument(
                    f"invalid {name}: {problem}{hint}", details=explain and explain(raw)
                ) from None
        elif raw != b"{}":  # Ignoring an option such as dry_run could do harm.
            raise InvalidArgument(f"this request takes no {name}; see {PREFIX}/openapi.json")


@dataclass(frozen=True, slots=True)
class _Declarer:
    routes: Routes
    method: str

    def __call__[Handler: Callable[..., Awaitable[Any]]](
        self, path: str, *, public: bool = False, bulk: bool = False, timeout_s: float = 30.0
    ) -> Callable[[Handler], Handler]:
        def declare(handler: Handler) -> Handler:
            self.routes.endpoints.append(
                Endpoint(
                    self.method,
                    path,
                    self.routes.tag,
                    handler,
                    public=public,
                    bulk=bulk,
                    timeout_s=timeout_s,
                )
            )
            return handler

        return declare


class Routes:
    """The endpoints on one subject, declared with decorators such as `@routes.get(path)`."""

    def __init__(self, tag: str) -> None:
        self.tag = tag
        self.endpoints: list[Endpoint] = []
        self.get, self.put, self.post, self.patch, self.delete = (
            _Declarer(self, method) for method in ("GET", "PUT", "POST", "PATCH", "DELETE")
        )
