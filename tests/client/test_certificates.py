"""Certificates that other tools made."""

import datetime as dt

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from chronosdb.client.certificates import Authority, Issued, new_ca, read_chain

NOW = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)
NOW_MS = int(NOW.timestamp()) * 1000
DAY_MS = 86_400_000
CA = new_ca(NOW_MS)
ROOT = x509.load_pem_x509_certificate(CA.certificate.encode())


def reissued(days_left):
    """Return another certificate for the CA's name and key."""
    period = NOW - dt.timedelta(900), NOW + dt.timedelta(days_left)
    builder = x509.CertificateBuilder(ROOT.subject, ROOT.subject, ROOT.public_key(), 1, *period)
    builder = builder.add_extension(x509.SubjectKeyIdentifier(b"its own"), critical=False)
    key = load_pem_private_key(CA.key.encode(), None)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()


def test_a_certificate_repeats_the_key_identifier_of_its_ca():
    issued = Authority(Issued(reissued(10), CA.key), NOW_MS).issue_client("ada")
    extensions = x509.load_pem_x509_certificate(issued.certificate.encode()).extensions
    found = extensions.get_extension_for_class(x509.AuthorityKeyIdentifier)
    assert found.value.key_identifier == b"its own"


@pytest.mark.parametrize(
    ("days_left", "roots", "valid_days"),
    [
        pytest.param(-3, [], 30, id="expired before the renewal"),
        pytest.param(3, [ROOT.public_bytes(Encoding.DER)], 30, id="cross-certificate of a root"),
        pytest.param(3, [], 3, id="intermediate"),
    ],
)
def test_only_needed_issuers_limit_the_validity_of_a_chain(days_left, roots, valid_days):
    leaf = Authority(CA, NOW_MS, 30).issue_node("n1", ["localhost"]).certificate
    chain = read_chain((leaf + reissued(days_left)).encode(), roots)
    assert chain.expires_ms == NOW_MS + valid_days * DAY_MS
