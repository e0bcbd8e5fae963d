"""Replay the saved fuzzing corpus."""

from typing import get_args

import pytest

from chronosdb.raft.machine.commands import Command
from chronosdb.wire import messages as m
from tests.fuzz.corpus import CORPUS, load
from tests.fuzz.engine import replay
from tests.fuzz.samples import FROM_CLIENT, FROM_SERVER
from tests.fuzz.simplest import simplest
from tests.fuzz.targets import TARGETS
from tests.fuzz.targets.metadata import COMMANDS


@pytest.mark.long
@pytest.mark.parametrize("name", TARGETS)
def test_every_corpus_input_passes(name: str) -> None:
    """Only documented errors occur, time and memory are bounded, and values round-trip."""
    target = TARGETS[name]
    for data in [*target.seeds(), *load(name)]:
        replay(target, data)


@pytest.mark.parametrize("name", TARGETS)
def test_seed_inputs_are_accepted(name: str) -> None:
    """A rejected seed would never reach the code after validation."""
    target = TARGETS[name]
    refused = target.run(b"\xc1 no such thing")
    assert [data for data in target.seeds() if target.run(data) == refused] == []


def test_every_message_and_command_has_a_sample() -> None:
    assert {type(message) for message in FROM_CLIENT} == set(get_args(m.ClientMessage))
    assert {type(message) for message in FROM_SERVER} == set(get_args(m.ServerMessage))
    assert {type(command) for command in COMMANDS} == set(get_args(Command))


def test_a_valid_sample_can_be_derived_for_every_message() -> None:
    for kind in get_args(m.ClientMessage):
        assert m.decode_from_client(m.encode(simplest(kind))) == simplest(kind)
    for kind in get_args(m.ServerMessage):
        assert m.decode_from_server(m.encode(simplest(kind))) == simplest(kind)


def test_every_corpus_file_belongs_to_a_target() -> None:
    assert {path.stem for path in CORPUS.iterdir()} <= set(TARGETS)
