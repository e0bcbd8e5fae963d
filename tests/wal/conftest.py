import pytest

from tests.wal.logs import open_log


@pytest.fixture
def log(disk):
    """An empty log on `disk`."""
    return open_log(disk)
