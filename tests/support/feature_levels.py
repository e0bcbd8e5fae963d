"""In-process nodes of the previous release, and data directories of older ones."""

from contextlib import asynccontextmanager
from dataclasses import replace

import msgspec
import trio

from chronosdb.node.datadir.identity import pin_level, read_identity
from chronosdb.raft import LATEST_LEVEL, LEVEL_SETTING, OLDEST_LEVEL
from chronosdb.raft.offline import install_view, last_index, last_term, read_view
from chronosdb.testing.machine import DATA_DIR
from chronosdb.wal import DataDir
from tests.support.in_cluster import unstarted_cluster

NAMES = ("n1", "n2", "n3")
DATA = DataDir(DATA_DIR)


def install(node, level):
    """Make the node's next start that of a version which supports `level`."""
    node.environment = lambda: replace(type(node).environment(node), supported_level=level)


async def roll(nodes, *names, to=LATEST_LEVEL):
    for name in names:
        await nodes[name].stop()
        install(nodes[name], to)
        await nodes[name].start()
        await trio.sleep(1.5)


@asynccontextmanager
async def mixed(_clock, old, started=NAMES, **settings):
    """Yield a cluster that the previous release has founded. The nodes `old` still run that."""
    async with unstarted_cluster(*NAMES, **settings) as nodes:
        for name in started:
            install(nodes[name], OLDEST_LEVEL)
            nodes[name].launch()
        for name in started:
            await nodes[name].settled()
        await roll(nodes, *(name for name in started if name not in old))
        yield nodes


def pinned_level(node):
    return read_identity(node.environment(), DATA).pinned_level


def aged(view, level):
    """Return metadata as a cluster had it that never left an old level, and has no instance id."""
    return replace(view, settings={LEVEL_SETTING: level})


def age(nodes, level):
    """Make the data directories of a store's stopped nodes those of an old feature level."""
    newest = max(nodes, key=lambda node: last_index(node.disk, DATA.raft))
    view = read_view(newest.disk, DATA.raft)
    view = replace(aged(view, level), version=last_index(newest.disk, DATA.raft))
    term = max(last_term(node.disk, DATA.raft) for node in nodes)
    for node in nodes:
        env = node.environment()
        install_view(node.disk, DATA.raft, view, view.voters or view.nodes, after_term=term)
        pin_level(env, DATA, read_identity(env, DATA), level)
        if level == 0:
            _forget_watermarks(node)


def _forget_watermarks(node):
    """Leave what the first release wrote: no watermarks, and fences without their topics."""
    node.disk.unlink(DATA.watermarks)
    node.disk.fsync_dir(DATA.path)
    if node.disk.exists(path := f"{DATA.raft}/fences"):
        fences = msgspec.json.decode(node.disk.read_file(path))
        node.disk.write_file_atomic(path, msgspec.json.encode(fences | {"topics": {}}))
