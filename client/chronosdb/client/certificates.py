"""A small certificate authority, and the reading of certificates."""

import datetime as dt
import ipaddress
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from chronosdb.wire.errors import InvalidArgument

CERTIFICATE_DAYS: Final = 730
_CA_DAYS: Final = 3650
#: A new certificate must also be valid on a machine whose clock is behind.
_BACKDATE: Final = dt.timedelta(hours=1)
_COMMON_NAME_CHARS: Final = 64


@dataclass(frozen=True, slots=True)
class Issued:
    """A certificate and its private key, in PEM format."""

    certificate: str
    key: str = field(repr=False)


class Chain(NamedTuple):
    """A file's first certificate in DER format, and when its chain is valid."""

    leaf: bytes
    starts_ms: int
    expires_ms: int


def host_names(pem: bytes) -> frozenset[str]:
    """Return the lowercase DNS names, including wildcards, of a chain's first certificate."""
    try:
        extensions = x509.load_pem_x509_certificate(pem).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (
        ValueError,
        x509.ExtensionNotFound,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    ):
        return frozenset()
    return frozenset(name.lower() for name in names.get_values_for_type(x509.DNSName))


def read_chain(pem: bytes, roots: Sequence[bytes] = ()) -> Chain:
    """Parse a certificate and its intermediates, or raise ValueError.

    A client stops at the first issuer that it trusts, so the validity period of a cross-signed
    certificate, and of any after it, is ignored. We recognize such a certificate because it has the
    key of one of the `roots` (in DER format), or because it expired before the first certificate
    was issued.
    """
    leaf, *issuers = x509.load_pem_x509_certificates(pem)

    def is_needed(issuer: x509.Certificate) -> bool:
        der = serialization.Encoding.DER
        try:
            key = issuer.public_key().public_bytes(
                der, serialization.PublicFormat.SubjectPublicKeyInfo
            )
        except UnsupportedAlgorithm:
            return True
        is_crossed = issuer.public_bytes(der) not in roots and any(key in root for root in roots)
        return not is_crossed and issuer.not_valid_after_utc > leaf.not_valid_before_utc

    chain = [leaf, *takewhile(is_needed, issuers)]
    return Chain(
        leaf.public_bytes(serialization.Encoding.DER),
        int(max(one.not_valid_before_utc for one in chain).timestamp()) * 1000,
        int(min(one.not_valid_after_utc for one in chain).timestamp()) * 1000,
    )


def new_ca(now_ms: int) -> Issued:
    """Create a self-signed CA certificate."""
    key = ec.generate_private_key(ec.SECP256R1())
    # Distinct names let an old and a new CA share a file.
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest
    name = _subject(f"ChronosDB CA {key_id[:4].hex()}")
    now = dt.datetime.fromtimestamp(now_ms // 1000, dt.UTC)
    builder = _builder(name, key, now, now + dt.timedelta(_CA_DAYS), is_ca=True)
    return _to_pem(builder.issuer_name(name).sign(key, hashes.SHA256()), key)


class Authority:
    """Issues certificates that are valid for `days` from `now_ms`, but not beyond the CA's.

    Raises:
        InvalidArgument: the CA is unusable.
    """

    def __init__(self, ca: Issued, now_ms: int, days: int = CERTIFICATE_DAYS) -> None:
        try:
            listed = x509.load_pem_x509_certificates(ca.certificate.encode())
            key = serialization.load_pem_private_key(ca.key.encode(), None)
        except ValueError, TypeError:
            raise InvalidArgument("the CA's certificate and key must be unencrypted PEM") from None
        own = [one for one in listed if one.public_key() == key.public_key()]
        if not own or not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
            raise InvalidArgument("the CA's key is not the EC or RSA key of the CA's certificate")
        self._name = own[0].subject
        self._key = key
        self._key_id = _key_id(own[0])
        self._now = dt.datetime.fromtimestamp(now_ms // 1000, dt.UTC)
        self.expires = min(self._now + dt.timedelta(days), own[0].not_valid_after_utc)
        if self.expires <= self._now:
            raise InvalidArgument(f"the CA expired on {self.expires:%Y-%m-%d}; create a new one")

    def issue_node(self, name: str, hosts: Iterable[str]) -> Issued:
        """Issue a server certificate for host names and IP addresses. It cannot act as a client."""
        names = list(dict.fromkeys(map(_host, hosts)))
        return self._issue(name, names, ExtendedKeyUsageOID.SERVER_AUTH)

    def issue_client(self, user: str) -> Issued:
        """Issue a client certificate that names a user. It cannot act as a server."""
        name = x509.RFC822Name(user) if "@" in user else x509.DNSName(user)
        return self._issue(user, [name], ExtendedKeyUsageOID.CLIENT_AUTH)

    def _issue(
        self, name: str, names: Sequence[x509.GeneralName], usage: x509.ObjectIdentifier
    ) -> Issued:
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _builder(_subject(name), key, self._now, self.expires, is_ca=False)
        for extension in (
            x509.SubjectAlternativeName(names),
            x509.ExtendedKeyUsage([usage]),
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(self._key_id),
        ):
            builder = builder.add_extension(extension, critical=False)
        return _to_pem(builder.issuer_name(self._name).sign(self._key, hashes.SHA256()), key)


def hosts_of(pem: bytes) -> list[str]:
    """Return the host names and IP addresses that a certificate lists, or raise ValueError."""
    return [
        str(name.value)
        for extension in x509.load_pem_x509_certificate(pem).extensions
        if isinstance(extension.value, x509.SubjectAlternativeName)
        for name in extension.value
        if isinstance(name, x509.DNSName | x509.IPAddress)
    ]


def _key_id(ca: x509.Certificate) -> x509.SubjectKeyIdentifier:
    """Return a CA's key identifier, which the certificates that it issues must repeat.

    Tools derive it in different ways, so prefer the one in the CA's own certificate.
    """
    try:
        return ca.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        return x509.SubjectKeyIdentifier.from_public_key(ca.public_key())


def _builder(
    subject: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    now: dt.datetime,
    expires: dt.datetime,
    *,
    is_ca: bool,
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _BACKDATE)
        .not_valid_after(expires)
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:_COMMON_NAME_CHARS])])


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host.removesuffix("."))


def _to_pem(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> Issued:
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return Issued(certificate.public_bytes(pem).decode(), secret.decode())
