"""`chronos demo --cluster`, on free ports and with shorter phases."""

import signal
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from chronosdb.node.commands.demo.cluster_scenario import ClusterScenario, Findings
from chronosdb.wire.messages import ClusterState
from tests.process.harness import free_port


def free_pair() -> int:
    """Return a free peer port whose client port, one below, is also free."""
    while True:
        port = free_port()
        with suppress(OSError), socket.create_server(("127.0.0.1", port - 1)):
            return port


@pytest.mark.soak
async def test_three_nodes_lose_nothing_when_one_is_killed(tmp_path: Path) -> None:
    """Every acknowledged event is stored once and consumed, and the node rejoins the ISR."""
    found: list[Findings] = []
    seen: list[ClusterState] = []
    said: list[str] = []
    peers = ",".join(f"n{n}=127.0.0.1:{free_pair()}" for n in (1, 2, 3))
    story = ClusterScenario(tmp_path, said.append, seen.append, act_s=0.5, peers=peers)
    await story.play(checked=found.append, stay=False)
    [findings] = found
    assert findings.kept, findings
    assert findings.published > 0
    assert [state.leaderless for state in (seen[0], seen[-1])] == [0, 0]
    assert "kill -9" in " ".join(said)


@pytest.mark.parametrize("published", [0, 20])
def test_ctrl_c_is_not_reported_as_a_violation(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], published: int
) -> None:
    """Events still unconsumed at the interrupt do not count as lost."""

    async def play(story: ClusterScenario, **_: Any) -> None:
        story.findings.published = published
        await trio.testing.wait_all_tasks_blocked()
        signal.raise_signal(signal.SIGINT)
        await trio.sleep_forever()

    monkeypatch.setattr(ClusterScenario, "play", play)
    assert run(["demo", "--cluster"]) is Exit.INTERRUPTED
    assert capsys.readouterr().err == ""
