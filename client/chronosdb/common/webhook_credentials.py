"""The rules for a webhook's own headers and secret. No error quotes a value, because it is secret."""

import binascii
import re
from base64 import b64decode
from collections.abc import Mapping
from typing import Final

from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import MAX_WEBHOOK_HEADER_BYTES

SECRET_PREFIX: Final = "whsec_"  # noqa: S105 - no secret itself
#: The sizes that Standard Webhooks allows.
_SECRET_BYTES: Final = range(24, 65)
_HEADERS_MAX: Final = 32
#: RFC 9110: a token, and printable ASCII.
_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,128}")
_VALUE: Final = re.compile(r"[!-~]([ -~]*[!-~])?")
#: The headers that ChronosDB sets itself, for the signature, the event and the connection. The user
#: agent is among them, because a node's own API recognizes a webhook's call by it.
_RESERVED: Final = re.compile(
    r"(webhook|chronos|proxy)-.*|content-(length|encoding)|transfer-encoding"
    r"|host|connection|keep-alive|te|trailer|upgrade|expect|user-agent"
)


def check_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Return a webhook's own headers with lower-case names, or raise InvalidArgument."""
    if not isinstance(headers, Mapping) or len(headers) > _HEADERS_MAX:
        raise InvalidArgument(
            f"headers must be a mapping of at most {_HEADERS_MAX} names to values"
        )
    checked: dict[str, str] = {}
    for name, value in headers.items():
        if not (isinstance(name, str) and _NAME.fullmatch(name)):
            raise InvalidArgument(
                "a header's name must be letters, digits and '-', as in X-Api-Key"
            )
        # WSGI and CGI servers read "_" as "-".
        if _RESERVED.fullmatch(name.lower().replace("_", "-")):
            raise InvalidArgument(f"the header {name} is set by ChronosDB, and cannot be replaced")
        if name.lower() in checked:
            raise InvalidArgument(f"the header {name} is given twice")
        if not (isinstance(value, str) and _VALUE.fullmatch(value)):
            raise InvalidArgument(
                f"the value of the header {name} must be printable ASCII, without spaces at its ends"
            )
        checked[name.lower()] = value
    if sum(len(name) + len(value) for name, value in checked.items()) > MAX_WEBHOOK_HEADER_BYTES:
        raise InvalidArgument(
            f"a webhook's headers may take {MAX_WEBHOOK_HEADER_BYTES} bytes in all"
        )
    return checked


def secret_bytes(secret: str) -> bytes:
    """Decode a secret as a Standard Webhooks library does, or raise InvalidArgument."""
    try:
        text = secret.removeprefix(SECRET_PREFIX)
        value = b64decode(text + "=" * (-len(text) % 4), validate=True)
    except AttributeError, TypeError, ValueError, binascii.Error:
        value = b""
    if len(value) not in _SECRET_BYTES:
        raise InvalidArgument(
            f"a secret must be {SECRET_PREFIX} and the base64 of {_SECRET_BYTES[0]} to"
            f" {_SECRET_BYTES[-1]} bytes, as from `echo {SECRET_PREFIX}$(openssl rand -base64 32)`"
        )
    return value
