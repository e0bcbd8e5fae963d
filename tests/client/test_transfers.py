"""Only the answers to earlier requests restart a timeout."""

import anyio
import pytest

from chronosdb.client.network.transfers import Transfers
from tests.client.virtual_time import both_backends


@pytest.mark.parametrize(("sent_s", "lasts_s"), [(-1, 18), (0, 18), (1, 10)])
@both_backends
async def test_an_answer_after_eight_seconds(sent_s, lasts_s):
    transfers = Transfers()
    began_s = anyio.current_time()
    with transfers.deadline(10, 0):
        await anyio.sleep(8)
        transfers.note_answer(began_s + sent_s, anyio.current_time())
        await anyio.sleep_forever()
    assert anyio.current_time() - began_s == pytest.approx(lasts_s, abs=0.01)
