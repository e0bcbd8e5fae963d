"""Reports a node at which new work waits for long or is refused, and where that work comes from."""

from collections import Counter
from collections.abc import Callable
from typing import Final

import trio

from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.monitoring.metric import Metric, single_metric
from chronosdb.node.runtime.scheduling.admission import REPORTED_S, Admission, Gate
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import NOTICE
from chronosdb.wire.text import quoted

NODE_OVERLOADED: Final = "node_overloaded"
_NAMED: Final = 3


async def overload_notices(admission: Admission, metadata: Metadata) -> list[Problem]:
    """Check a node. A request is counted before its login, so only existing topics are named."""
    await trio.lowlevel.checkpoint()
    return describe_overload(admission, metadata.view.topics.__contains__)


def describe_overload(admission: Admission, is_topic: Callable[[str], bool]) -> list[Problem]:
    """Return a notice if a process is overloaded, or was a moment ago."""
    if not (entrances := _overloaded(admission)):
        return []
    callers = Counter[str]()
    topics = Counter[str]()
    for (caller, topic), cost in admission.sources.items():
        callers[caller] += cost
        if topic and is_topic(topic):
            topics[topic] += cost
    message = f"the node gets more requests than it can serve ({', '.join(entrances)})"
    for noun, costs in (("topics", topics), ("callers", callers)):
        busiest = costs.most_common(_NAMED)
        if shares := [f"{quoted(name)} ({cost / callers.total():.0%})" for name, cost in busiest]:
            message += f"; busiest {noun}: {', '.join(shares)}"
    message += "; keep connections open, publish in batches, or add cores, workers or nodes"
    return [Problem(NODE_OVERLOADED, NOTICE, "", "", message)]


def admission_metrics(admission: Admission) -> list[Metric]:
    """Describe the gates of a process."""

    def by_gate(name: str, text: str, read: Callable[[Gate], int], *, counts: bool) -> Metric:
        samples = [((one,), float(read(gate))) for one, gate in sorted(admission.gates.items())]
        text = f"Requests and handshakes that {text}."
        return Metric(f"admission_{name}", text, ["entrance"], samples, counts=counts)

    overloaded = "1 while new work waits for long at this node, or is refused."
    return [
        single_metric(NODE_OVERLOADED, overloaded, float(bool(_overloaded(admission)))),
        by_gate("waiting", "wait for their turn", lambda gate: gate.waiting, counts=False),
        by_gate("refused", "an overloaded node refused", lambda gate: gate.refused, counts=True),
        by_gate("abandoned", "their callers gave up", lambda gate: gate.abandoned, counts=True),
    ]


def _overloaded(admission: Admission) -> list[str]:
    since_s = trio.current_time() - REPORTED_S
    return sorted(name for name, gate in admission.gates.items() if gate.overloaded_s > since_s)
