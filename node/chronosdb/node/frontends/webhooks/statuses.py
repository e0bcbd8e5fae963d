"""What the result of a request says about who produced it (no I/O)."""

import re
from typing import Final

from chronosdb.node.frontends.webhooks.attempt_rules import Finding
from chronosdb.node.frontends.webhooks.link import NoResponse, NotSent, Response, TimedOut

#: A gateway got no answer: the standard status, and Cloudflare's.
_GATEWAY_GAVE_UP: Final = frozenset({504, *range(520, 528), 530})
_GATEWAY_TIMEOUTS: Final = frozenset({504, 522, 524})
BAD_GATEWAY: Final = 502
#: The endpoint, or a gateway for it, asks to be called later.
COME_BACK_LATER: Final = frozenset({408, 429, 503})
UNAVAILABLE: Final = frozenset({BAD_GATEWAY, *COME_BACK_LATER, *_GATEWAY_GAVE_UP})
#: None stands for no response.
UNANSWERED: Final = frozenset({None, *_GATEWAY_GAVE_UP})

#: How gateways that send no `Server` header, such as HAProxy, refuse a method.
_REFUSED: Final = frozenset({403, 404})
_GATEWAYS: Final = re.compile(
    rb"nginx|openresty|apache/|apache$|apisix|awselb|caddy|cloudflare|cloudfront|envoy|kong|varnish"
    rb"|frontend|gateway|proxy",
    re.IGNORECASE,
)

Result = Response | NoResponse


def status_of(result: Result) -> int | None:
    """Return the status of a response, or None if none came."""
    return result.status if isinstance(result, Response) else None


def is_timeout(result: Result) -> bool:
    """Tell whether the node or a gateway has given up waiting."""
    return isinstance(result, TimedOut) or status_of(result) in _GATEWAY_TIMEOUTS


def finding(check: Result, failure: Result) -> Finding:
    """Interpret the result of a check, given how the call for an event has failed."""
    if isinstance(check, NotSent):
        return Finding.AWAY
    if isinstance(check, TimedOut):
        return Finding.SILENT
    if isinstance(check, NoResponse):
        # A load balancer without a backend hangs up on every request, not only on checks.
        hangs_up_on_all = isinstance(failure, NoResponse) and not is_timeout(failure)
        return Finding.SILENT if hangs_up_on_all else Finding.UNCLEAR
    if check.status in UNAVAILABLE:
        is_turned_away = is_timeout(failure) and not is_timeout(check)
        return Finding.UNCLEAR if is_turned_away else Finding.AWAY
    return Finding.ALIVE if _is_from_application(check, failure) else Finding.UNCLEAR


def _is_from_application(check: Response, failure: Result) -> bool:
    """Tell whether no gateway can be seen, or the answer has the mark of a web framework.

    Frameworks list a route's methods in `Allow`, both in a 405 and in their answer to OPTIONS.
    """
    headers = dict(check.headers)
    if b"allow" in headers:
        return True
    has_gateway = (
        status_of(failure) in {BAD_GATEWAY, *_GATEWAY_GAVE_UP}
        or check.status in _REFUSED
        or b"via" in headers
        or _GATEWAYS.search(headers.get(b"server", b""))
    )
    return not has_gateway
