"""The stored definition of a webhook, and the derivation of its secrets (no I/O).

A definition holds no secret, only a salt for each. A secret is the HMAC of its salt under a key:
that of `webhook_key_file`, or else a random one that the metadata keeps beside the definition, and
that backups leave out. A fingerprint tells whether a node has the right key.

The secrets and header values that a user supplies are kept beside the definition too, in a `Vault`.
"""

import hmac
from base64 import b64encode
from collections.abc import Callable, Mapping
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from chronosdb.common.webhook_credentials import SECRET_PREFIX
from chronosdb.raft import WebhookRecord
from chronosdb.wire.errors import Conflict

_KEY_BYTES: Final = 32
#: The secrets that may sign a request, including those of unfinished rotations.
_SECRETS_MAX: Final = 5


class SecretInfo(msgspec.Struct, frozen=True, array_like=True):
    """The public part of a secret."""

    salt: bytes
    #: Empty for a secret that a user has supplied: it might be guessed from a hash.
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
    header_names: tuple[str, ...] = ()
    #: Counts the changes of the headers, so that a compare-and-set of the definition covers them.
    headers_version: int = 0
    #: Whether the record's keys are an encoded `Vault`, and not just its first field.
    has_vault: bool = False


class Vault(msgspec.Struct, frozen=True, array_like=True):
    """The part of a webhook that backups leave out."""

    #: The keys from which secrets are derived, joined.
    keys: bytes = b""
    #: The secrets that a user has supplied, by salt.
    supplied: dict[bytes, bytes] = {}
    headers: dict[str, str] = {}

    def __repr__(self) -> str:
        return "Vault(...)"


class OwnHeaders(NamedTuple):
    """The headers that a user has given a webhook."""

    pairs: tuple[tuple[bytes, bytes], ...]

    def __repr__(self) -> str:
        return f"OwnHeaders({[name for name, _ in self.pairs]})"


class Secret(NamedTuple):
    """A secret that this node can derive."""

    info: SecretInfo
    value: bytes
    #: The stored key from which it is derived; empty for that of the key file, or if it is supplied.
    key: bytes

    @property
    def text(self) -> str:
        """The secret as a Standard Webhooks library takes it."""
        return SECRET_PREFIX + b64encode(self.value).decode()

    def __repr__(self) -> str:
        return f"Secret({self.info!r})"


decode_definition: Final = msgspec.msgpack.Decoder(Definition).decode
_encode: Final = msgspec.msgpack.Encoder().encode
_decode_vault: Final = msgspec.msgpack.Decoder(Vault).decode


def encode_definition(definition: Definition) -> bytes:
    """Encode a definition for the metadata."""
    return _encode(definition)


def own_headers(record: WebhookRecord) -> OwnHeaders:
    """Return a webhook's headers. After a restore there are none, although the definition names them."""
    headers = _vault(record).headers
    return OwnHeaders(tuple((name.encode(), value.encode()) for name, value in headers.items()))


def with_headers(record: WebhookRecord, headers: Mapping[str, str]) -> WebhookRecord:
    """Return a record with these headers instead of its own."""
    definition = decode_definition(record.definition)
    vault = _vault(record)
    if (vault.headers, definition.header_names) == (headers, tuple(headers)):
        return record
    version = definition.headers_version + 1
    definition = replace(definition, header_names=tuple(headers), headers_version=version)
    return _record(definition, replace(vault, headers=dict(headers)))


def _vault(record: WebhookRecord) -> Vault:
    is_encoded = record.keys and decode_definition(record.definition).has_vault
    return _decode_vault(record.keys) if is_encoded else Vault(record.keys)


def _record(definition: Definition, vault: Vault) -> WebhookRecord:
    has_vault = bool(vault.supplied or vault.headers)
    keys = _encode(vault) if has_vault else vault.keys
    return WebhookRecord(encode_definition(replace(definition, has_vault=has_vault)), keys)


class Keyring:
    """Issues and derives secrets. `file_key` is empty without `webhook_key_file`."""

    def __init__(self, file_key: bytes, random_bytes: Callable[[int], bytes]) -> None:
        self._file_key = file_key
        self._random_bytes = random_bytes

    def secrets(self, record: WebhookRecord) -> list[Secret]:
        """Return those of a webhook's secrets whose key this node has, the newest first."""
        vault = _vault(record)
        found = []
        stored = [vault.keys[i : i + _KEY_BYTES] for i in range(0, len(vault.keys), _KEY_BYTES)]
        for info in decode_definition(record.definition).secrets:
            if info.salt in vault.supplied:
                found.append(Secret(info, vault.supplied[info.salt], b""))
            found += [
                Secret(info, value, key)
                for key in (*stored, b"")
                if _fingerprint(value := self._derive(key, info.salt)) == info.fingerprint
            ]
        return found

    def issued_for(self, record: WebhookRecord, token: bytes) -> Secret | None:
        """Return the secret that an earlier attempt of a request was issued, if there is one."""
        salt = _salt(token)
        return next((one for one in self.secrets(record) if one.info.salt == salt), None)

    def rotated(
        self, record: WebhookRecord, token: bytes, now_ms: int, overlap_ms: int, given: bytes = b""
    ) -> WebhookRecord:
        """Return a record with a new secret, in which the others expire within `overlap_ms`.

        The secret is `given`, or else generated.
        """
        salt = _salt(token)
        end_ms = now_ms + overlap_ms
        keys = b"" if given or self._file_key else self._random_bytes(_KEY_BYTES)
        infos = [SecretInfo(salt, b"" if given else _fingerprint(self._derive(keys, salt)), now_ms)]
        supplied = {salt: given} if given else {}
        for older in self.secrets(record):
            info = replace(older.info, expires_ms=min(older.info.expires_ms or end_ms, end_ms))
            if info.signs_at(now_ms) and older.value != given:
                infos.append(info)
                keys += older.key
                if not info.fingerprint:
                    supplied[info.salt] = older.value
        if len(infos) > _SECRETS_MAX:
            raise Conflict(
                f"the webhook already signs with {_SECRETS_MAX} secrets; wait for the end of an"
                " overlap, or rotate with an overlap of 0"
            )
        definition = replace(decode_definition(record.definition), secrets=tuple(infos))
        return _record(definition, replace(_vault(record), keys=keys, supplied=supplied))

    def _derive(self, stored_key: bytes, salt: bytes) -> bytes:
        return hmac.digest(stored_key or self._file_key, b"webhook secret " + salt, "sha256")


def _salt(token: bytes) -> bytes:
    """Hash a request's token, so that a reader of the definition cannot repeat the request."""
    return sha256(token).digest()[:16]


def _fingerprint(secret: bytes) -> bytes:
    return sha256(secret).digest()[:8]
