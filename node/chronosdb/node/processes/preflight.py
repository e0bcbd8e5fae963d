"""Checks that a worker could start, before the cluster is told of it."""

from chronosdb.node.configuration.config import Config
from chronosdb.node.runtime.environment import Network
from chronosdb.wal import DataDir, Disk, Locked


async def port_obstacle(network: Network, config: Config) -> str:
    """Say which address of a worker with this configuration cannot be bound, or return ""."""
    addresses = {
        "workers_port": config.listen,
        "peer_listen": config.peer_listen,
        "kafka_listen": config.kafka_listen,
    }
    for setting, address in addresses.items():
        if address is None or not address.port:
            continue
        try:
            listeners = await network.listen(address.host, address.port)
        except OSError as error:
            cause = error.strerror or error
            return f"needs the address {address} ({cause}); free that port, or change {setting}"
        for listener in listeners:
            await listener.aclose()
    return ""


def directory_obstacle(disk: Disk, directory: str) -> str:
    """Create a worker's directory. Say why the worker could not use it, or return ""."""
    try:
        disk.mkdir(directory)
        disk.lock(DataDir(directory).lock).release()
    except (OSError, Locked) as error:
        return f"needs the directory {directory} ({error}); make it a writable one of its own"
    return ""
