"""I20: an ack and the effects committed with it take place all, and once, or not at all.

Every effect of a recorded transaction must have a message id that no other transaction uses.
"""

from collections import defaultdict
from typing import Any

from tests.proof.checker.case import Case
from tests.proof.checker.tables import Observation
from tests.proof.checker.verdict import Verdict


class _Evidence:
    """The publishes, cancels and reschedules that the logs hold."""

    def __init__(self, case: Case) -> None:
        self._tables = tables = case.tables
        self._trimmed = {
            tables.log_topic(log) for log, one in tables.begins.items() if one.seen["offset"]
        }
        self._places = defaultdict[tuple[str, int, int], list[tuple[int, int]]](list)
        stored = zip(
            *(tables.stored[name].tolist() for name in ("log", "offset", "id")), strict=True
        )
        ids = {(log, offset): message_id for log, offset, message_id in stored}
        for f, table in (
            ("publish", tables.stored),
            ("cancel", tables.cancelled),
            ("reschedule", tables.moved),
        ):
            for place in zip(table["log"].tolist(), table["offset"].tolist(), strict=True):
                if place in ids:
                    self._places[f, tables.log_topic(place[0]), ids[place]].append(place)

    def places(self, effect: dict[str, Any]) -> list[tuple[int, int]]:
        """Return the log and offset of each time that an effect was applied."""
        return self._places[
            effect["f"], self._tables.topics.number(effect["topic"]), hash(effect["id"])
        ]

    def lacks(self, effect: dict[str, Any]) -> bool:
        """Return whether an effect is missing, and retention cannot have deleted it."""
        return (
            not self.places(effect)
            and self._tables.topics.number(effect["topic"]) not in self._trimmed
        )


def check_transactions(case: Case, verdict: Verdict) -> None:
    """Compare each transaction with the logs. Only a "relayed" history must have all effects."""
    begun = {one.seen["name"]: one for one in reversed(case.tables.seen("transaction"))}
    if not begun:
        return
    evidence = _Evidence(case)
    relayed = case.tables.seen("relayed")
    committed = {one.seen["name"]: one for one in case.tables.seen("committed")}
    refused = {one.seen["name"] for one in case.tables.seen("refused")}
    verdict.judge("I20", "transactions", len(begun))
    verdict.judge("I20", "fenced", len(refused))
    applied = []
    for name, one in begun.items():
        effects = one.seen["effects"]
        proof = (one.line, None)
        if name not in committed and not any(map(evidence.places, effects)):
            continue
        applied.append(one)
        verdict.judge("I20", "effects", len(effects))
        if name in refused:
            verdict.violate("I20", f"transaction {name} raised LeaseLost but took effect", proof)
        for effect in effects:
            times = len(evidence.places(effect))
            if times > 1 or (relayed and evidence.lacks(effect)):
                verdict.violate(
                    "I20", f"the {effect['f']} of {effect['id']} was applied {times} times", proof
                )
    _check_inputs(applied, {topic for one in relayed for topic in one.seen["consumed"]}, verdict)
    _check_order(applied, committed, evidence, verdict)


def _check_inputs(applied: list[Observation], consumed: set[str], verdict: Verdict) -> None:
    """Check that each event is the input of at most one transaction, and of one if `consumed`."""
    users: dict[tuple[str, str], Observation] = {}
    for one in applied:
        inputs = one.seen["inputs"]
        for message_id in inputs["id"]:
            if other := users.get((inputs["topic"], message_id)):
                verdict.violate(
                    "I20", f"{message_id} was processed twice", (other.line, None), (one.line, None)
                )
            users[inputs["topic"], message_id] = one
    for one in applied:
        for effect in one.seen["effects"]:
            if effect["topic"] in consumed and (effect["topic"], effect["id"]) not in users:
                verdict.violate("I20", f"{effect['id']} was never processed", (one.line, None))


def _check_order(
    applied: list[Observation],
    committed: dict[str, Observation],
    evidence: _Evidence,
    verdict: Verdict,
) -> None:
    """Check that no effect overtook one of a transaction that had committed before its own began."""
    lanes = defaultdict[tuple[object, ...], list[tuple[int, int, str]]](list)
    for one in applied:
        source = one.seen["inputs"]["topic"], *one.seen["inputs"]["partition"][:1]
        for effect in one.seen["effects"]:
            for log, offset in evidence.places(effect)[:1]:
                lanes[*source, log].append((offset, one.line, one.seen["name"]))
    for lane in lanes.values():
        latest = 0
        for _, line, name in sorted(lane):
            if name in committed and committed[name].line < latest:
                verdict.violate(
                    "I20", f"a later transaction overtook {name}", (line, None), (latest, None)
                )
            latest = max(latest, line)
