"""Operations that commit transactions."""

from typing import Final

from chronosdb.common.json_payload import check_json_text
from chronosdb.node.api.access import Action, Kind, Permission, Resource
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import on_its_group, on_session
from chronosdb.node.api.transactions import decode_leases
from chronosdb.node.partition.writing.transactions import Inputs
from chronosdb.wire import messages as m
from chronosdb.wire.effects import CHANGES, REPLACEMENTS, Verb, check_verbs
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import MAX_RESULT_BYTES

_VERBS: Final = {
    Action.PUBLISH: frozenset(Verb) - CHANGES,
    Action.CHANGE: REPLACEMENTS | CHANGES,
}


def _of_effects(*_: object, effects: list[m.TopicEffects], **__: object) -> tuple[Permission, ...]:
    """Return the permissions that the effects would need as separate requests."""
    return tuple(
        Permission(action, Resource(Kind.TOPIC, one.topic))
        for one in effects
        for action, verbs in _VERBS.items()
        if not verbs.isdisjoint(one.verbs)
    )


def _of_commit(_session: object, request: m.Commit) -> tuple[Permission, ...]:
    return _of_effects(effects=request.effects)


class TransactionOperations(BaseSession):
    """The `Session` methods that commit transactions."""

    @operation(Action.CONSUME, on_its_group, m.Commit, _of_commit)
    async def commit(self, request: m.Commit) -> m.Committed:
        """Acknowledge deliveries and commit effects atomically, or raise LeaseLost and do neither.

        `token` must be unique to the transaction. Repeating it returns the first outcome.
        """
        group = request.group
        generation = request.since_ms
        self._admit(request.effects)
        self._check_results(request)
        held = decode_leases(request.leases)
        runs = [(start, stop) for start, stop, _ in held]
        member = self._subscriptions.get(
            -1 if request.subscription is None else request.subscription
        )
        leader = await self._partition(request.topic, request.partition)
        opened = leader.deliveries.opened_group(group)
        is_early = request.is_early
        if is_early is None:  # This may be `start(ack=True)`, without the promise of a report.
            is_early = member is not None and member.reserves and not request.effects
        notes = []
        if opened and member and (member.topic, member.group) == (request.topic, group):
            for start, stop, attempt in held:
                opened.resume(member, [(start, stop)], attempt, generation)
            if is_early:  # Before the ack, so that no story takes that for a success.
                opened.add_attempts(member, runs, "started")
            if (is_early or request.results) and opened.is_current(generation):
                notes = await self._backend.reports.notes_of_commit(
                    leader, opened, member, request, is_early=is_early
                )

        def are_leased() -> bool:
            own = leader.deliveries.opened_group(group)
            return (
                member is not None and own is not None and own.has_leases(member, held, generation)
            )

        def settled() -> None:
            own = leader.deliveries.group(group)
            if member is not None and not is_early:
                own.add_attempts(member, runs, "succeeded")
            own.transacted(runs)
            if request.is_early:
                self._backend.running.follow(leader)

        inputs = Inputs(group, runs, are_leased, settled, notes)
        with self._backend.reports.room.taken(leader.history().log, request.results.values()):
            return await self._backend.transactions.commit(
                leader, request.token, inputs, request.effects
            )

    @operation(Action.PUBLISH, on_session, m.Transact, _of_effects)
    async def transact(
        self, transaction_id: bytes, *, effects: list[m.TopicEffects]
    ) -> m.Committed:
        """Commit effects atomically, unless this user has committed the id before. Works on any node."""
        if not effects:  # It would write to the log without needing any permission.
            raise InvalidArgument("a transaction without an input event needs at least one effect")
        self._admit(effects)
        return await self._backend.transactions.transact(
            self.principal.name, transaction_id, effects
        )

    def _check_results(self, request: m.Commit) -> None:
        for text in request.results.values():
            check_json_text("a result", text, MAX_RESULT_BYTES)

    def _admit(self, effects: list[m.TopicEffects]) -> None:
        for one in effects:
            check_verbs(one.verbs)
        self.policy.charge(sum(len(one.verbs) for one in effects))
