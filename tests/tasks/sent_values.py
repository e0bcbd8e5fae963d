"""Sends one value through a task, and describes values so that any difference shows."""

import dataclasses
import datetime as dt

import msgspec
import pydantic

from chronosdb.tasks import Tasks


def task_of(kind, returns=None, jobs=None):
    """Declare a task with the one parameter `value`, which returns its argument."""

    async def work(value):
        return value

    work.__annotations__ = {"value": kind, "return": returns}
    return (jobs or Tasks("app")).task(work)


def received(kind, value):
    """Return the argument that a worker decodes from what the sender has encoded."""
    signature = task_of(kind).signature
    return signature.decode(signature.encode((value,), {}))["value"]


def described(value):
    """Spell out a value's classes, content, order of keys and set fields."""
    if isinstance(value, pydantic.BaseModel):
        content = described(dict(value)), sorted(value.model_fields_set)
    elif dataclasses.is_dataclass(value):
        content = [described(getattr(value, one.name)) for one in dataclasses.fields(value)]
    elif isinstance(value, msgspec.Struct):
        content = described(msgspec.structs.astuple(value))
    elif isinstance(value, dict):
        content = described(list(value.items()))
    elif isinstance(value, set | frozenset):
        content = sorted(map(described, value), key=repr)
    elif isinstance(value, list | tuple):
        content = list(map(described, value))
    else:
        content = value.isoformat() if isinstance(value, dt.datetime) else value
    return type(value), content
