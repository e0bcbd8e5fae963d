"""The definition of a fuzz target."""

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from random import Random
from typing import TypeAlias

#: An outcome that counts as coverage, such as the type of a decoded message or error.
Feature: TypeAlias = Hashable


def unchanged(data: bytes, random: Random) -> bytes:
    """Return the input unchanged."""
    del random
    return data


@dataclass(frozen=True, slots=True)
class Target:
    """An entry point that reads untrusted bytes.

    `run` processes an input, catches the documented errors and returns a feature. Any exception
    that escapes, including a failed assertion, is a finding.
    """

    name: str
    run: Callable[[bytes], Feature]
    #: Builds small valid inputs.
    seeds: Callable[[], Iterable[bytes]]
    #: Fixes lengths and checksums, so that a mutation gets past validation.
    fix_up: Callable[[bytes, Random], bytes] = unchanged
    #: Tokens of the format, for the mutator to insert.
    words: tuple[bytes, ...] = ()
    #: The maximum input size in bytes.
    largest: int = 4096
    #: The peak memory allowed per byte of input.
    memory_factor: int = 64


def error_feature(error: Exception) -> Feature:
    """Return an error's type and message as a feature, without numbers or quoted text."""
    words = str(error).translate(_DIGITS).split('"')[0].split("'")[0]
    return type(error).__name__, words[:60]


_DIGITS = str.maketrans("", "", "0123456789-")
