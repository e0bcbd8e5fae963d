"""Instrumentation that counts a node's disk reads."""

from chronosdb.testing.memory_disk import MemoryFile
from chronosdb.testing.threads import InlineThreads


class Reads:
    """Counters of read calls, bytes read, and bytes read on the event loop."""

    def __init__(self, monkeypatch):
        self.calls = self.nbytes = self.on_loop = 0
        pread = MemoryFile.pread
        run = InlineThreads.run

        def counted(file, n, pos):
            data = pread(file, n, pos)
            self.calls += 1
            self.nbytes += len(data)
            self.on_loop += len(data)
            return data

        def off_loop(threads, function, *args):
            def call():
                before = self.on_loop
                try:
                    return function(*args)
                finally:
                    self.on_loop = before

            call.__name__ = getattr(function, "__name__", "")
            return run(threads, call)

        monkeypatch.setattr(MemoryFile, "pread", counted)
        monkeypatch.setattr(InlineThreads, "run", off_loop)
