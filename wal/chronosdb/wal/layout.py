"""Building and parsing the file names in a data directory."""

import re
from dataclasses import dataclass

TEMPORARY_SUFFIX = ".tmp"

_SEGMENT = re.compile(r"([0-9]{20})\.log")
_SIDECAR = re.compile(r"([0-9]{20})\.idx")
_EVENT_INDEX = re.compile(r"([0-9]{20})-([0-9]{20})\.events")
_START_MARK = re.compile(r"([0-9]{20})\.start")
_CUT_MARK = re.compile(r"([0-9]{20})\.cut")
_RESET = re.compile(r"([0-9]{20})\.reset")
_VOID_MARK = re.compile(r"([0-9]{20})-(.+)\.void")


def join(directory: str, name: str) -> str:
    """Return the path of `name` in `directory`."""
    return f"{directory.rstrip('/')}/{name}"


def parent(path: str) -> str:
    """Return the parent directory of `path`."""
    return path.rpartition("/")[0] or ("/" if path.startswith("/") else ".")


def base_name(path: str) -> str:
    """Return the last component of `path`."""
    return path.rpartition("/")[2]


def segment_name(base_lsn: int) -> str:
    """Return the file name of the segment that begins at `base_lsn`."""
    return f"{base_lsn:020d}.log"


def segment_path(directory: str, base_lsn: int) -> str:
    """Return the path of a segment."""
    return join(directory, segment_name(base_lsn))


def sidecar_path(directory: str, base_lsn: int) -> str:
    """Return the path of a segment's sparse index."""
    return join(directory, f"{base_lsn:020d}.idx")


def event_index_path(directory: str, start_lsn: int, stop_lsn: int) -> str:
    """Return the path of the file that indexes the events in an LSN range.

    The node manages that file. The `Log` class ignores it.
    """
    return join(directory, f"{start_lsn:020d}-{stop_lsn:020d}.events")


def event_index_span(name: str) -> tuple[int, int] | None:
    """Parse the LSN range from an event index's file name; None for any other name."""
    match = _EVENT_INDEX.fullmatch(name)
    return (int(match[1]), int(match[2])) if match else None


def start_mark_path(directory: str, start_lsn: int) -> str:
    """Return the path of the empty file that marks `start_lsn` as the start of the log."""
    return join(directory, f"{start_lsn:020d}.start")


def cut_mark_path(directory: str, end_lsn: int) -> str:
    """Return the path of the empty file that marks a truncation in progress."""
    return join(directory, f"{end_lsn:020d}.cut")


def reset_path(directory: str, start_lsn: int) -> str:
    """Return the temporary path of the empty segment that will replace the whole log."""
    return join(directory, f"{start_lsn:020d}.reset")


def void_mark_path(directory: str, entry: int, log_name: str) -> str:
    """Return the path of the empty file that voids a log's journal entries below `entry`."""
    return join(directory, f"{entry:020d}-{log_name}.void")


def void_mark(name: str) -> tuple[int, str] | None:
    """Parse the entry number and log name from a void mark's name; None for any other name."""
    match = _VOID_MARK.fullmatch(name)
    return (int(match[1]), match[2]) if match else None


def segment_base(name: str) -> int | None:
    """Return the base LSN in a segment's file name; None for any other name."""
    match = _SEGMENT.fullmatch(name)
    return int(match[1]) if match else None


def sidecar_base(name: str) -> int | None:
    """Parse the base LSN from the name of a segment's index file; None for any other name."""
    match = _SIDECAR.fullmatch(name)
    return int(match[1]) if match else None


def start_mark_lsn(name: str) -> int | None:
    """Parse the LSN from the name of a log-start marker file; None for any other name."""
    match = _START_MARK.fullmatch(name)
    return int(match[1]) if match else None


def cut_mark_lsn(name: str) -> int | None:
    """Parse the LSN from the name of a truncation marker file; None for any other name."""
    match = _CUT_MARK.fullmatch(name)
    return int(match[1]) if match else None


def reset_lsn(name: str) -> int | None:
    """Parse the LSN from the name of the temporary segment file used to empty a log.

    Return None for any other name.
    """
    match = _RESET.fullmatch(name)
    return int(match[1]) if match else None


@dataclass(frozen=True, slots=True)
class DataDir:
    """The paths in a node's data directory."""

    path: str

    @property
    def lock(self) -> str:
        """The file that a running node keeps locked."""
        return join(self.path, "lock")

    @property
    def identity(self) -> str:
        """The file with the cluster id and node id."""
        return join(self.path, "identity")

    @property
    def watermarks(self) -> str:
        """The path of the file that records how far a node's logs and journal had been written.

        A log that ends before its recorded watermark has lost data.
        """
        return join(self.path, "watermarks")

    @property
    def journal(self) -> str:
        """The directory of the commit journal. It does not exist after a clean stop."""
        return join(self.path, "journal")

    @property
    def raft(self) -> str:
        """The directory of the metadata journal and its snapshots."""
        return join(self.path, "raft")

    @property
    def partitions(self) -> str:
        """The path of the directory that holds the logs of all partitions."""
        return join(self.path, "partitions")

    @property
    def views(self) -> str:
        """The LevelDB directory with the state derived from all partition logs."""
        return join(self.path, "views")

    def partition(self, name: str) -> str:
        """Return the directory of a partition's log."""
        assert "/" not in name
        assert name not in {"", ".", ".."}
        return join(self.partitions, name)
