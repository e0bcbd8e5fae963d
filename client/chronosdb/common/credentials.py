"""The token and TLS settings with which commands and tasks connect."""

import os
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final

from chronosdb.common.tls import client_context
from chronosdb.wire.errors import InvalidArgument

_FILE_CHARS_MAX: Final = 65_536


@dataclass(frozen=True, slots=True)
class Credentials:
    """The values of --token-file and the --tls options.

    No flag takes the token itself, because other users can read a process's arguments.
    """

    token_file: str = ""
    tls: bool = False
    tls_ca: str = ""
    tls_client_cert: str = ""
    tls_client_key: str = ""

    @classmethod
    def from_environment(cls) -> Credentials:
        """Return the values of the variables, such as CHRONOS_TLS_CA, that stand for the options."""
        values: dict[str, Any] = {
            one.name: os.environ.get(f"CHRONOS_{one.name.upper()}", "") for one in fields(cls)
        }
        is_off = values["tls"].strip().lower() in {"", "0", "false", "f", "no", "n", "off"}
        values["tls"] = not is_off
        return cls(**values)

    @property
    def uses_tls(self) -> bool:
        """Whether any option asks for TLS."""
        return bool(self.tls or self.tls_ca or self.tls_client_cert)

    def connect_arguments(self) -> dict[str, Any]:
        """Return the `token` and `tls` arguments of `connect`, where they are set.

        Raises:
            InvalidArgument: a file is unusable.
        """
        if self.tls_client_key and not self.tls_client_cert:
            raise InvalidArgument("--tls-client-key needs --tls-client-cert")
        arguments: dict[str, Any] = {}
        if token := self._token():
            arguments["token"] = token
        if self.uses_tls:
            arguments["tls"] = client_context(
                self.tls_ca, self.tls_client_cert, self.tls_client_key
            )
        return arguments

    def _token(self) -> str:
        if not self.token_file:
            return os.environ.get("CHRONOS_TOKEN", "").strip()
        # Errors omit the path, which may be a token that was passed by mistake.
        try:
            with Path(self.token_file).open(encoding="utf-8-sig", errors="replace") as file:
                token = file.read(_FILE_CHARS_MAX).strip()
        except OSError as error:
            raise InvalidArgument(f"cannot read the --token-file: {error.strerror}") from None
        if not token:
            raise InvalidArgument("the --token-file is empty")
        return token
