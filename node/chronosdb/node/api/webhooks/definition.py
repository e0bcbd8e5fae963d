"""The stored definition of a webhook, and the derivation of its secrets (no I/O).

A definition holds no secret, only a salt for each. A secret is the HMAC of its salt under a key:
that of `webhook_key_file`, or else a random one that the metadata keeps beside the definition, and
that backups leave out. A fingerprint tells whether a node has the right key.
"""

from __future__ import annotations

import hmac
from base64 import b64encode
from collections.abc import Callable
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from chronosdb.raft import WebhookRecord
from chronosdb.wire.errors import Conflict

_KEY_BYTES: Final = 32
#: The secrets that may sign a request, including those of unfinished rotations.
_SECRETS_MAX: Final = 5


class SecretInfo(msgspec.Struct, frozen=True, array_like=True):
    """The public part of a secret."""

    salt: bytes
    fingerprint: bytes
    created_ms: int
    #: None for the newest secret.
    expires_ms: int | None = None

    def signs_at(self, now_ms: int) -> bool:
        """Return whether the secret is still in use."""
        return self.expires_ms is None or now_ms < self.expires_ms


class Definition(msgspec.Struct, frozen=True, array_like=True):
    """The settings of a webhook that its group does not have."""

    url: str
    timeout_ms: int
    concurrency: int
    owner: str
    created_ms: int
    #: The newest is first.
    secrets: tuple[SecretInfo, ...] = ()


class Secret(NamedTuple):
    """A secret that this node can derive."""

    info: SecretInfo
    value: bytes
    #: The stored key from which it is derived; empty for that of the key file.
    key: bytes

    @property
    def text(self) -> str:
        """The secret as a Standard Webhooks library takes it."""
        return "whsec_" + b64encode(self.value).decode()

    def __repr__(self) -> str:
        return f"Secret({self.info!r})"


decode_definition: Final = msgspec.msgpack.Decoder(Definition).decode
encode_definition: Final = msgspec.msgpack.Encoder().encode


class Keyring:
    """Issues and derives secrets. `file_key` is empty without `webhook_key_file`."""

    def __init__(self, file_key: bytes, random_bytes: Callable[[int], bytes]) -> None:
        self._file_key = file_key
        self._random_bytes = random_bytes

    def secrets(self, record: WebhookRecord) -> list[Secret]:
        """Return those of a webhook's secrets whose key this node has, the newest first."""
        stored = [record.keys[i : i + _KEY_BYTES] for i in range(0, len(record.keys), _KEY_BYTES)]
        return [
            Secret(info, value, key)
            for info in decode_definition(record.definition).secrets
            for key in (*stored, b"")
            if _fingerprint(value := self._derive(key, info.salt)) == info.fingerprint
        ]

    def issued_for(self, record: WebhookRecord, token: bytes) -> Secret | None:
        """Return the secret that an earlier attempt of a request was issued, if there is one."""
        salt = _salt(token)
        return next((one for one in self.secrets(record) if one.info.salt == salt), None)

    def rotated(
        self, record: WebhookRecord, token: bytes, now_ms: int, overlap_ms: int
    ) -> WebhookRecord:
        """Return a record with a new secret, in which the others expire within `overlap_ms`."""
        key, salt = b"" if self._file_key else self._random_bytes(_KEY_BYTES), _salt(token)
        infos, keys = [SecretInfo(salt, _fingerprint(self._derive(key, salt)), now_ms)], key
        end_ms = now_ms + overlap_ms
        for older in self.secrets(record):
            info = replace(older.info, expires_ms=min(older.info.expires_ms or end_ms, end_ms))
            if info.signs_at(now_ms):
                infos.append(info)
                keys += older.key
        if len(infos) > _SECRETS_MAX:
            raise Conflict(
                f"the webhook already signs with {_SECRETS_MAX} secrets; wait for the end of an"
                " overlap, or rotate with an overlap of 0"
            )
        definition = replace(decode_definition(record.definition), secrets=tuple(infos))
        return WebhookRecord(encode_definition(definition), keys)

    def _derive(self, stored_key: bytes, salt: bytes) -> bytes:
        return hmac.digest(stored_key or self._file_key, b"webhook secret " + salt, "sha256")


def _salt(token: bytes) -> bytes:
    """Hash a request's token, so that a reader of the definition cannot repeat the request."""
    return sha256(token).digest()[:16]


def _fingerprint(secret: bytes) -> bytes:
    return sha256(secret).digest()[:8]
