"""The token and TLS settings with which commands and tasks connect."""

import os
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final

from chronosdb.common.tls import EXTERNAL, client_context
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.text import decode_text

_FILE_BYTES_MAX: Final = 131_072
_OFF: Final = {"", "0", "false", "f", "no", "n", "off"}


@dataclass(frozen=True, slots=True)
class Credentials:
    """The values of --token-file and the --tls options.

    No flag takes the token itself, because other users can read a process's arguments.
    """

    token_file: str = ""
    tls: bool = False
    tls_external: bool = False
    tls_ca: str = ""
    tls_client_cert: str = ""
    tls_client_key: str = ""

    @classmethod
    def from_environment(cls) -> Credentials:
        """Return the values of the variables, such as CHRONOS_TLS_CA, that stand for the options."""
        values: dict[str, Any] = {
            one.name: os.environ.get(f"CHRONOS_{one.name.upper()}", "") for one in fields(cls)
        }
        for flag in ("tls", "tls_external"):
            values[flag] = values[flag].strip().lower() not in _OFF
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
        elif self.tls_external:
            arguments["tls"] = EXTERNAL
        return arguments

    def _token(self) -> str:
        if not self.token_file:
            return os.environ.get("CHRONOS_TOKEN", "").strip()
        return read_secret_file(self.token_file, "the --token-file")


def read_secret_file(path: str, name: str) -> str:
    """Return a file's text without the white space around it, or raise InvalidArgument.

    Errors say `name` in place of the path, which may be a secret that was passed by mistake.
    """
    try:
        with Path(path).open("rb") as file:
            text = decode_text(file.read(_FILE_BYTES_MAX)).strip()
    except OSError as error:
        raise InvalidArgument(f"cannot read {name}: {error.strerror}") from None
    except InvalidArgument as error:
        raise InvalidArgument(f"cannot read {name}: {error.message}") from None
    if not text:
        raise InvalidArgument(f"{name} is empty")
    return text
