"""Bounded decompression of Kafka's four codecs."""

from collections.abc import Callable
from typing import Any, Final

import cramjam
import numpy as np

from chronosdb.node.frontends.kafka.errors import KafkaError
from chronosdb.node.frontends.kafka.primitives import MAX_ITEMS
from chronosdb.node.frontends.kafka.schema import ErrorCode

#: Java clients wrap snappy blocks in the framing of the xerial library; librdkafka sends one block.
_XERIAL: Final = b"\x82SNAPPY\0"
_XERIAL_HEADER_BYTES: Final = 16
#: cramjam reports a full output buffer only through its messages.
_OUTPUT_FULL: Final = ("failed to write whole buffer", "output buffer")


def _snappy(data: bytes, output: Any) -> int:
    if not data.startswith(_XERIAL):
        return cramjam.snappy.decompress_raw_into(data, output)
    at = _XERIAL_HEADER_BYTES
    size = 0
    for _ in range(MAX_ITEMS):
        if at >= len(data):
            return size
        start = at + 4
        at = at + 4 + int.from_bytes(data[at : at + 4])
        size += cramjam.snappy.decompress_raw_into(data[start:at], output[size:])
    raise KafkaError(ErrorCode.invalid_record, "the batch has too many snappy blocks")


_CODECS: Final[dict[int, Callable[[bytes, Any], int]]] = {
    1: cramjam.gzip.decompress_into,
    2: _snappy,
    3: cramjam.lz4.decompress_into,
    4: cramjam.zstd.decompress_into,
}


def decompress(codec: int, data: bytes, limit: int) -> bytes:
    """Decompress a batch's records into at most `limit` bytes, or raise KafkaError."""
    if codec not in _CODECS:
        raise KafkaError(ErrorCode.unsupported_compression_type, f"there is no codec {codec}")
    output = np.empty(limit, np.uint8)  # Pages that stay untouched take no memory.
    try:
        return output[: _CODECS[codec](data, output)].tobytes()
    except (cramjam.DecompressionError, OSError) as error:
        if any(text in str(error) for text in _OUTPUT_FULL):
            message = f"the batch exceeds {limit} bytes when decompressed; lower batch.size"
            raise KafkaError(ErrorCode.message_too_large, message) from None
        raise KafkaError(
            ErrorCode.invalid_record, f"cannot decompress the batch: {error}"
        ) from None
