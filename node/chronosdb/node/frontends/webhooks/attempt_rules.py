"""The table that decides when a call without an answer uses one of its event's attempts (no I/O).

An outage must use no attempts, and an event that the endpoint cannot handle must use them all. Other
events' calls tell these apart best. Without such calls a check may help, but many gateways do not
pass it on. Where nothing tells them apart, the node waits for the outage to end, but not for ever.
"""

import math
from enum import Enum, auto
from typing import Final


class Situation(Enum):
    """What the calls for events have shown."""

    #: The endpoint has answered for other events since this one last failed.
    OTHERS_PASS = auto()
    #: It timed out behind a call for another event, which may have kept the server busy.
    BEHIND_ANOTHER = auto()
    #: Nothing has been answered since it last failed. One or two events fail, and it got no response.
    ALONE_UNANSWERED = auto()
    #: The same, but a gateway reports that it lost the endpoint, as when an event crashes it.
    ALONE_BROKEN = auto()
    #: Nothing has been answered since, and many events of one key fail in those ways.
    ONE_KEY = auto()
    #: Many keys or events fail, connections fail, or the endpoint says that it is unavailable.
    OUTAGE = auto()


class Finding(Enum):
    """What a check, which is a request without an event, has shown."""

    #: The application itself answered.
    ALIVE = auto()
    #: A gateway may have answered or dropped the check, or none was sent.
    UNCLEAR = auto()
    #: No response came. Either the endpoint is away, or a gateway ignores checks.
    SILENT = auto()
    #: A gateway passed the check on, and could not reach the endpoint.
    AWAY = auto()


class Wait(Enum):
    """For how long an event's key must have been failing before its failures count."""

    NONE = auto()
    SHORT = auto()
    LONG = auto()
    FOREVER = auto()


#: `Wait.SHORT`, as a multiple of the webhook's timeout.
SHORT_TIMEOUTS: Final = 30
_LONG_S: Final = 3 * 86_400.0

# fmt: off
_COLUMNS: Final =              (Finding.ALIVE, Finding.UNCLEAR, Finding.SILENT, Finding.AWAY)
_TABLE: Final = {
    Situation.OTHERS_PASS:      (Wait.NONE,    Wait.NONE,       Wait.NONE,      Wait.NONE),
    Situation.BEHIND_ANOTHER:   (Wait.LONG,    Wait.LONG,       Wait.LONG,      Wait.LONG),
    Situation.ALONE_UNANSWERED: (Wait.NONE,    Wait.SHORT,      Wait.LONG,      Wait.FOREVER),
    Situation.ALONE_BROKEN:     (Wait.SHORT,   Wait.LONG,       Wait.LONG,      Wait.FOREVER),
    Situation.ONE_KEY:          (Wait.LONG,    Wait.LONG,       Wait.LONG,      Wait.FOREVER),
    Situation.OUTAGE:           (Wait.FOREVER, Wait.FOREVER,    Wait.FOREVER,   Wait.FOREVER),
}
# fmt: on


def counts(situation: Situation, finding: Finding, failing_s: float, timeout_s: float) -> bool:
    """Tell whether a failure uses an attempt. `timeout_s` is the webhook's limit for one call."""
    wait = _TABLE[situation][_COLUMNS.index(finding)]
    waits_s = {
        Wait.NONE: 0.0,
        Wait.SHORT: SHORT_TIMEOUTS * timeout_s,
        Wait.LONG: _LONG_S,
        Wait.FOREVER: math.inf,
    }
    return failing_s >= waits_s[wait]


def depends_on_check(situation: Situation, failing_s: float, timeout_s: float) -> bool:
    """Tell whether the finding of a check can change what `counts` returns."""
    return len({counts(situation, finding, failing_s, timeout_s) for finding in Finding}) > 1
