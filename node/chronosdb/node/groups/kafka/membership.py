"""The state machine of one group in Kafka's classic rebalance protocol (no I/O).

A rebalance has two rounds. First all members join, which starts a new generation. Then one of them,
the leader, sends an assignment, and each member receives its share. Eager and cooperative
strategies differ only in what the clients assign.

A method either raises `GroupError` or calls its `respond` callback once, possibly much later.
Callers pass a monotonic time as `now_s`.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec.structs import replace

from chronosdb.node.groups.kafka.values import (
    Assignment,
    Caller,
    GroupError,
    Join,
    Joined,
    MemberInfo,
    Reason,
    State,
)

MEMBERS_MAX: Final = 4096
SESSION_TIMEOUT_MIN_S: Final = 1.0
SESSION_TIMEOUT_MAX_S: Final = 1800.0
#: The time that a crashed coordinator's members get to arrive: Kafka's heartbeat interval.
TAKEOVER_S: Final = 3.0

OnJoined: TypeAlias = Callable[[Joined | GroupError], None]
OnAssigned: TypeAlias = Callable[[Assignment | GroupError], None]


@dataclass(slots=True, eq=False)
class _Member:
    id: str
    request: Join
    heard_s: float
    assignment: Assignment = field(default_factory=Assignment)
    #: True until the member is part of a generation.
    is_new: bool = True
    #: The requests that await a response. The session does not expire while there is one.
    joining: OnJoined | None = None
    syncing: OnAssigned | None = None

    @property
    def instance_id(self) -> str | None:
        return self.request.caller.instance_id

    def save(self) -> _SavedMember:
        return _SavedMember(self.id, self.request, self.assignment)

    def is_expired(self, now_s: float) -> bool:
        is_silent = now_s - self.heard_s >= self.request.session_timeout_s
        return is_silent and not (self.joining or self.syncing)

    def refuse_waiting(self, reason: Reason) -> None:
        for respond in (self.joining, self.syncing):
            if respond is not None:
                respond(GroupError(reason))
        self.joining = self.syncing = None


class _SavedMember(msgspec.Struct, frozen=True, array_like=True):
    id: str
    request: Join
    assignment: Assignment
    #: Only 0.12.0 reads it, in a rolling upgrade.
    silent_s: float = 0.0

    def restore(self, now_s: float) -> _Member:
        return _Member(self.id, self.request, now_s, self.assignment, is_new=False)


class _Saved(msgspec.Struct, frozen=True, array_like=True):
    state: State
    generation: int
    protocol_type: str
    protocol: str
    leader: str
    members: Annotated[list[_SavedMember], msgspec.Meta(min_length=1)]


_DECODER: Final = msgspec.msgpack.Decoder(_Saved)


class Membership:
    """The members and generation of one group. No generation starts before `not_before_s`."""

    def __init__(self, not_before_s: float = 0.0) -> None:
        self.state = State.EMPTY
        self.generation = 0
        self.protocol_type = "consumer"
        self.protocol = ""
        #: The number of members that subscribe to each topic.
        self.topics = Counter[str]()
        self._not_before_s = not_before_s
        self._leader = ""
        self._members: dict[str, _Member] = {}
        self._static: dict[str, _Member] = {}
        #: The expiry time of each id that was issued but has not joined yet.
        self._issued: dict[str, float] = {}
        #: The end of the current round of a rebalance.
        self._deadline_s = 0.0

    def hand_over(self) -> bytes | None:
        """Close the group, and return what another coordinator needs to go on, if anything.

        Members repeat their open requests.
        """
        self.close()
        members = [one.save() for one in self._members.values() if not one.is_new]
        if not members:
            return None
        saved = _Saved(
            self.state, self.generation, self.protocol_type, self.protocol, self._leader, members
        )
        return msgspec.msgpack.encode(saved, order="deterministic")

    @classmethod
    def decode(cls, data: bytes, now_s: float) -> Membership:
        """Continue a group that was handed over. Raises msgspec.DecodeError.

        A slow member cannot be told from a dead one, so each gets a whole session, as in Kafka.
        """
        saved = _DECODER.decode(data)
        group = cls()
        for one in saved.members:
            member = one.restore(now_s)
            group._members[member.id] = member
            if member.instance_id:
                group._static[member.instance_id] = member
            group.topics += Counter(one.request.topics)
        group.generation = saved.generation
        group.protocol_type = saved.protocol_type
        group.protocol = saved.protocol
        group._leader = saved.leader
        group._begin_round(saved.state, now_s)
        return group

    @property
    def is_unused(self) -> bool:
        """Whether the group neither has members nor expects any."""
        return not self._members and not self._issued

    @property
    def nbytes(self) -> int:
        """The approximate memory that the group takes."""
        held = (join_bytes(m.request) + len(m.assignment.data) for m in self._members.values())
        return sum(held) + 1024 * len(self._issued)

    def members(self) -> list[MemberInfo]:
        """Describe the members, in the order in which they joined."""
        return [
            MemberInfo(
                member.id,
                member.instance_id,
                member.request.client_id,
                member.request.client_host,
                member.request.topics,
                member.request.protocols.get(self.protocol, b""),
                member.assignment,
            )
            for member in self._members.values()
        ]

    def join(self, request: Join, new_id: str, now_s: float, respond: OnJoined) -> None:
        """Add or update a member, and respond once its generation has started.

        A caller without a member id gets `new_id`.
        """
        caller = request.caller
        if not SESSION_TIMEOUT_MIN_S <= request.session_timeout_s <= SESSION_TIMEOUT_MAX_S:
            raise GroupError(Reason.INVALID_SESSION_TIMEOUT)
        member = self._static.get(caller.instance_id or "")
        if caller.member_id and (caller.instance_id or caller.member_id not in self._issued):
            member = self._find(caller)
            request = replace(request, caller=member.request.caller)  # It cannot become dynamic.
        self._check_protocols(request, member)
        current = None
        if member is None:
            member = self._add(request, new_id, now_s)
        elif not caller.member_id:
            current = self._restart_static(member, request, new_id)
        elif self._is_repeated(member, request):
            current = self._joined(member)
        self.topics += Counter(request.topics)
        self.topics -= Counter(member.request.topics)
        member.request = request
        member.heard_s = now_s
        if current is not None:
            respond(current)
            return
        member.refuse_waiting(Reason.REBALANCE_IN_PROGRESS)
        member.joining = respond
        self._rebalance(now_s)

    def sync(
        self,
        caller: Caller,
        assignments: Mapping[str, Assignment],
        now_s: float,
        respond: OnAssigned,
    ) -> None:
        """Respond with the caller's assignment, once the leader has sent all `assignments`."""
        member = self._renew(caller, now_s)
        self._check_not_preparing()
        if self.state is State.STABLE:
            respond(member.assignment)
            return
        member.refuse_waiting(Reason.REBALANCE_IN_PROGRESS)
        member.syncing = respond
        if member.id == self._leader:
            self.state = State.STABLE
            for each in self._members.values():
                each.assignment = assignments.get(each.id, Assignment())
                if each.syncing is not None:
                    each.syncing(each.assignment)
                    each.syncing = None
                    each.heard_s = now_s

    def heartbeat(self, caller: Caller, now_s: float) -> None:
        """Extend a member's session. Raises GroupError if the member has to join again."""
        self._renew(caller, now_s)
        self._check_not_preparing()

    def check_commit(self, caller: Caller, now_s: float, *, transactional: bool = False) -> None:
        """Raise GroupError unless the caller may commit offsets.

        Members may commit until the next generation starts, and others only to an empty group. As
        in Kafka, a transaction need not name a member, and does not wait for the assignment.
        """
        is_anonymous = transactional and not caller.member_id
        if caller.generation < 0 and (is_anonymous or self.state is State.EMPTY):
            return
        self._renew(caller, now_s)
        if self.state is State.COMPLETING and not transactional:
            raise GroupError(Reason.REBALANCE_IN_PROGRESS)

    def leave(self, caller: Caller, now_s: float) -> None:
        """Remove a member. An instance id alone identifies a static member."""
        if self._issued.pop(caller.member_id, None) is None:
            static = None if caller.member_id else self._static.get(caller.instance_id or "")
            self._remove([static or self._find(caller)], now_s)

    def abandon(self, respond: OnJoined | OnAssigned, now_s: float) -> None:
        """Withdraw the waiting request of a client that has disconnected.

        A member that may own partitions keeps them until its session expires.
        """
        for member in self._members.values():
            if respond in (member.joining, member.syncing):
                member.joining = member.syncing = None
                member.heard_s = now_s
                if member.is_new:
                    self._remove([member], now_s)
                return

    def expire(self, now_s: float) -> None:
        """Remove members whose session has expired, or that delay a rebalance."""
        self._issued = {id_: until_s for id_, until_s in self._issued.items() if until_s > now_s}
        is_overdue = self.state is not State.STABLE and now_s >= self._deadline_s
        gone = [
            member
            for member in self._members.values()
            if member.is_expired(now_s) or (is_overdue and self._delays_rebalance(member))
        ]
        if gone:
            self._remove(gone, now_s)
        elif self.state is State.PREPARING:
            self._start_generation_if_ready(now_s)

    def renew_sessions(self, now_s: float) -> None:
        """Count no member as silent up to now, because none could reach the coordinator."""
        for member in self._members.values():
            member.heard_s = now_s

    def close(self) -> None:
        """Refuse all waiting requests, before the group is discarded."""
        for member in self._members.values():
            member.refuse_waiting(Reason.NOT_COORDINATOR)

    def _find(self, caller: Caller) -> _Member:
        if caller.instance_id:
            member = self._static.get(caller.instance_id)
        else:
            member = self._members.get(caller.member_id)
        if member is None:
            raise GroupError(Reason.UNKNOWN_MEMBER_ID)
        if member.id != caller.member_id:
            raise GroupError(Reason.FENCED_INSTANCE_ID)
        return member

    def _check_not_preparing(self) -> None:
        if self.state is State.PREPARING:
            raise GroupError(Reason.REBALANCE_IN_PROGRESS)

    def _renew(self, caller: Caller, now_s: float) -> _Member:
        member = self._find(caller)
        if caller.generation != self.generation:
            raise GroupError(Reason.ILLEGAL_GENERATION)
        member.heard_s = now_s
        return member

    def _check_protocols(self, request: Join, member: _Member | None) -> None:
        """Keep the invariant that some assignment strategy is supported by all members."""
        others = (m.request.protocols for m in self._members.values() if m is not member)
        is_other_type = bool(self._members) and request.protocol_type != self.protocol_type
        if is_other_type or not set(request.protocols).intersection(*others):
            raise GroupError(Reason.INCONSISTENT_GROUP_PROTOCOL)

    def _add(self, request: Join, new_id: str, now_s: float) -> _Member:
        caller = request.caller
        self._issued.pop(caller.member_id, None)
        if len(self._members) + len(self._issued) >= MEMBERS_MAX:
            raise GroupError(Reason.GROUP_MAX_SIZE_REACHED)
        if request.confirms_id and not caller.member_id and not caller.instance_id:
            self._issued[new_id] = now_s + request.session_timeout_s
            raise GroupError(Reason.MEMBER_ID_REQUIRED, new_id)
        member = _Member(caller.member_id or new_id, request, now_s)
        self._members[member.id] = member
        if caller.instance_id:
            self._static[caller.instance_id] = member
        self.topics += Counter(request.topics)
        self.protocol_type = request.protocol_type
        return member

    def _restart_static(self, member: _Member, request: Join, new_id: str) -> Joined | None:
        """Fence a static member's previous process. Return None if the group must rebalance."""
        member.refuse_waiting(Reason.FENCED_INSTANCE_ID)
        old_leader = self._leader
        if member.id == old_leader:
            self._leader = new_id
        self._members[new_id] = self._members.pop(member.id)
        member.id = new_id
        old = member.request
        is_same = request.topics == old.topics and list(request.protocols) == list(old.protocols)
        if self.state is not State.STABLE or not is_same:
            return None
        if request.can_skip_assignment:
            return replace(self._joined(member), skip_assignment=new_id == self._leader)
        # An older client would assign partitions if it learned that it is the leader.
        return Joined(new_id, self.generation, self.protocol, old_leader, [])

    def _is_repeated(self, member: _Member, request: Join) -> bool:
        """Return whether a join only repeats one whose response was lost."""
        if list(request.protocols.items()) != list(member.request.protocols.items()):
            return False
        # The leader of a stable group joins to force a rebalance, for example for a new topic.
        is_follower = member.id != self._leader
        return self.state is State.COMPLETING or (self.state is State.STABLE and is_follower)

    def _delays_rebalance(self, member: _Member) -> bool:
        if self.state is State.COMPLETING:
            return not member.syncing
        # A static member may be restarting, so only its session timeout removes it.
        return not member.joining and not member.instance_id

    def _remove(self, members: list[_Member], now_s: float) -> None:
        for member in members:
            member.refuse_waiting(Reason.UNKNOWN_MEMBER_ID)
            del self._members[member.id]
            self._static.pop(member.instance_id or "", None)
            self.topics -= Counter(member.request.topics)
        if self._members:
            self._rebalance(now_s)
        else:
            self.state = State.EMPTY
            self.protocol = ""

    def _rebalance(self, now_s: float) -> None:
        if self.state is not State.PREPARING:
            self._begin_round(State.PREPARING, now_s)
            for member in self._members.values():
                if member.syncing is not None:
                    member.refuse_waiting(Reason.REBALANCE_IN_PROGRESS)
                    member.heard_s = now_s
        self._start_generation_if_ready(now_s)

    def _begin_round(self, state: State, now_s: float) -> None:
        self.state = state
        timeouts = (member.request.rebalance_timeout_s for member in self._members.values())
        self._deadline_s = now_s + max(timeouts)

    def _start_generation_if_ready(self, now_s: float) -> None:
        members = self._members.values()
        waiting = {member.id: member.joining for member in members if member.joining}
        if not waiting or now_s < self._not_before_s:
            return
        if len(waiting) < len(members) and (
            now_s < self._deadline_s or any(map(self._delays_rebalance, members))
        ):
            return
        self.generation += 1
        self.protocol = self._most_preferred_protocol()
        if self._leader not in waiting:
            self._leader = next(iter(waiting))
        self._begin_round(State.COMPLETING, now_s)
        for member_id, respond in waiting.items():
            member = self._members[member_id]
            member.joining = None
            member.is_new = False
            member.heard_s = now_s
            respond(self._joined(member))

    def _most_preferred_protocol(self) -> str:
        offers = [member.request.protocols for member in self._members.values()]
        common = set(offers[0]).intersection(*offers)
        votes = Counter(next(name for name in offer if name in common) for offer in offers)
        return votes.most_common(1)[0][0]

    def _joined(self, member: _Member) -> Joined:
        members = self.members() if member.id == self._leader else []
        return Joined(member.id, self.generation, self.protocol, self._leader, members)


def join_bytes(request: Join) -> int:
    """Estimate the memory that a member takes, without its assignment."""
    return 4096 + 256 * len(request.topics) + sum(map(len, request.protocols.values()))
