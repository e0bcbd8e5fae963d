"""Mutual authentication of two nodes, without I/O.

    dialler ─ Hello ─▶ acceptor      both node ids, directory id, nonce
            ◀─ Challenge ─           directory id, nonce
            ─ Proof ─▶               HMAC(secret, "dialler", both frames)
            ◀─ Verdict ─             HMAC(secret, "acceptor", both frames, the verdict)

The proofs and the connection keys cover both nonces, node ids and directory ids, the cluster id and
the version. Verdicts are authenticated, so an outsider cannot tell a node that it was removed.

An unauthenticated dialler learns nothing that allows offline guessing. An eavesdropper or a fake
acceptor does obtain a proof, so the secret must be random rather than a passphrase. Clusters
without a secret (loopback only) use an empty one.

While the secret is being changed, a node knows two. The acceptor continues with the one that the
dialler has proved, so both sides of a connection always use the same.
"""

import hmac
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Final, Protocol, TypeAlias

import msgspec
from msgspec import Meta

from chronosdb.node.peers.frames import BadFrame
from chronosdb.raft import LATEST_LEVEL
from chronosdb.wire.unreadable import UNREADABLE

PROTOCOL: Final = "chronosdb-peer/1"
#: Opens a tunnel. The acceptor does not take it for the peer's new connection.
TUNNEL_PROTOCOL: Final = "chronosdb-relay/1"
#: Opens the second connection of a link, for large calls.
BULK_PROTOCOL: Final = "chronosdb-bulk/1"
NONCE_BYTES: Final = 32
_PROOF_BYTES: Final = 32
#: Keeps a refusal within one handshake frame, even with multibyte characters.
_REASON_CHARACTERS_MAX: Final = 200

_Name: TypeAlias = Annotated[str, Meta(min_length=1, max_length=249)]
_Id: TypeAlias = Annotated[str, Meta(max_length=64)]
_Level: TypeAlias = Annotated[int, Meta(ge=0, le=255)]
_Text: TypeAlias = Annotated[str, Meta(max_length=256)]
_Nonce: TypeAlias = Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
_Mac: TypeAlias = Annotated[bytes, Meta(min_length=_PROOF_BYTES, max_length=_PROOF_BYTES)]


class Refusal(StrEnum):
    """The reason for refusing a peer connection."""

    PROTOCOL = "protocol"
    CLUSTER = "cluster"
    #: The acceptor is not the node that the dialler expected.
    ADDRESS = "address"
    #: The dialler has the acceptor's own name.
    OWN_NAME = "own_name"
    SECRET = "secret"  # noqa: S105 - a reason code, not a secret
    UNKNOWN = "unknown"
    REMOVED = "removed"
    #: The node name is registered with a different directory id.
    DIRECTORY = "birth"


class Refused(Exception):
    """The handshake was refused. `answer` holds the refusal frame to send to the peer, if any."""

    def __init__(
        self, refusal: Refusal, text: str, *, answer: bytes = b"", proven: bool = False
    ) -> None:
        super().__init__(text)
        self.refusal = refusal
        self.answer = answer
        #: Whether the refusal is an authenticated verdict.
        self.proven = proven


class Displaced(Refused):
    """An authenticated peer knows this node by another data directory."""


class Hello(msgspec.Struct, frozen=True, array_like=True, tag="hello"):
    """The first handshake frame, in which the connecting node identifies itself."""

    protocol: _Id
    cluster_id: _Id
    sender: _Name
    receiver: _Name
    directory_id: _Id
    nonce: _Nonce
    #: The highest feature level that the sender supports. A sender that omits it is refused.
    level: _Level = 0
    #: The directory id under which the receiver is enrolled; empty if the sender knows none.
    expected: _Id = ""


class Challenge(msgspec.Struct, frozen=True, array_like=True, tag="challenge"):
    """The second handshake frame: the accepting node's nonce and data directory id."""

    directory_id: _Id
    nonce: _Nonce
    #: The highest feature level that the sender supports. A sender that omits it is refused.
    level: _Level = 0


class Rejection(msgspec.Struct, frozen=True, array_like=True, tag="sorry"):
    """A handshake frame in which the accepting node refuses a peer before authentication."""

    refusal: _Id
    text: _Text


class Proof(msgspec.Struct, frozen=True, array_like=True, tag="proof"):
    """The dialler's proof that it knows the cluster secret."""

    mac: _Mac


class Verdict(msgspec.Struct, frozen=True, array_like=True, tag="verdict"):
    """The last handshake frame: the authenticated decision. An empty `refusal` means accepted."""

    refusal: _Id
    text: _Text
    mac: _Mac


@dataclass(frozen=True, slots=True)
class LocalNode:
    """This node's identity and credentials for handshakes."""

    cluster_id: str
    node_id: str
    #: The data directory id.
    directory_id: str
    secret: bytes
    #: The highest feature level that this node supports.
    level: int = LATEST_LEVEL
    #: The secret that peers may still use while the cluster changes to `secret`; empty if none.
    previous_secret: bytes = b""
    #: What to do if this node's files are lost.
    remedy: str = "run `chronos cluster replace` on its machine"

    @property
    def advice(self) -> str:
        """What to do if the cluster knows this node by another data directory."""
        return f"mount its volume, or if its files are lost, {self.remedy}"

    @property
    def secrets(self) -> tuple[bytes, ...]:
        """The secrets that this node accepts, and tries when it dials, in that order."""
        return (self.secret, self.previous_secret) if self.previous_secret else (self.secret,)


@dataclass(frozen=True, slots=True)
class Keys:
    """The keys of one connection, one for each direction."""

    dialler: bytes
    acceptor: bytes


class PeerValidator(Protocol):
    """Decides whether an authenticated node may connect."""

    def check_peer(self, node: str, directory_id: str, level: int) -> tuple[Refusal, str] | None:
        """Return the reason to refuse a peer's connection, or None to accept it.

        Also records `level`, the version of cluster features that the peer supports.
        """


class OutboundHandshake:
    """The dialler's side of one handshake."""

    def __init__(
        self,
        me: LocalNode,
        receiver: str,
        validator: PeerValidator,
        nonce: bytes,
        expected: str = "",
        *,
        secret: bytes | None = None,
        protocol: str = PROTOCOL,
    ) -> None:
        """Prepare a handshake with one of `me.secrets`, by default the current one."""
        self._secret = me.secret if secret is None else secret
        self._receiver = receiver
        self._validator = validator
        hello = Hello(
            protocol,
            me.cluster_id,
            me.node_id,
            receiver,
            me.directory_id,
            nonce,
            me.level,
            expected,
        )
        #: The first frame to send.
        self.hello = msgspec.msgpack.encode(hello)
        self._transcript = b""
        self._directory_id = ""
        self._level = 0

    def prove(self, frame: bytes) -> bytes:
        """Process the challenge and return the proof to send.

        Raises:
            Refused: the acceptor rejected the Hello.
            BadFrame: the frame is malformed.
        """
        answer = _decoded(frame, _CHALLENGE)
        if isinstance(answer, Rejection):
            raise Refused(_refusal(answer.refusal), answer.text)
        self._directory_id = answer.directory_id
        self._level = answer.level
        self._transcript = _transcript(self.hello, frame)
        return msgspec.msgpack.encode(Proof(_mac(self._secret, "dialler", self._transcript)))

    def conclude(self, frame: bytes) -> Keys:
        """Verify the accepting node's final handshake frame, and return the connection's keys.

        Raises:
            Refused: either node refused the other.
            BadFrame: the frame is malformed.
        """
        answer = _decoded(frame, _VERDICT)
        if isinstance(answer, Rejection):
            raise Refused(_refusal(answer.refusal), answer.text)
        text = f"{answer.refusal}:{answer.text}".encode()
        expected = _mac(self._secret, "acceptor", self._transcript + text)
        if not hmac.compare_digest(answer.mac, expected):
            raise Refused(Refusal.SECRET, "the accepting node does not know the cluster secret")
        if answer.refusal:
            raise Refused(_refusal(answer.refusal), answer.text, proven=True)
        found = self._validator.check_peer(self._receiver, self._directory_id, self._level)
        if found is not None:
            raise Refused(*found)
        return _keys(self._secret, self._transcript)


class InboundHandshake:
    """The acceptor's side of one handshake."""

    def __init__(
        self, me: LocalNode, validator: PeerValidator, nonce: bytes, *, is_alone: bool = False
    ) -> None:
        """Prepare a handshake. A node that `is_alone` also heeds a cluster with another id."""
        self._is_alone = is_alone
        #: The cluster that expects another data directory here, if any.
        self._claimant: str | None = None
        self._me = me
        #: The secret that the dialler has proved, once `conclude` has found it.
        self._secret = me.secret
        self._validator = validator
        self._nonce = nonce
        self._transcript = b""
        self._directory_id = ""
        self._level = 0
        #: The dialler's claimed node id; authenticated once `conclude` returns.
        self.peer = ""
        self.is_tunnel = False
        self.is_bulk = False

    def challenge(self, frame: bytes) -> bytes:
        """Process the Hello and return the challenge to send.

        Raises:
            Refused: the protocol, cluster id or a node id does not match.
            BadFrame: the frame is malformed.
        """
        hello = _decoded(frame, _HELLO)
        if hello.expected not in {"", self._me.directory_id}:
            self._claimant = hello.cluster_id
        found = self._hello_problem(hello)
        if found is not None:
            raise _rejection(*found)
        self.peer = hello.sender
        self.is_tunnel = hello.protocol == TUNNEL_PROTOCOL
        self.is_bulk = hello.protocol == BULK_PROTOCOL
        self._directory_id = hello.directory_id
        self._level = hello.level
        answer = msgspec.msgpack.encode(
            Challenge(self._me.directory_id, self._nonce, self._me.level)
        )
        self._transcript = _transcript(frame, answer)
        return answer

    def conclude(self, frame: bytes) -> tuple[bytes, Keys]:
        """Verify that the peer knows the secret; return the reply and the connection's keys.

        Raises:
            Refused: the proof is wrong, or the dialler failed validation.
            BadFrame: the frame is malformed.
        """
        proof = _decoded(frame, _PROOF)
        proved = [
            secret
            for secret in self._me.secrets
            if hmac.compare_digest(proof.mac, _mac(secret, "dialler", self._transcript))
        ]
        if not proved:
            raise _rejection(
                Refusal.SECRET,
                "the connecting node does not know the cluster secret; the files must be identical,"
                " including any byte order mark",
            )
        self._secret = proved[0]
        found = self._validator.check_peer(self.peer, self._directory_id, self._level)
        # A node that this one has replaced or removed has no say.
        if self._claimant and (found is None or found[0] is Refusal.UNKNOWN):
            text = (
                f"node {self.peer} of cluster {self._claimant} knows node {self._me.node_id} by"
                f" another data directory: {self._me.advice}"
            )
            answer = self._verdict(Refusal.ADDRESS, text)
            raise Displaced(Refusal.ADDRESS, text, answer=answer, proven=True)
        if found is not None:
            refusal, text = found
            raise Refused(refusal, text, answer=self._verdict(refusal, text), proven=True)
        return self._verdict("", ""), _keys(self._secret, self._transcript)

    def _hello_problem(self, hello: Hello) -> tuple[Refusal, str] | None:
        me = self._me
        if hello.protocol not in {PROTOCOL, TUNNEL_PROTOCOL, BULK_PROTOCOL}:
            return Refusal.PROTOCOL, f"expected protocol {PROTOCOL}, got {hello.protocol}"
        if hello.cluster_id != me.cluster_id and not (self._is_alone and self._claimant):
            return Refusal.CLUSTER, f"this is cluster {me.cluster_id}, not {hello.cluster_id}"
        if hello.receiver != me.node_id:
            return Refusal.ADDRESS, f"wrong peer address: this is node {me.node_id}"
        if hello.sender == me.node_id:
            return Refusal.OWN_NAME, f"both nodes are named {me.node_id}; node ids must be unique"
        return None

    def _verdict(self, refusal: str, text: str) -> bytes:
        reason = text[:_REASON_CHARACTERS_MAX]
        content = f"{refusal}:{reason}".encode()
        mac = _mac(self._secret, "acceptor", self._transcript + content)
        return msgspec.msgpack.encode(Verdict(refusal, reason, mac))


_HELLO = msgspec.msgpack.Decoder(Hello)
_CHALLENGE: msgspec.msgpack.Decoder[Challenge | Rejection] = msgspec.msgpack.Decoder(
    Challenge | Rejection
)
_PROOF = msgspec.msgpack.Decoder(Proof)
_VERDICT: msgspec.msgpack.Decoder[Verdict | Rejection] = msgspec.msgpack.Decoder(
    Verdict | Rejection
)


def _decoded[T](frame: bytes, decoder: msgspec.msgpack.Decoder[T]) -> T:
    try:
        return decoder.decode(frame)
    except UNREADABLE as error:
        raise BadFrame(f"malformed handshake: {error}") from None


def _rejection(refusal: Refusal, text: str) -> Refused:
    answer = msgspec.msgpack.encode(Rejection(refusal, text[:_REASON_CHARACTERS_MAX]))
    return Refused(refusal, text, answer=answer)


def _refusal(code: str) -> Refusal:
    try:
        return Refusal(code)
    except ValueError:
        return Refusal.PROTOCOL


def _transcript(hello: bytes, challenge: bytes) -> bytes:
    return b"".join(len(part).to_bytes(4, "big") + part for part in (hello, challenge))


def _mac(secret: bytes, role: str, content: bytes) -> bytes:
    return hmac.digest(secret, f"{PROTOCOL} {role}\0".encode() + content, "sha256")


def _keys(secret: bytes, transcript: bytes) -> Keys:
    return Keys(
        dialler=_mac(secret, "dialler's frames", transcript),
        acceptor=_mac(secret, "acceptor's frames", transcript),
    )
