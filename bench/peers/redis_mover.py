"""A process that moves due events from the Redis sorted set to the stream every millisecond.

Redis users write this part themselves. Usage: `python -m bench.peers.redis_mover PORT`.
"""

import contextlib
import sys
import time
from typing import Final

from bench.errors import BenchError
from bench.peers.redis import Connection

#: Events moved per script call, and the pause when no more are due.
MOVED: Final = 1000
PAUSE_S: Final = 0.001

_MOVE: Final = b"""
local t = redis.call('TIME')
local now = t[1] * 1000 + math.floor(t[2] / 1000)
local due = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', now, 'LIMIT', 0, ARGV[1])
for i = 1, #due do redis.call('XADD', KEYS[2], '*', 'p', due[i]) end
if #due > 0 then redis.call('ZREMRANGEBYRANK', KEYS[1], 0, #due - 1) end
return #due
"""


def move(port: int) -> None:
    """Move due events until the server closes the connection."""
    with Connection(port) as redis:
        script = redis.ask(b"SCRIPT", b"LOAD", _MOVE)
        while True:
            moved = redis.ask(b"EVALSHA", script, b"2", b"due", b"out", b"%d" % MOVED)
            if moved < MOVED:
                time.sleep(PAUSE_S)


if __name__ == "__main__":
    with contextlib.suppress(OSError, BenchError):
        move(int(sys.argv[1]))
