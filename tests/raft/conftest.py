import pytest

from tests.raft.fake_storage import MemoryStorage
from tests.raft.machine import Machine


@pytest.fixture
def storage():
    return MemoryStorage()


@pytest.fixture
def machine():
    return Machine()
