"""Mutual authentication of peers."""

from dataclasses import replace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.node.peers.frames import BadFrame
from chronosdb.node.peers.handshake import (
    Challenge,
    Hello,
    InboundHandshake,
    Keys,
    LocalNode,
    OutboundHandshake,
    Proof,
    Refusal,
    Refused,
    Rejection,
    Verdict,
)
from chronosdb.node.peers.membership import PeerInfo, PeerList

A = LocalNode("c1", "a", "birtha", b"secret")
B = LocalNode("c1", "b", "birthb", b"secret")
PEERS_OF_A = PeerList({"b": PeerInfo("b:1", "birthb")})
PEERS_OF_B = PeerList({"a": PeerInfo("a:1", "birtha")})


def _handshake(
    dialler: LocalNode = A,
    acceptor: LocalNode = B,
    *,
    wanted: str = "b",
    dialler_peers: PeerList = PEERS_OF_A,
    acceptor_peers: PeerList = PEERS_OF_B,
) -> tuple[Keys, Keys, str]:
    """Run a handshake; return both sides' keys and the authenticated dialler's name."""
    outbound = OutboundHandshake(dialler, wanted, dialler_peers, b"1" * 32)
    inbound = InboundHandshake(acceptor, acceptor_peers, b"2" * 32)
    try:
        proof = outbound.prove(inbound.challenge(outbound.hello))
        verdict, theirs = inbound.conclude(proof)
    except Refused as refused:
        if refused.answer:
            _conclude_with(outbound, refused.answer)
        raise
    return outbound.conclude(verdict), theirs, inbound.peer


def _conclude_with(outbound: OutboundHandshake, answer: bytes) -> None:
    """Check that the acceptor's refusal also raises on the dialler."""
    with pytest.raises(Refused):
        outbound.conclude(answer) if outbound._transcript else outbound.prove(answer)


def test_both_sides_derive_the_same_keys():
    ours, theirs, peer = _handshake()
    assert ours == theirs
    assert ours.dialler != ours.acceptor
    assert peer == "a"


def test_an_empty_secret_works():
    assert _handshake(replace(A, secret=b""), replace(B, secret=b""))[2] == "a"


@pytest.mark.parametrize(
    ("dialler", "refusal", "message"),
    [
        (replace(A, cluster_id="c2"), Refusal.CLUSTER, "this is cluster c1, not c2"),
        (replace(A, node_id="b"), Refusal.OWN_NAME, "node ids must be unique"),
        (replace(A, node_id="x"), Refusal.UNKNOWN, "node x is not admitted"),
        (replace(A, directory_id="other"), Refusal.DIRECTORY, "another data directory"),
        (
            replace(A, secret=b"guess"),
            Refusal.SECRET,
            "connecting node does not know the cluster secret",
        ),
    ],
)
def test_each_refusal_has_its_own_reason(dialler, refusal, message):
    with pytest.raises(Refused, match=message) as caught:
        _handshake(dialler)
    assert caught.value.refusal is refusal


def test_a_wrong_address_names_the_actual_node():
    with pytest.raises(Refused, match="this is node b") as caught:
        _handshake(wanted="c")
    assert caught.value.refusal is Refusal.ADDRESS


def test_a_removal_verdict_is_authenticated():
    removed = PeerList({"a": PeerInfo("a:1", "birtha", removed=True)})
    outbound = OutboundHandshake(A, "b", PEERS_OF_A, b"1" * 32)
    inbound = InboundHandshake(B, removed, b"2" * 32)
    proof = outbound.prove(inbound.challenge(outbound.hello))
    with pytest.raises(Refused) as at_acceptor:
        inbound.conclude(proof)
    with pytest.raises(Refused) as at_dialler:
        outbound.conclude(at_acceptor.value.answer)
    assert at_dialler.value.refusal is Refusal.REMOVED
    assert at_dialler.value.proven


def test_a_protocol_mismatch_names_both_versions():
    hello = Hello("chronosdb-peer/99", "c1", "a", "b", "birtha", b"1" * 32)
    with pytest.raises(Refused, match="expected protocol chronosdb-peer/1, got chronosdb-peer/99"):
        InboundHandshake(B, PEERS_OF_B, b"2" * 32).challenge(msgspec.msgpack.encode(hello))


def test_the_dialler_validates_the_acceptor():
    """A node that lost its disk must never receive a vote request."""
    with pytest.raises(Refused, match="another data directory") as caught:
        _handshake(acceptor=replace(B, directory_id="empty"))
    assert caught.value.refusal is Refusal.DIRECTORY
    assert not caught.value.proven


def test_an_acceptor_without_the_secret_cannot_give_a_verdict():
    outbound = OutboundHandshake(A, "b", PEERS_OF_A, b"1" * 32)
    challenge = msgspec.msgpack.encode(Challenge("birthb", b"2" * 32))
    outbound.prove(challenge)
    for refusal in ("", Refusal.REMOVED):
        verdict = msgspec.msgpack.encode(Verdict(refusal, "", b"0" * 32))
        with pytest.raises(Refused, match="does not know the cluster secret") as caught:
            outbound.conclude(verdict)
        assert not caught.value.proven


def test_a_rejection_is_not_authenticated():
    outbound = OutboundHandshake(A, "b", PEERS_OF_A, b"1" * 32)
    rejection = msgspec.msgpack.encode(Rejection(Refusal.REMOVED, "go away"))
    with pytest.raises(Refused) as caught:
        outbound.prove(rejection)
    assert not caught.value.proven


def test_a_proof_cannot_be_replayed_or_reflected():
    first = InboundHandshake(B, PEERS_OF_B, b"2" * 32)
    outbound = OutboundHandshake(A, "b", PEERS_OF_A, b"1" * 32)
    proof = outbound.prove(first.challenge(outbound.hello))
    second = InboundHandshake(B, PEERS_OF_B, b"3" * 32)
    second.challenge(outbound.hello)
    with pytest.raises(Refused, match="connecting node does not know the cluster secret"):
        second.conclude(proof)
    mac = msgspec.msgpack.decode(proof, type=Proof).mac
    with pytest.raises(Refused, match="does not know the cluster secret"):
        outbound.conclude(msgspec.msgpack.encode(Verdict("", "", mac)))


@pytest.mark.long
@given(st.binary(max_size=200))
def test_arbitrary_bytes_raise_only_handshake_errors(data):
    outbound = OutboundHandshake(A, "b", PEERS_OF_A, b"1" * 32)
    inbound = InboundHandshake(B, PEERS_OF_B, b"2" * 32)
    for step in (inbound.challenge, inbound.conclude, outbound.prove, outbound.conclude):
        with pytest.raises((BadFrame, Refused)):
            step(data)


def test_a_node_without_a_previous_secret_refuses_the_empty_secret() -> None:
    with pytest.raises(Refused) as caught:
        _handshake(replace(A, secret=b""))
    assert caught.value.refusal is Refusal.SECRET
