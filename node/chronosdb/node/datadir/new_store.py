"""Creates an empty store, for a node whose setting `bootstrap` forbids that at a start."""

from dataclasses import replace

from chronosdb.node.configuration.config import Config, ConfigError
from chronosdb.node.configuration.worker_addresses import FIRST_WORKER
from chronosdb.node.datadir.bootstrap import bootstrap
from chronosdb.node.datadir.worker_config import config_of
from chronosdb.node.datadir.worker_identity import (
    has_workers_identity,
    load_or_create_workers,
    needs_own_directory,
)
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import DataDir


def create_store(env: Environment, config: Config) -> None:
    """Set up the data directory as a first start does, without running the node.

    Raises:
        ConfigError: the directory already has a store.
        Locked: another process uses the directory.
    """
    disk = env.disk
    data_dir = DataDir(config.data_dir)
    disk.mkdir(data_dir.path)
    lock = disk.lock(data_dir.lock)
    try:
        if disk.exists(data_dir.identity) or has_workers_identity(disk, data_dir.path):
            raise ConfigError([f"{data_dir.path} already has a store: start it without --init"])
        config = replace(config, bootstrap="all")
        if config.workers > 1 and needs_own_directory(disk, config):
            identity = load_or_create_workers(env, config)
            config = config_of(config, identity, FIRST_WORKER, identity.first_name)
            data_dir = DataDir(config.data_dir)
        disk.mkdir(data_dir.raft)
        bootstrap(env, data_dir, config)
    finally:
        lock.release()
