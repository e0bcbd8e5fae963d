"""Fuzz targets for the JSON files of a data directory and of a backup."""

import json
from hashlib import sha256
from random import Random
from types import SimpleNamespace
from typing import Final

import msgspec

from chronosdb.node.backup.errors import BackupError
from chronosdb.node.backup.manifest import (
    ORIGIN,
    Blob,
    Chunk,
    LogBackup,
    Manifest,
    decode_manifest,
    encode_manifest,
)
from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.datadir.clock_file import ClockFile
from chronosdb.node.datadir.identity import read_node_id
from chronosdb.node.runtime.clocks.timekeeper import Move, SavedTime, Timekeeper, TimeOptions
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.wal.layout import DataDir
from chronosdb.wire import messages as m
from tests.fuzz.plain import mutate_json
from tests.fuzz.target import Feature, Target, error_feature
from tests.fuzz.targets.metadata import silence

_NOW_MS: Final = 1_900_000_000_000
_HOUR_MS: Final = 3_600_000
_WORDS: Final = (b'{"x":', b"[" * 1200, b"]", b"-", b"9" * 20, b"null", b"\\ud800")


def _disk_with(path: str, data: bytes) -> MemoryDisk:
    disk = MemoryDisk()
    disk.mkdir("/data")
    disk.write_file_atomic(path, data)
    return disk


def _clock(data: bytes) -> Feature:
    """Check that no content of `clock` stops a node, changes its time or outlasts the wait."""
    env = SimpleNamespace(disk=_disk_with("/data/clock", data), clock=SimpleNamespace(boot="b"))
    with silence():
        saved, _ = ClockFile(env, "/data").read()
    keeper = Timekeeper(TimeOptions(1000, 0, _HOUR_MS, in_cluster=False), saved, 0, _NOW_MS)
    assert keeper.now_ms == _NOW_MS
    # These become record timestamps and bounds in arrays of i64.
    assert keeper.floor_ms < 2**63
    assert keeper.untrusted_ms < 2**63
    assert msgspec.json.encode(keeper.saved())
    feature = saved is None, keeper.untrusted_ms > 0, keeper.floor_ms > 0
    keeper.observe(_HOUR_MS, _NOW_MS)
    assert keeper.untrusted_ms == keeper.floor_ms == 0
    return feature


def _clock_seeds() -> list[bytes]:
    times = (
        SavedTime(_NOW_MS - 60_000, 5000, [Move(_NOW_MS - 90_000, 20_000, _HOUR_MS)]),
        SavedTime(_NOW_MS + 60_000, 5000, []),
    )
    files = [{"format": 1, "time": time} for time in times]
    files.append(files[0] | {"boot": "b", "offsets": [_NOW_MS, _NOW_MS, 0]})
    return list(map(msgspec.json.encode, files))


def _identity(data: bytes) -> Feature:
    """Check that an identity file is read or raises ConfigError."""
    data_dir = DataDir("/data")
    try:
        node_id = read_node_id(_disk_with(data_dir.identity, data), data_dir)
    except ConfigError as error:
        return error_feature(error)
    assert isinstance(node_id, str)
    return "read"


def _manifest(data: bytes) -> Feature:
    """Check that a backup's manifest raises BackupError or round-trips."""
    try:
        manifest = decode_manifest(data, "manifest")
    except BackupError as error:
        return error_feature(error)
    assert decode_manifest(encode_manifest(manifest), "manifest") == manifest
    return min(len(list(manifest.blobs())), 3)


def _fix_up_manifest(data: bytes, random: Random) -> bytes:
    """Change a value in a manifest and recompute its checksum."""
    try:
        body = mutate_json(json.dumps(json.loads(data)["manifest"]).encode(), random)
    except ValueError, TypeError, KeyError, RecursionError:
        return data
    return b'{"format":1,"sha256":"%s","manifest":%s}' % (sha256(body).hexdigest().encode(), body)


def _manifest_seeds() -> list[bytes]:
    chunk = Chunk("b" * 64, 4096, m.LogPoint(4096, 9, 8, _NOW_MS, 2))
    log = LogBackup(m.LogName("orders", 1, 0), ORIGIN, (chunk,))
    return [encode_manifest(Manifest(1, "blue", _NOW_MS, Blob("a" * 64, 100), (log,)))]


TARGETS = (
    Target("clock_file", _clock, _clock_seeds, mutate_json, _WORDS, memory_factor=128),
    Target(
        "identity_file",
        _identity,
        lambda: [b'{"format":5,"cluster_id":"blue","node_id":"n1"}'],
        mutate_json,
        _WORDS,
    ),
    Target("manifest", _manifest, _manifest_seeds, _fix_up_manifest, _WORDS),
)
