"""The broker URL, and the Celery settings that complete it."""

import re
import ssl
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import parse_qsl, unquote

from chronosdb.client import InvalidArgument
from chronosdb.contrib.queue_layout import Layouts

_EXAMPLE: Final = "chronos://:TOKEN@n1:9000,n2:9000/PREFIX?tls=1"
# Not `urlsplit`, which expects one host. A token may hold any character but ";".
_URL: Final = re.compile(
    r"\w+://(?:(?P<user>[^:@/]*)(?::(?P<token>.*))?@)?(?P<addresses>[^/?@]+)"
    r"(?P<rest>(?:/(?P<prefix>[^?@]*))?(?:\?(?P<query>[^@]*))?)",
    re.DOTALL,
)
_FILES: Final = {"tls_ca": "ca_certs", "tls_client_cert": "certfile", "tls_client_key": "keyfile"}
_OPTIONS: Final = ("tls", *_FILES, "timeout", "nodes")
_FLAGS: Final[dict[str, bool | str]] = {
    "1": True,
    "true": True,
    "0": False,
    "false": False,
    "external": "external",
}


@dataclass(frozen=True, slots=True)
class Settings:
    """What identifies a broker. Connections with equal settings share one client."""

    addresses: str
    token: str | None
    prefix: str
    timeout: str
    tls: bool | str
    tls_ca: str | None
    tls_client_cert: str | None
    tls_client_key: str | None
    #: Whether a delayed task also replaces another task that waits under its id.
    replace_other_tasks: bool
    layouts: Layouts

    def __repr__(self) -> str:
        return f"<Settings of {self.addresses}>"

    def tls_context(self) -> ssl.SSLContext | str | bool:
        """Return the `tls` argument of `connect`."""
        if self.tls_client_cert is None:
            return self.tls_ca or self.tls
        try:
            context = ssl.create_default_context(cafile=self.tls_ca)
            context.load_cert_chain(self.tls_client_cert, self.tls_client_key)
        except OSError as error:
            raise InvalidArgument(
                f"cannot load the broker's tls_ca, tls_client_cert or tls_client_key: {error}"
            ) from None
        return context


def join_urls(urls: Iterable[str]) -> tuple[str, str | None]:
    """Return one URL that has the addresses of all `urls` and no token, and the token."""
    first, *others = parts = [_match(url) for url in urls]
    if any(one["rest"] not in {"", first["rest"]} for one in others) or any(
        one["token"] not in {None, first["token"]} for one in others
    ):
        raise InvalidArgument(
            "the broker URLs must be nodes of one cluster, with the same token, prefix and options"
        )
    addresses = ",".join(dict.fromkeys(one["addresses"] for one in parts))
    return f"chronos://{addresses}{first['rest']}", unquote(first["token"] or "") or None


def read_settings(
    url: str,
    token: str | None,
    use_ssl: Any,
    key_prefix: str,
    *,
    replace_other_tasks: bool = False,
    layouts: Layouts | None = None,
) -> Settings:
    """Combine a URL with `broker_password`, `broker_use_ssl` and Redis's `global_keyprefix`."""
    parts = _match(url)
    query = dict(parse_qsl(parts["query"] or "", keep_blank_values=True))
    if unknown := sorted(query.keys() - _OPTIONS):
        raise InvalidArgument(
            f"the broker URL has no option {unknown[0]!r}; it takes {', '.join(_OPTIONS)}"
        )
    given = use_ssl if isinstance(use_ssl, Mapping) else {}
    files = {
        name: query.get(name) or given.get(alias) or given.get(f"ssl_{alias}")
        for name, alias in _FILES.items()
    }
    implied = bool(use_ssl or any(files.values()) or query.keys() & _FILES)
    tls = _FLAGS.get(query.get("tls", str(implied)).lower())
    if tls is None or (implied and tls is not True):
        raise InvalidArgument(
            "the broker URL's tls must be 1, 0 or external, and 1 with TLS files or"
            " broker_use_ssl; give a CA file as tls_ca"
        )
    prefix = unquote(parts["prefix"] or "").strip("/")
    prefix = ".".join(filter(None, (prefix, key_prefix)))
    return Settings(
        ",".join(filter(None, (parts["addresses"], query.get("nodes")))),
        token,
        prefix,
        query.get("timeout", "10s"),
        tls,
        **files,
        replace_other_tasks=replace_other_tasks,
        layouts=layouts or Layouts(),
    )


def _match(url: str) -> re.Match[str]:
    parts = _URL.fullmatch(url)
    if parts is None or not url.startswith("chronos://") or (parts["user"] and not parts["token"]):
        # The URL is not shown, because it may hold a token.
        raise InvalidArgument(f"the broker URL is malformed; write it as {_EXAMPLE}")
    return parts
