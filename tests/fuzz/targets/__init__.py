"""All fuzz targets, by name."""

from tests.fuzz.target import Target
from tests.fuzz.targets import (
    columns,
    files,
    http,
    kafka,
    log,
    metadata,
    payloads,
    peer_calls,
    peers,
    records,
    text,
    wire,
)

TARGETS: dict[str, Target] = {
    target.name: target
    for part in (
        wire,
        columns,
        kafka,
        http,
        log,
        records,
        metadata,
        files,
        peers,
        peer_calls,
        text,
        payloads,
    )
    for target in part.TARGETS
}
