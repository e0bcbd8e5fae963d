"""Well-formed group and admin requests with extreme values get a well-formed response."""

from dataclasses import fields
from datetime import timedelta
from random import Random
from types import NoneType
from typing import get_args, get_origin
from uuid import UUID

import pytest
from kio.index import load_request_schema

from chronosdb.node.frontends.kafka.apis import declare_apis
from tests.support.kafka import kafka_broker
from tests.support.kafka_member import assignment, subscription

VALUES = {
    "string": ["t", "t", "t", "", "", "consumer", "retention.ms", "é\n", "x" * 249, "x" * 32767],
    "bytes": [b"", b"\xff" * 9, b"\x7f" * 9, subscription("t"), assignment(0, -1)],
    "bool": [False, True],
    "int8": [-1, 0, 1, 2, 4],
    "int16": [-2, -1, 1, 2**15 - 1],
    "int32": [-(2**31), -1, -1, 0, 1, 2**31 - 1],
    "int64": [-(2**63), -1, 0, 2**63 - 1],
    "timedelta_i32": [timedelta(seconds=seconds) for seconds in (-1, 0, 2, 2)],
    "timedelta_i64": [timedelta(seconds=-1)],
    "uuid": [UUID(int=1)],
}


def value_of(annotation, kind, random):
    if NoneType in get_args(annotation):
        return random.choice([None, value_of(get_args(annotation)[0], kind, random)])
    if get_origin(annotation) is tuple:
        return [value_of(get_args(annotation)[0], kind, random) for _ in range(random.randrange(3))]
    if kind is not None:
        return random.choice(VALUES[kind])
    return {
        field.name: value_of(field.type, field.metadata.get("kafka_type"), random)
        for field in fields(annotation)
    }


@pytest.mark.long
async def test_every_version_responds(clock):
    random = Random(1)
    versions = [
        (key, api.name, version)
        for key, api in declare_apis().items()
        if api.handler.__module__.rpartition(".")[2].startswith(("group", "topic"))
        for version in range(api.min_version, api.max_version + 1)
    ]
    assert len(versions) > 70
    async with kafka_broker(clock) as (_, db, raw):
        for key, name, version in versions * 10:
            if name == "offset_commit" and "t" not in [topic.name for topic in await db.topics()]:
                await db.create_topic("t")
            request = value_of(load_request_schema(key, version), None, random)
            await raw.request(name, version, **request)  # kio checks the response.
