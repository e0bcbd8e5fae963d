"""TLS without I/O: contexts, the state of one connection, and readable errors.

Renegotiation is not supported, so after the handshake reading never waits for a write, nor writing
for a read. The two directions therefore need no locks, and one call handles any number of records.
"""

import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, NoReturn

from chronosdb.wire.errors import InvalidArgument, TlsError

#: The `tls` argument for a connection that a mesh or a VPN encrypts.
EXTERNAL: Final = "external"

_RECORD_BYTES: Final = 16 * 1024
#: Encrypt this much at a time, because OpenSSL's buffers never shrink.
_WRITE_BYTES: Final = 256 * 1024
#: The first byte of a connection is the type of an alert or handshake record.
_FIRST_BYTES: Final = (b"\x15", b"\x16")
#: OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which `ssl` has no name.
_NO_CHECK_TIME: Final = 0x200000

_UNTRUSTED: Final = "check that the CA file ({}) holds the CA that issued it"
_WRONG_NAME: Final = "connect by a name that it lists, or reissue it with this name"
#: Remedies by OpenSSL's X509_V_ERR code.
_REMEDIES: Final = {
    9: "check the clocks of both machines",
    10: "renew it",
    26: "its extended key usage must allow this use",
    62: _WRONG_NAME,
    64: _WRONG_NAME,
}


def is_tls(first: bytes | bytearray) -> bool:
    """Return whether the first bytes received on a connection start a TLS record."""
    return first[:1] in _FIRST_BYTES


def client_context(ca: str = "", cert: str = "", key: str = "") -> ssl.SSLContext:
    """Build a context that verifies servers against the file `ca`, or else the system's CAs.

    Raises:
        InvalidArgument: a file is unusable.
    """
    context = _context(ssl.PROTOCOL_TLS_CLIENT, ca, cert, key)
    if not ca:
        context.load_default_certs()
    return context


def server_context(ca: str, cert: str, key: str) -> ssl.SSLContext:
    """Build a server's context. With `ca`, it verifies the certificates that clients present.

    Raises:
        InvalidArgument: a file is unusable.
    """
    context = _context(ssl.PROTOCOL_TLS_SERVER, ca, cert, key)
    context.verify_mode = ssl.CERT_OPTIONAL if ca else ssl.CERT_NONE
    # A resumed session would skip the verification of the client's certificate.
    context.options |= ssl.OP_NO_TICKET
    context.num_tickets = 0
    return context


def pinned_context(*certificates: bytes) -> ssl.SSLContext:
    """Build a client's context that trusts given DER certificates, whatever their names or dates."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT, "", "", "")
    context.check_hostname = False
    context.verify_flags |= _NO_CHECK_TIME
    context.load_verify_locations(cadata=b"".join(certificates))
    return context


def _context(protocol: int, ca: str, cert: str, key: str) -> ssl.SSLContext:
    """Build a context with the settings that clients and servers share, and load its files."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.hostname_checks_common_name = False
    if ca:
        with _loading(f"the CA file {ca}"):
            context.load_verify_locations(ca)
    if cert:
        with _loading(f"the certificate {cert} with the key {key or cert}"):
            context.load_cert_chain(cert, key or None, _refuse_password)
    return context


def _refuse_password() -> NoReturn:
    """Keep OpenSSL from prompting on the terminal."""
    raise ValueError("the key is encrypted; decrypt it with `openssl pkey`")


@contextmanager
def _loading(files: str) -> Iterator[None]:
    try:
        yield
    except ssl.SSLError as error:
        mismatch = error.reason in {"KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"}
        reason = "the key belongs to another certificate" if mismatch else _reason(error)
        raise InvalidArgument(f"cannot load {files}: {reason or 'not in PEM format'}") from None
    except OSError as error:
        raise InvalidArgument(f"cannot load {files}: {error.strerror}") from None
    except ValueError as error:
        raise InvalidArgument(f"cannot load {files}: {error}") from None


class TlsSession:
    """One side of a TLS connection: the client's if `host` names the server, else the server's.

    `remote` names the other side in errors. Methods raise TlsError if the connection has failed.
    """

    def __init__(
        self,
        context: ssl.SSLContext,
        remote: str,
        host: str | None = None,
        ca_flag: str = "--tls-ca",
    ) -> None:
        self._remote = remote
        self._ca_flag = ca_flag
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        # Certificates list names without the root's dot, and addresses without an IPv6 zone.
        name = host and host.removesuffix(".").partition("%")[0]
        self._tls = context.wrap_bio(self._incoming, self._outgoing, host is None, name)
        #: Whether the other side has announced the end of its data.
        self.ended = False

    @property
    def has_input(self) -> bool:
        """Whether bytes that were received, or the end of the data, wait for `read`."""
        return bool(self.ended or self._incoming.pending or self._tls.pending())

    def receive_data(self, data: bytes | bytearray) -> None:
        """Buffer bytes from the network for `handshake` or `read`."""
        self._incoming.write(data)

    def data_to_send(self) -> bytes:
        """Return the handshake messages and alerts that are waiting to be sent."""
        return self._outgoing.read()

    def handshake(self) -> bool:
        """Advance the handshake with the bytes received, and return whether it is complete."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise self._explain(error) from None
        return True

    def read(self, max_bytes: int) -> bytes:
        """Decrypt up to `max_bytes` of the complete records received; b"" if there are none."""
        parts = []
        try:
            while max_bytes and (self._incoming.pending or self._tls.pending()) and not self.ended:
                part = self._tls.read(min(max_bytes, _RECORD_BYTES))
                parts.append(part)
                max_bytes -= len(part)
                self.ended = not part
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self.ended = True
        except ssl.SSLError as error:
            raise self._explain(error) from None
        return b"".join(parts)

    def encrypt(self, data: bytes | bytearray | memoryview) -> bytes:
        """Return the records that carry `data`."""
        parts = []
        rest = memoryview(data)
        try:
            while rest:
                rest = rest[self._tls.write(rest[:_WRITE_BYTES]) :]
                parts.append(self._outgoing.read())
        except ssl.SSLError as error:
            raise self._explain(error) from None
        return b"".join(parts)

    def close(self) -> bytes:
        """Return the alert that announces the end of this side's data."""
        with suppress(ssl.SSLError):
            self._tls.unwrap()
        return self._outgoing.read()

    def certificate_name(self) -> str | None:
        """Return the subject alternative name of the other side's verified certificate.

        A certificate with several DNS, email or URI names is ambiguous and identifies nobody.
        """
        certificate: dict[str, Any] = self._tls.getpeercert() or {}
        listed = certificate.get("subjectAltName", ())
        names = [name for kind, name in listed if kind in {"DNS", "email", "URI"}]
        return names[0] if len(names) == 1 else None

    def _explain(self, error: ssl.SSLError) -> TlsError:
        """Convert an OpenSSL error to a TlsError that says which side failed, and why."""
        if isinstance(error, ssl.SSLCertVerificationError):
            return TlsError(
                f"cannot verify the TLS certificate of {self._remote}:"
                f" {error.verify_message.rstrip('.')};"
                f" {_REMEDIES.get(error.verify_code, _UNTRUSTED.format(self._ca_flag))}"
            )
        reason = _reason(error)
        alert = reason.partition(" alert ")[2]
        if "certificate" in alert or alert == "unknown ca":
            whose = "node" if self._tls.server_side else "client"
            return TlsError(f"{self._remote} rejected this {whose}'s TLS certificate: {alert}")
        return TlsError(f"the TLS connection with {self._remote} failed: {reason or error}")


def _reason(error: ssl.SSLError) -> str:
    return (error.reason or "").lower().replace("_", " ")
