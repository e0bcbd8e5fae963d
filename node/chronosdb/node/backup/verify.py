"""Verifies that backups lack no partition, and that each of their files matches its checksum."""

from chronosdb.node.backup.errors import CorruptBackup
from chronosdb.node.backup.manifest import Manifest
from chronosdb.node.backup.progress import Progress, no_progress
from chronosdb.node.backup.repository import Repository


def verify_backups(
    repository: Repository, number: int | None = None, progress: Progress = no_progress
) -> dict[int, list[CorruptBackup]]:
    """Return the damaged files of the given backup, or of all backups, keyed by backup number.

    The manifest of a backup that lacks partitions is listed last, as an `IncompleteBackup`.

    Raises:
        BackupError: there is no such backup, or this version cannot read it.
    """
    problems: dict[int, list[CorruptBackup]] = {each: [] for each in repository.select(number)}
    manifests: dict[int, Manifest] = {}
    for each, found in problems.items():
        try:
            manifests[each] = repository.manifest(each)
        except CorruptBackup as error:
            found.append(error)
    blobs = {blob.sha256: blob for manifest in manifests.values() for blob in manifest.blobs()}
    corrupt = {}
    with progress("verifying", sum(blob.size for blob in blobs.values())) as advance:
        for name, blob in blobs.items():
            try:
                repository.read(blob)
            except CorruptBackup as error:
                corrupt[name] = error.with_traceback(None)  # The frames hold the file's content.
            advance(blob.size, "")
    for each, manifest in manifests.items():
        problems[each] = [corrupt[b.sha256] for b in manifest.blobs() if b.sha256 in corrupt]
        if (incomplete := repository.incompleteness(each)) is not None:
            problems[each].append(incomplete)
    return problems
