import pytest

from chronosdb.testing.memory_disk import MemoryDisk


@pytest.fixture
def disk():
    return MemoryDisk()
