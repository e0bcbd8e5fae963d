"""Who leads a partition next (pure): somebody who surely has everything that was committed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from chronosdb.node.replication.messages import Trust
from chronosdb.node.replication.quorum import quorum


class Standing(NamedTuple):
    """How far a replica's log goes, as of when it promised to take nothing more of an old epoch."""

    #: Of the leader whose records end the log.
    last_epoch: int
    #: As far as it is synced.
    end_lsn: int
    trust: Trust = Trust.WITNESS


def winner(isr: Sequence[str], standings: Mapping[str, Standing], fit: Sequence[str]) -> str | None:
    """Of `fit`, the preferred first, who may lead and has most; None if that cannot be said yet.

    Whatever was committed is with a quorum of the ISR. At least `surely` of those who answered are
    of that quorum, so the one that comes `surely`-th by its log has all of it, and so has everyone
    who is no worse.

    That holds for witnesses only (I18). If they are too few although the whole ISR has responded, as
    after a restore of every node, there is nobody left to wait for: unverified replicas then count,
    and only the best log may win.
    """
    answered = _logs(isr, standings, Trust.WITNESS)
    surely = quorum(len(isr)) - (len(isr) - len(answered))
    if surely < 1 and all(node in standings for node in isr):
        answered = _logs(isr, standings, Trust.UNVERIFIED)
        surely = min(1, quorum(len(isr)) - (len(isr) - len(answered)))
    if surely < 1:
        return None
    least = sorted(answered.values(), reverse=True)[surely - 1]
    able = [node for node in fit if node in answered and answered[node] >= least]
    # `max` takes the first of equals.
    return max(able, key=answered.__getitem__, default=None)


def _logs(
    isr: Sequence[str], standings: Mapping[str, Standing], worst: Trust
) -> dict[str, tuple[int, int]]:
    return {
        node: (one.last_epoch, one.end_lsn)
        for node, one in standings.items()
        if node in isr and one.trust <= worst
    }
