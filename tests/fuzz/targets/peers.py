"""Fuzz targets for the peer port: both sides of the handshake, and authenticated frames."""

from collections.abc import Iterator
from random import Random

import msgpack
import pytest

from chronosdb.node.peers.frames import (
    HANDSHAKE_BYTES_MAX,
    BadFrame,
    Channel,
    FrameReader,
    Opener,
    Sealer,
    framed,
)
from chronosdb.node.peers.handshake import (
    InboundHandshake,
    LocalNode,
    OutboundHandshake,
    Proof,
    Refused,
    Verdict,
    _mac,
    _transcript,
)
from chronosdb.node.peers.membership import PeerInfo, PeerList
from tests.fuzz.target import Feature, Target, error_feature
from tests.fuzz.targets.peer_calls import DEEP
from tests.fuzz.targets.wire import mutate_message

_SECRET = b"the secret of the fuzzer"
_DIALLER, _ACCEPTOR = (LocalNode("c1", name, f"birth of {name}", _SECRET) for name in ("n1", "n2"))
_NONCES = bytes(32), b"\1" * 32
_PEER_LIST = PeerList(
    {
        "n1": PeerInfo("n1:1", _DIALLER.directory_id),
        "n2": PeerInfo("n2:1", _ACCEPTOR.directory_id),
        "gone": PeerInfo("gone:1", removed=True),
    }
)
_KEY = b"\2" * 32


def _frames(stream: bytes, step: int) -> tuple[list[bytes], Feature]:
    """Read `stream` in chunks of `step` bytes. Return its complete frames and any error."""
    reader = FrameReader()
    found = list[bytes]()
    try:
        for at in range(0, len(stream), step):
            reader.receive(stream[at : at + step])
            while (frame := reader.next_frame()) is not None:
                found.append(frame)
    except BadFrame as error:
        return found, error_feature(error)
    return found, None


def _handshake(data: bytes) -> Feature:
    """Feed frames to one side of the handshake, selected by the first byte."""
    stream = data[1:]
    frames, ended = _frames(stream, len(stream) or 1)
    assert _frames(stream, 3) == (frames, ended), "the result depends on chunk boundaries"
    if data[:1] == b"\1":
        return "dialler", ended, _as_dialler(frames)
    return "acceptor", ended, _as_acceptor(frames)


def _as_acceptor(frames: list[bytes]) -> Feature:
    """Check that an accepted peer proved the secret, and a rejected one is told the reason."""
    answering = InboundHandshake(_ACCEPTOR, _PEER_LIST, _NONCES[1])
    try:
        challenge = answering.challenge(frames[0]) if frames else b""
        if len(frames) < 2:
            return len(challenge)
        verdict, keys = answering.conclude(frames[1])
    except BadFrame as error:
        return error_feature(error)
    except Refused as refused:
        return _as_told(refused)
    transcript = _transcript(frames[0], challenge)
    assert _mac(_SECRET, "dialler", transcript) in frames[1]
    assert _PEER_LIST.check_peer(answering.peer, _DIALLER.directory_id, _DIALLER.level) is None
    assert len(framed(verdict)) < HANDSHAKE_BYTES_MAX
    assert keys.dialler != keys.acceptor
    return "let in"


def _as_told(refused: Refused) -> Feature:
    """Check that a rejection fits in a frame and that the connecting side can decode it."""
    told = framed(refused.answer)[4:]
    hearing = OutboundHandshake(_DIALLER, "n2", _PEER_LIST, _NONCES[0])
    read = hearing.conclude if refused.proven else hearing.prove
    with pytest.raises(Refused) as heard:
        read(told)
    # A verdict from a different handshake fails authentication.
    assert refused.proven or heard.value.refusal is refused.refusal
    return refused.refusal


def _as_dialler(frames: list[bytes]) -> Feature:
    """Feed frames to the connecting side as the responses to a fixed hello."""
    dialling = OutboundHandshake(_DIALLER, "n2", _PEER_LIST, _NONCES[0])
    try:
        proof = dialling.prove(frames[0]) if frames else b""
        if len(frames) < 2:
            return len(proof)
        keys = dialling.conclude(frames[1])
    except BadFrame as error:
        return error_feature(error)
    except Refused as refused:
        return refused.refusal, refused.proven
    transcript = _transcript(dialling.hello, frames[0])
    assert _mac(_SECRET, "acceptor", transcript + b":") in frames[1]
    assert keys.dialler != keys.acceptor
    return "let in"


def _handshake_seeds() -> Iterator[bytes]:
    for name, me in (("n2", _DIALLER), ("n2", LocalNode("c1", "gone", "", _SECRET)),
                     ("n3", _DIALLER), ("n2", LocalNode("c2", "n1", "", b"")),
                     ("n2", LocalNode("c1", "\N{OLD HUNGARIAN CAPITAL LETTER A}" * 220, "", _SECRET))):  # fmt: skip
        dialling = OutboundHandshake(me, name, _PEER_LIST, _NONCES[0])
        yield b"\0" + _with_proof(framed(dialling.hello))
    answering = InboundHandshake(_ACCEPTOR, _PEER_LIST, _NONCES[1])
    hello = OutboundHandshake(_DIALLER, "n2", _PEER_LIST, _NONCES[0]).hello
    challenge = framed(answering.challenge(hello))
    for refusal in ("", "removed", "no such refusal"):
        yield b"\1" + _with_verdict(challenge, refusal, "why")
    yield b"\1" + framed(msgpack.packb(["sorry", "secret", "you do not know it"]))


def _with_proof(hello: bytes) -> bytes:
    """Return a hello frame followed by its valid proof."""
    try:
        challenge = InboundHandshake(_ACCEPTOR, _PEER_LIST, _NONCES[1]).challenge(hello[4:])
    except BadFrame, Refused:
        challenge = b""
    mac = _mac(_SECRET, "dialler", _transcript(hello[4:], challenge))
    return hello + framed(msgpack.packb([Proof.__struct_config__.tag, mac]))


def _with_verdict(challenge: bytes, refusal: str, text: str) -> bytes:
    """Return a challenge frame followed by an authenticated verdict."""
    hello = OutboundHandshake(_DIALLER, "n2", _PEER_LIST, _NONCES[0]).hello
    said = f"{refusal}:{text}" if refusal else ":"
    mac = _mac(_SECRET, "acceptor", _transcript(hello, challenge[4:]) + said.encode())
    verdict = [Verdict.__struct_config__.tag, *said.split(":", 1), mac]
    return challenge + framed(msgpack.packb(verdict))


def _fix_up_handshake(data: bytes, random: Random) -> bytes:
    """Change the first frame and authenticate it again, or else change every frame."""
    frames, _ = _frames(data[1:], len(data) or 1)
    if not frames:
        return data
    if random.random() < 0.3:
        changed = [mutate_message(frame, random)[:HANDSHAKE_BYTES_MAX] for frame in frames]
        return data[:1] + b"".join(map(framed, changed))
    first = framed(mutate_message(frames[0], random)[:HANDSHAKE_BYTES_MAX])
    if data[:1] == b"\1":
        return data[:1] + _with_verdict(first, random.choice(("", "birth", "secret")), "why")
    return data[:1] + _with_proof(first)


def _sealed(data: bytes) -> Feature:
    """Check that frames are accepted unchanged and in order, up to the first invalid one."""
    reader = FrameReader()
    opener = Opener(_KEY)
    sealer = Sealer(_KEY)
    reader.trust()
    found = b""
    ended = None
    reader.receive(data)
    kinds = []
    try:
        while (frame := reader.next_frame()) is not None:
            channel, body = opener.open(frame)
            kinds.append(channel)
            found += sealer.seal(channel, body)
    except BadFrame as error:
        ended = error_feature(error)
    assert data.startswith(found)
    return len(kinds) > 1, kinds[-1:] == [Channel.PING], ended


def _sealed_seeds() -> Iterator[bytes]:
    sealer = Sealer(_KEY)
    yield b"".join(sealer.seal(channel, b"body %d" % channel) for channel in Channel)
    yield Sealer(_KEY).seal(Channel.PING, b"")


def _fix_up_sealed(data: bytes, random: Random) -> bytes:
    """Recompute the length and MAC of most frames."""
    sealer = Sealer(_KEY)
    repairs = b""
    at = 0
    while at + 21 < len(data):
        length = min(int.from_bytes(data[at : at + 4], "big"), len(data) - at - 4)
        body = data[at + 5 : max(at + 4 + length - 16, at + 5)]
        frame = sealer.seal(data[at + 4], body)
        repairs += frame if random.random() < 0.9 else data[at : at + len(frame)]
        at += 4 + max(length, 17)
    return repairs + data[at:]


TARGETS = (
    Target("peer_handshake", _handshake, _handshake_seeds, _fix_up_handshake, DEEP, largest=2100),
    Target("peer_frames", _sealed, _sealed_seeds, _fix_up_sealed),
)
