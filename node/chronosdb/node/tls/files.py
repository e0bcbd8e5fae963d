"""Loads the node's certificate, key and CA files, and reloads them when they change."""

import hashlib
import logging
import ssl
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from chronosdb.common.tls import client_context, pinned_context, server_context
from chronosdb.node.configuration.config import Config, ConfigError
from chronosdb.node.runtime.environment import Environment
from chronosdb.wire.errors import InvalidArgument

logger = logging.getLogger(__name__)

_POLL_S: Final = 1.0
_FILE_BYTES_MAX: Final = 16 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Loaded:
    """The contexts built from one version of the files, and the certificate's validity."""

    digest: bytes
    leaf: bytes
    server: ssl.SSLContext
    #: For connecting to other nodes.
    peers: ssl.SSLContext
    #: For connecting to workers, which have this certificate or still the one before it.
    workers: ssl.SSLContext
    starts_ms: int
    expires_ms: int
    hosts: frozenset[str]

    def invalidity(self, now_ms: int) -> str:
        """Return "has expired" or "is not valid yet", or "" if the certificate is valid."""
        if now_ms >= self.expires_ms:
            return "has expired"
        return "is not valid yet" if now_ms < self.starts_ms else ""


class TlsFiles:
    """The last usable version of a node's TLS files.

    Raises:
        ConfigError: the files are unusable at startup.
    """

    def __init__(self, env: Environment, config: Config) -> None:
        self._env = env
        self.cert = config.tls_cert
        self._key = config.tls_key
        self._ca = config.tls_ca
        #: Why the files on disk are not in use, or "".
        self.reload_error = ""
        self._reloading = trio.Lock()
        #: The files that have had a directory entry. One that was passed as a descriptor has none.
        self._linked: set[str] = set()
        self._hidden_renewal()
        try:
            self.current = self._newest = self._load(None)
        except InvalidArgument as error:
            raise ConfigError([error.message]) from None
        # Start anyway: events must still fire, and a renewal needs no restart.
        if invalidity := self.current.invalidity(env.clock.now_ms()):
            logger.error("the TLS certificate %s %s; clients will reject it", self.cert, invalidity)

    async def watch(self) -> None:
        """Use changed files for new connections, until cancelled."""
        while True:
            await trio.sleep(_POLL_S)
            await self.reload()

    @property
    def workers(self) -> ssl.SSLContext:
        """The context for connecting to workers. A restarted one has even a rejected certificate."""
        return self._newest.workers

    async def reload(self) -> None:
        """Check the files now."""
        async with self._reloading:
            error = await self._reload()
            if error and error != self.reload_error:
                logger.warning("keeping the previous TLS certificate: %s", error)
            self.reload_error = error

    async def _reload(self) -> str:
        try:
            self._newest = await self._env.threads.run(self._load, self._newest)
        except InvalidArgument as error:
            return error.message
        if self._newest.digest != self.current.digest:
            if invalidity := self._newest.invalidity(self._env.clock.now_ms()):
                return f"the certificate {self.cert} {invalidity}"
            self.current = self._newest
            logger.info("reloaded the TLS certificate %s", self.cert)
        return await self._env.threads.run(self._hidden_renewal)

    def _hidden_renewal(self) -> str:
        """Report a file that is mounted on its own, and was replaced outside the container."""
        for path in filter(None, (self.cert, self._key, self._ca)):
            with suppress(OSError):
                if Path(path).stat().st_nlink:
                    self._linked.add(path)
                elif path in self._linked:
                    return (
                        f"{path} is a mount of a file that was replaced; restart the container, and"
                        " in future overwrite the file or mount its directory"
                    )
        return ""

    def _load(self, previous: Loaded | None) -> Loaded:
        """Load the files if their content differs. Times would miss a swapped symbolic link."""
        # Imported here, because it costs a node without TLS memory and startup time.
        from chronosdb.client.certificates import host_names, read_chain  # noqa: PLC0415

        contents = [_read(path) for path in (self.cert, self._key, self._ca) if path]
        digest = hashlib.sha256(b"\0".join(contents)).digest()
        if previous is not None and previous.digest == digest:
            return previous
        peers = client_context(self._ca)
        try:
            leaf, starts_ms, expires_ms = read_chain(contents[0], peers.get_ca_certs(True))
        except ValueError:
            raise InvalidArgument(f"{self.cert} is not a certificate in PEM format") from None
        server = server_context(self._ca, self.cert, self._key)
        workers = pinned_context(leaf, leaf if previous is None else self.current.leaf)
        return Loaded(
            digest, leaf, server, peers, workers, starts_ms, expires_ms, host_names(contents[0])
        )


def _read(path: str) -> bytes:
    try:
        with Path(path).open("rb") as file:
            return file.read(_FILE_BYTES_MAX)
    except OSError as error:
        if "-----BEGIN" in path:
            raise InvalidArgument(
                "tls_cert, tls_key and tls_ca take a path, not PEM text"
            ) from None
        raise InvalidArgument(f"cannot read the TLS file {path}: {error.strerror}") from None
