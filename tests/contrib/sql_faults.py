"""What can stand between a program and PostgreSQL: a pooler, and an address that fails or moves."""

import os
import subprocess
import tempfile
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import psycopg
import trio
from anyio.from_thread import start_blocking_portal

from tests.contrib.celery_brokers import listens
from tests.process.harness import free_port
from tests.support.waiting import blocking_until as until


class Address(ExitStack):
    """A proxy to the port `target`. Its kernel acks what it swallows, so no TCP timeout helps."""

    def __init__(self, target):
        super().__init__()
        self.target = target
        #: The first connection that sends these bytes goes silent.
        self.silence_at = None
        self._passing = set()
        portal = self.enter_context(start_blocking_portal("trio"))
        serve = partial(trio.serve_tcp, self._serve, 0, host="127.0.0.1")
        serving, [listener] = portal.start_task(serve)
        self.callback(serving.cancel)
        self.port = listener.socket.getsockname()[1]

    def silence(self):
        """Let nothing more pass on the open connections, not even their end."""
        self._passing.clear()

    async def _serve(self, near):
        self._passing.add(near)
        far = await trio.open_tcp_stream("127.0.0.1", self.target)
        async with far, trio.open_nursery() as both:
            both.start_soon(self._copy, near, near, far, both.cancel_scope)
            both.start_soon(self._copy, near, far, near, both.cancel_scope)

    async def _copy(self, near, source, sink, scope):
        with suppress(trio.BrokenResourceError):
            async for data in source:
                if self.silence_at and self.silence_at in data:
                    self.silence_at = None
                    self._passing.discard(near)
                if near in self._passing:
                    await sink.send_all(data)
        if near in self._passing:
            scope.cancel()


def switch_over(address, old, new, *, read_only=True):
    """Promote a standby, and lead new connections to it. The old primary stays up."""
    with (
        psycopg.connect(old.url, autocommit=True) as primary,
        psycopg.connect(new.url, autocommit=True) as standby,
    ):
        primary.execute(f"ALTER SYSTEM SET default_transaction_read_only = {read_only}")
        primary.execute("SELECT pg_reload_conf()")
        end = primary.execute("SELECT pg_current_wal_flush_lsn()").fetchone()
        until(lambda: standby.execute("SELECT pg_last_wal_replay_lsn() >= %s", end).fetchone()[0])
        standby.execute("SELECT pg_promote()")
    address.target = new.port


@contextmanager
def pgbouncer(target):
    """Run PgBouncer in transaction mode, with a new session for each transaction. Yield its port."""
    port = free_port()
    with tempfile.NamedTemporaryFile("w", suffix=".ini") as file:
        Path(file.name).chmod(0o644)
        file.write(
            f"[databases]\n* = host=127.0.0.1 port={target} user=postgres\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            "auth_type = any\npool_mode = transaction\nserver_reset_query_always = 1\n"
        )
        file.flush()
        user = ["--user", "nobody"] if os.getuid() == 0 else []
        with subprocess.Popen(["pgbouncer", "--quiet", *user, file.name]) as process:
            try:
                until(lambda: listens(port))
                yield port
            finally:
                process.kill()
