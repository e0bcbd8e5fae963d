"""Host facilities for fault injection: an ext4 image, a network namespace and a fake clock.

Each one reports missing prerequisites up front and cleans up after itself.
"""

import fcntl
import os
import shutil
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from itertools import count
from pathlib import Path
from typing import Final

#: _IOR('X', 125, __u32), and the flag that discards unwritten journal data.
_EXT4_IOC_SHUTDOWN: Final = 0x8004587D
_NO_LOG_FLUSH: Final = 2
_IMAGE_BYTES: Final = 4 * 1024**3
_FAKETIME: Final = (
    "/usr/lib/x86_64-linux-gnu",
    "/usr/lib/aarch64-linux-gnu",
    "/usr/lib64",
    "/usr/local/lib",
)
_numbers: Final = count(os.getpid() % 200)


class Refused(Exception):
    """A system command failed."""


def run(*words: str) -> str:
    """Run a command and return its output. Raise Refused if it fails."""
    done = subprocess.run(words, capture_output=True, check=False, text=True)
    if done.returncode:
        raise Refused(f"{' '.join(words)}: {done.stderr.strip() or done.returncode}")
    return done.stdout


def lacking(*tools: str) -> str | None:
    """Describe any missing tools or root privileges, or return None."""
    missing = [tool for tool in tools if shutil.which(tool) is None]
    if missing:
        return f"{', '.join(missing)} not installed"
    return None if os.geteuid() == 0 else "needs root"


def _refusal(attempt: Callable[[], None]) -> str | None:
    """Try an operation and return why it failed, or None. Containers restrict even root."""
    try:
        attempt()
    except (Refused, OSError) as error:
        return f"not allowed here: {error}"
    return None


class Ext4:
    """A loop-mounted ext4 image that can simulate a power cut, losing unsynced data.

    The loop device writes to the host's page cache, so it acts as a drive without a volatile cache.
    """

    def __init__(self, image: Path, where: Path) -> None:
        self.where = where
        self._image = image

    @staticmethod
    def missing() -> str | None:
        """Return why this host cannot mount an image, or None if it can."""
        return lacking("mkfs.ext4", "mount", "umount") or _refusal(_mount_once)

    @contextmanager
    def mounted(self) -> Iterator[None]:
        """Create and mount the image, and unmount it on exit. Raise Refused on failure."""
        self.where.mkdir()
        with self._image.open("wb") as image:
            image.truncate(_IMAGE_BYTES)
        run("mkfs.ext4", "-q", "-F", str(self._image))
        self.mount()
        try:
            yield
        finally:
            with suppress(Refused):
                run("umount", "--lazy", str(self.where))

    def mount(self) -> None:
        """Mount the image, replaying its journal. Raise Refused on failure."""
        run("mount", "-o", "loop", str(self._image), str(self.where))

    def cut_power(self) -> None:
        """Shut down the file system without flushing. All later writes fail."""
        directory = os.open(self.where, os.O_RDONLY)
        try:
            fcntl.ioctl(directory, _EXT4_IOC_SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
        finally:
            os.close(directory)

    def unmount(self) -> None:
        """Unmount the image. Raise Refused if it stays busy."""
        for _ in range(50):
            with suppress(Refused):
                run("umount", str(self.where))
                return
            time.sleep(0.1)  # The kernel closes a killed process's files asynchronously.
        run("umount", str(self.where))


class Namespace:
    """A network namespace for the node, connected by a veth pair that can drop packets."""

    def __init__(self) -> None:
        number = next(_numbers)
        self.name = f"chronos-{os.getpid()}-{number}"
        self._cable = f"chr{os.getpid() % 100_000}n{number % 100}"
        net = f"10.213.{number % 250}"
        self._ours = f"{net}.1"
        self.address = f"{net}.2"

    @staticmethod
    def missing() -> str | None:
        """Return why this host cannot create a namespace, or None if it can."""
        return lacking("ip", "nft") or _refusal(_cut_once)

    @contextmanager
    def joined(self) -> Iterator[None]:
        """Create the namespace, and delete it on exit. Raise Refused on failure."""
        run("ip", "netns", "add", self.name)
        try:
            far = f"{self._cable}p"
            run("ip", "link", "add", self._cable, "type", "veth", "peer", far, "netns", self.name)
            run("ip", "addr", "add", f"{self._ours}/24", "dev", self._cable)
            run("ip", "link", "set", self._cable, "up")
            self._inside("ip", "addr", "add", f"{self.address}/24", "dev", far)
            self._inside("ip", "link", "set", far, "up")
            self._inside("ip", "link", "set", "lo", "up")
            yield
        finally:
            with suppress(Refused):
                run("ip", "netns", "del", self.name)

    @property
    def wrapper(self) -> tuple[str, ...]:
        """The command prefix that runs a program in the namespace."""
        return ("ip", "netns", "exec", self.name)

    def cut(self, *hooks: str) -> None:
        """Silently drop packets to ("input") or from ("output") the node."""
        rules = "".join(
            f"chain {hook} {{\n type filter hook {hook} priority 0\n drop\n }}\n" for hook in hooks
        )
        self._inside("nft", f"table inet chronos {{\n{rules}}}")

    def heal(self) -> None:
        """Stop dropping packets."""
        with suppress(Refused):
            self._inside("nft", "delete table inet chronos")

    def _inside(self, *words: str) -> None:
        run(*self.wrapper, *words)


class FakeClock:
    """An adjustable wall clock for one process. Monotonic and host clocks are unaffected."""

    def __init__(self, file: Path) -> None:
        self._file = file
        #: The offset from the host's clock.
        self.offset_ms = 0
        self.set(0)

    @staticmethod
    def missing() -> str | None:
        """Return why this host cannot fake a clock, or None if it can."""
        return None if _library() else "libfaketime not installed"

    @property
    def wrapper(self) -> tuple[str, ...]:
        """The command prefix that runs a program with this clock."""
        return (
            "env",
            f"LD_PRELOAD={_library()}",
            f"FAKETIME_TIMESTAMP_FILE={self._file}",
            "FAKETIME_NO_CACHE=1",
            "FAKETIME_DONT_FAKE_MONOTONIC=1",
            # Otherwise timed waits return at once, and threads spin for the GIL.
            "FAKETIME_FORCE_MONOTONIC_FIX=0",
        )

    def set(self, offset_ms: int) -> None:
        """Step the clock to the given offset from the host's clock."""
        other = self._file.with_suffix(".new")
        other.write_text(f"{offset_ms / 1000:+.3f}\n")
        other.rename(self._file)  # Atomic, because every clock call reads the file.
        self.offset_ms = offset_ms


class SyncDelay:
    """Delays the fsyncs and reads of processes, through a preloaded library and files of delays."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._library = directory / "sync_delay.so"
        directory.mkdir(parents=True)
        source = Path(__file__).with_name("sync_delay.c")
        run("cc", "-shared", "-fPIC", "-o", str(self._library), str(source), "-ldl", "-pthread")

    @staticmethod
    def missing() -> str | None:
        """Return why this host cannot build the library, or None if it can."""
        return None if shutil.which("cc") else "cc not installed"

    def wrapper(self, name: str) -> tuple[str, ...]:
        """Return the command prefix that runs a program with the delay called `name`."""
        # Keeps a library that an outer prefix has preloaded.
        script = 'LD_PRELOAD="$0 $LD_PRELOAD" exec "$@"'
        variable = f"SYNC_DELAY_FILE={self._directory / name}"
        return ("env", variable, "sh", "-c", script, str(self._library))

    def set(self, name: str, seconds: float) -> None:
        """Set the duration of each fsync, also of those under way."""
        other = self._directory / f"{name}.new"
        other.write_text(str(round(1000 * seconds)))
        other.rename(self._directory / name)

    def fail(self, name: str, what: str, code: int) -> None:
        """Set the errno of a kind of call, or 0 for none; sync_delay.c lists the kinds."""
        (self._directory / f"{name}.{what}").write_text(str(code))

    def set_reads(self, name: str, seconds: float) -> None:
        """Set the duration of each read of a log."""
        self.set(f"{name}.reads", seconds)


def _library() -> Path | None:
    places = (Path(place) / "faketime" / "libfaketimeMT.so.1" for place in _FAKETIME)
    return next((place for place in places if place.exists()), None)


@cache
def _mount_once() -> None:
    with tempfile.TemporaryDirectory(prefix="chronos-probe-") as directory:
        disk = Ext4(Path(directory, "image"), Path(directory, "disk"))
        with disk.mounted():
            disk.cut_power()
            disk.unmount()


@cache
def _cut_once() -> None:
    namespace = Namespace()
    with namespace.joined():
        namespace.cut("input")
        namespace.heal()
