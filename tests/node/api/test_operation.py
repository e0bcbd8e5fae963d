"""What a caller and the log learn of a storage error."""

from chronosdb.node.api.operation import client_error
from chronosdb.wal import LogClosed, WalError


def test_a_log_that_a_stop_has_closed_is_no_cause_for_a_warning(caplog):
    assert client_error(LogClosed("log 8-0 is closed")).retryable
    assert caplog.text == ""


def test_any_other_storage_error_is_logged(caplog):
    assert not client_error(WalError("bad checksum")).retryable
    assert "storage error: bad checksum" in caplog.text
