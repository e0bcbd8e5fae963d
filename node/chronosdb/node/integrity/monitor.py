"""Reports quarantined logs as alerts, and deletes expired copies of truncated records."""

from typing import Final

import trio

from chronosdb.node.integrity.quarantine import awaiting_republish, expire_tails, republish_command
from chronosdb.node.runtime.environment import Environment
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import ProblemKind

_EXPIRY_INTERVAL_S: Final = 3600.0


class QuarantineMonitor:
    """Reports quarantined logs. Reads the disk each time, since operators may change them."""

    def __init__(self, env: Environment, partitions: str) -> None:
        self._env = env
        self._partitions = partitions

    async def problems(self) -> list[Problem]:
        """Report each quarantined log whose events have not been published again."""
        kind = ProblemKind.QUARANTINED_RECORDS
        try:
            found = await self._env.threads.run(
                awaiting_republish, self._env.disk, self._partitions
            )
        except OSError as error:
            return [kind.problem(f"cannot look for quarantined logs: {error}")]
        return [
            kind.problem(
                "the cluster has lost committed records that this node keeps in quarantine; on its"
                f" machine, run `{republish_command(path, manifest)}`",
                topic=manifest.topic,
            )
            for path, manifest in found.items()
        ]

    async def run(self) -> None:
        """Periodically delete expired copies of records truncated from logs, until cancelled."""
        env = self._env
        while True:
            await trio.sleep(_EXPIRY_INTERVAL_S)
            await env.threads.run(
                expire_tails, env.disk, self._partitions, env.clock.retention_ms()
            )
