"""Check a history against the guarantees in docs/guarantees.md.

The checker shares no code with the node. Log records are decoded beforehand, by the dump.
"""

from collections.abc import Iterable

from tests.proof.checker.attempts import check_attempts
from tests.proof.checker.brackets import Seen, bracket
from tests.proof.checker.case import Case
from tests.proof.checker.columns import Rows, Table
from tests.proof.checker.controls import check_controls
from tests.proof.checker.dedup import check_dedup
from tests.proof.checker.durable import check_durable
from tests.proof.checker.intake import read_tables
from tests.proof.checker.keys import check_keys
from tests.proof.checker.liveness import check_clock, check_liveness
from tests.proof.checker.logs import read_logs
from tests.proof.checker.nodes import check_nodes
from tests.proof.checker.order import check_order
from tests.proof.checker.phantom import check_phantoms
from tests.proof.checker.progress import check_progress, check_settled
from tests.proof.checker.punctual import check_delivered, check_never_early
from tests.proof.checker.recurring import check_recurring
from tests.proof.checker.replays import check_replays
from tests.proof.checker.replicas import check_replicas
from tests.proof.checker.second_starts import check_second_starts
from tests.proof.checker.tables import Tables
from tests.proof.checker.timers import check_timers
from tests.proof.checker.transactions import check_transactions
from tests.proof.checker.verdict import INVARIANTS, Verdict, Violation
from tests.proof.checker.withdrawals import check_withdrawals
from tests.proof.history import Line

__all__ = ["INVARIANTS", "Verdict", "Violation", "check"]

_CHECKS = (
    check_durable,
    check_phantoms,
    check_recurring,
    check_never_early,
    check_delivered,
    check_withdrawals,
    check_dedup,
    check_order,
    check_progress,
    check_settled,
    check_nodes,
    check_replicas,
    check_replays,
    check_timers,
    check_liveness,
    check_clock,
    check_attempts,
    check_transactions,
    check_controls,
    check_keys,
    check_second_starts,
)


def check(lines: Iterable[Line]) -> Verdict:
    """Check a history. Raise BadHistory if it cannot be parsed."""
    case = _case(read_tables(lines))
    verdict = Verdict()
    for one in _CHECKS:
        one(case, verdict)
    return verdict


def _case(tables: Tables) -> Case:
    logs = read_logs(tables)
    parts = {
        name: getattr(tables, name).all().by("log") for name in ("published", "delivered", "acked")
    }

    def part(name: str, number: int) -> Rows:
        table: Table = getattr(tables, name)
        found: Rows | None = parts[name].get(number)
        return table.none() if found is None else found

    brackets = {
        number: bracket(
            tables,
            log,
            Seen(part("published", number), part("delivered", number), part("acked", number)),
        )
        for number, log in logs.items()
    }
    return Case(tables, logs, brackets)
