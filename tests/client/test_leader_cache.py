"""The leader cache and the list of known addresses."""

from collections.abc import Sequence

import pytest

from chronosdb.client.network import leader_cache as leaders_module
from chronosdb.client.network.addresses import MAX_ADDRESSES, Address, parse_addresses
from chronosdb.client.network.known_addresses import KnownAddresses, address_of
from chronosdb.client.network.leader_cache import LeaderCache, Partition
from chronosdb.wire import messages as m


def described(leaders: Sequence[str], version: int = 0, topic: str = "t") -> m.TopicReply:
    info = m.TopicInfo(topic, len(leaders), {}, list(leaders), 0)
    return m.TopicReply(1, info, version=version)


def test_unknown_partition_routes_to_any_node() -> None:
    known = LeaderCache()
    assert known.of(Partition("t", 0)) == ""
    known.update(described(["a", "b"]))
    assert [known.of(Partition("t", number)) for number in range(3)] == ["a", "b", ""]
    assert known.all("t") == ("a", "b")
    known.forget("t")
    assert known.all("t") == ()


def test_older_metadata_version_is_ignored() -> None:
    """An equal version is accepted, because a node may not report versions."""
    known = LeaderCache()
    assert known.update(described(["a"], version=5))
    assert not known.update(described(["b"], version=4))
    assert known.of(Partition("t", 0)) == "a"
    assert known.update(described(["c"], version=5))
    assert not known.update(described(["c"], version=6)), "the leaders did not change"


def test_cache_size_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leaders_module, "MAX_KNOWN", 2)
    known = LeaderCache()
    for topic in ("t", "u", "v"):
        known.update(described(["a"], topic=topic))
    assert [bool(known.all(topic)) for topic in ("t", "u", "v")] == [False, True, True]


def names(known_addresses: KnownAddresses) -> list[str]:
    return [address.host for address in known_addresses.in_order()]


def test_discovered_addresses_follow_configured_ones() -> None:
    known_addresses = KnownAddresses(parse_addresses("a,b"))
    known_addresses.update(["b:9000", "c:9000", "no address"])
    assert names(known_addresses) == ["a", "b", "c"]


def test_only_discovered_addresses_are_dropped() -> None:
    known_addresses = KnownAddresses(parse_addresses("a,b"))
    known_addresses.update(["c:9000", "d:9000"])
    known_addresses.update(["d:9000"])
    assert names(known_addresses) == ["a", "b", "d"]
    known_addresses.update([])
    assert names(known_addresses) == ["a", "b", "d"], "an empty list must be ignored"


def test_failed_address_is_tried_last() -> None:
    known_addresses = KnownAddresses(parse_addresses("a,b,c"))
    known_addresses.failed(Address("a", 9000))
    known_addresses.failed(Address("x", 9000))
    assert names(known_addresses) == ["b", "c", "a"]
    known_addresses.update(["d:9000"])
    assert names(known_addresses) == ["b", "c", "a", "d"]


def test_known_addresses_are_bounded() -> None:
    known_addresses = KnownAddresses(parse_addresses("a"))
    known_addresses.update([f"n{i}:9000" for i in range(1000)])
    assert len(names(known_addresses)) == 1 + MAX_ADDRESSES


@pytest.mark.parametrize("text", ["", "a:b", "a,b", "a:0", "[::1", "x" * 300])
def test_invalid_advertised_address_is_none(text: str) -> None:
    assert address_of(text) is None


def test_valid_advertised_address_is_parsed() -> None:
    assert address_of("[::1]:9001") == Address("::1", 9001)
