"""Erasure (I25), compaction (I12) and webhooks (I2, I4), as `tests/proof/keys.py` records them."""

from tests.proof.checker.case import Case
from tests.proof.checker.tables import Observation
from tests.proof.checker.verdict import Verdict


def check_keys(case: Case, verdict: Verdict) -> None:
    """Check all three features."""
    _check_erasures(case, verdict)
    _check_posts(case, verdict)
    begun = case.tables.seen("loading")
    for loaded in case.tables.seen("loaded"):
        [*_, loading] = (one for one in begun if one.line < loaded.line)
        _check_load(case, loading, loaded, verdict)


def _check_erasures(case: Case, verdict: Verdict) -> None:
    """Check that an erased key is in no later listing and on no disk, and that other keys stay."""
    erased = {one.seen["key"]: one for one in case.tables.seen("erased")}
    for listing in case.tables.seen("people"):
        listed = set(listing.seen["id"])
        for one in case.tables.seen("person"):
            erasure = erased.get(one.seen["key"])
            name = one.seen["id"]
            if name in listed and erasure and erasure.line < listing.line:
                text = f"{name} was read after its erasure"
                verdict.violate("I25", text, (erasure.line, None), (listing.line, None))
        for one in _staying(case, listing) if listing.seen["key"] is None else ():
            verdict.judge("I25", "events of other keys", 1)
            if one.seen["id"] not in listed:
                text = f"{one.seen['id']} is gone, but its key was not erased"
                verdict.violate("I25", text, (one.line, None), (listing.line, None))
    for search in case.tables.seen("searched"):
        verdict.judge("I25", "erased keys searched for", len(erased))
        for key, path in zip(search.seen["key"], search.seen["path"], strict=True):
            if key in erased:
                text = f"the erasure of {key} is done, but {path} holds its data"
                verdict.violate("I25", text, (erased[key].line, None), (search.line, None))


def _staying(case: Case, until: Observation) -> list[Observation]:
    """Return the acknowledged events whose key nobody has tried to erase."""
    leaving = {one.seen["key"] for one in case.tables.seen("erasing")}
    people = case.tables.seen("person")
    return [one for one in people if one.seen["key"] not in leaving and one.line < until.line]


def _check_posts(case: Case, verdict: Verdict) -> None:
    """Check that an endpoint gets the events unchanged, and in the end accepts all that stay."""
    posts = case.tables.seen("posted")
    for one in posts:
        verdict.judge("I2", "webhook calls", 1)
        if one.seen["body"] != f"<personal {one.seen['id'].partition('.')[0]}>":
            verdict.violate(
                "I2", f"{one.seen['id']} was posted with another body", (one.line, None)
            )
    accepted = {one.seen["id"] for one in posts if one.seen["status"] < 300}
    for search in case.tables.seen("searched"):
        for one in (one for one in _staying(case, search) if one.seen["hooked"]):
            verdict.judge("I4", "events for a webhook", 1)
            if one.seen["id"] not in accepted:
                verdict.violate(
                    "I4", f"{one.seen['id']} never reached its webhook", (one.line, None)
                )


def _check_load(case: Case, loading: Observation, loaded: Observation, verdict: Verdict) -> None:
    """Check that a reader of a compacted topic ends with no value older than an acknowledged one."""
    table = loaded.seen["table"]
    sent = case.tables.seen("setting")
    written = [one for one in case.tables.seen("set") if one.line < loading.line]
    deletable = {one.seen["key"] for one in sent if one.seen["deleted"]}
    # A slower reader may miss a tombstone, and so may any if clocks were set.
    is_quick = loaded.t_ns - loading.t_ns < loading.seen["tombstone_ms"] * 1e6
    is_quick &= not case.tables.seen("clock")
    verdict.judge("I12", "loads of a compacted topic", 1)
    verdict.judge("I12", "loads after a compaction", loaded.seen["events"] < len(written))
    for key, last in {one.seen["key"]: one for one in written}.items():
        if key not in table:
            is_wrong = key not in deletable
        else:
            is_wrong = table[key][1] < last.seen["offset"] and (is_quick or key not in deletable)
        if is_wrong:
            text = f"a load ended with {table.get(key)} for key {key}, after {last.seen['id']}"
            verdict.violate("I12", text, (last.line, None), (loaded.line, None))
