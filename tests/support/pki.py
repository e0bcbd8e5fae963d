"""A throwaway certificate authority with its files on disk."""

import ssl
import time
from pathlib import Path

from chronosdb.client.certificates import Authority, new_ca
from chronosdb.client.cli.cluster_files import replace_files
from chronosdb.client.cli.cluster_secrets import pair_files
from chronosdb.common.tls import client_context

DAY_MS = 86_400_000


class Pki:
    """A CA, one node certificate for `hosts`, and an administrator's token."""

    token = "the-token-of-the-tests-administrator"

    def __init__(self, directory: Path, *hosts: str) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self._hosts = hosts or ("127.0.0.1",)
        self._now_ms = time.time_ns() // 1_000_000
        self._ca = new_ca(self._now_ms - 100 * DAY_MS)
        files = {"ca.pem": self._ca.certificate, "admin.token": self.token}
        self.ca, self.token_file = map(str, replace_files(directory, files))
        self.renew()

    def renew(self, *hosts: str, days: int = 3000, age_days: int = 0) -> None:
        """Replace the node's certificate and key."""
        authority = Authority(self._ca, self._now_ms - age_days * DAY_MS, days)
        issued = authority.issue_node("node", hosts or self._hosts)
        self.cert, self.key = map(str, replace_files(self.directory, pair_files("node", issued)))
        self.expires_s = authority.expires.timestamp()

    def client(self, user: str, *, trusting: str = "") -> ssl.SSLContext:
        """Return a client's context with a certificate for `user`."""
        issued = Authority(self._ca, self._now_ms).issue_client(user)
        cert, key = map(str, replace_files(self.directory, pair_files(user, issued)))
        return client_context(trusting or self.ca, cert, key)

    @property
    def settings(self) -> dict[str, str]:
        """A node's TLS settings."""
        return {"tls_cert": self.cert, "tls_key": self.key, "tls_ca": self.ca}

    @property
    def options(self) -> tuple[str, ...]:
        """A node's TLS flags."""
        return ("--tls-cert", self.cert, "--tls-key", self.key, "--tls-ca", self.ca)
