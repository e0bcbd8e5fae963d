"""Command serialization.

A request is msgpack `[schema, client_id, seq, ts_ms, op, args]`. Decoding checks types, arity and
op strictly, so that all replicas accept the same entries. The state machine validates the values.
"""

from collections.abc import Callable, Mapping
from dataclasses import MISSING, fields
from typing import Any, TypeAlias

import msgpack

from chronosdb.raft.errors import UnsupportedCommandError
from chronosdb.raft.limits import CLIENT_ID_CHARS_MAX, COMMAND_BYTES_MAX, INTEGER_MAX
from chronosdb.raft.machine.commands import (
    AdmitNode,
    AdvanceSchedules,
    AdvanceSplit,
    AlterPartitions,
    BeginSplit,
    BumpEpochs,
    ChangeVoters,
    Command,
    CommitSplit,
    CreateTopic,
    DeleteGroup,
    DeleteSchedule,
    DeleteTopic,
    EnrollNode,
    Move,
    Noop,
    NoteDelayedRuns,
    PartitionChange,
    PauseGroup,
    PauseOverdueSchedule,
    PauseSchedule,
    PlanMoves,
    PutAssignment,
    PutClusterSettings,
    PutGroup,
    PutOwnedSchedule,
    PutSchedule,
    RecordRuns,
    RegisterIncarnation,
    RegisterNode,
    RemoveNode,
    Request,
    ResumeOwnedSchedule,
    ResumeRestore,
    ResumeSchedule,
    RewindSchedules,
    SetMachine,
    SetNodeState,
    SetReplication,
    SwapAccount,
    SwapWebhook,
    UpdateGroup,
    UpdateTopic,
)
from chronosdb.raft.unpacking import unpack

SCHEMA = 1


def _names(plain: list[Any]) -> tuple[str, ...]:
    if any(type(name) is not str for name in plain):
        raise UnsupportedCommandError(
            "invalid metadata command argument: expected a list of strings"
        )
    return tuple(plain)


def _numbers(plain: list[Any]) -> tuple[int, ...]:
    if any(type(number) is not int for number in plain):
        raise UnsupportedCommandError(
            "invalid metadata command argument: expected a list of integers"
        )
    return tuple(plain)


def _partition_changes(plain: list[Any]) -> tuple[PartitionChange, ...]:
    return tuple(map(_partition_change, plain))


def _partition_change(plain: Any) -> PartitionChange:
    if type(plain) is list and len(plain) == 7:
        plain = [*plain, False]  # Older entries lack the `anew` field.
    match plain:
        case [str(topic), partition, version, str(leader), [*replicas], [*isr], bool(u), bool(a)]:
            if type(partition) is type(version) is int:
                nodes = _names(replicas)
                in_sync = _names(isr)
                return PartitionChange(topic, partition, version, leader, nodes, in_sync, u, a)
    raise UnsupportedCommandError("a partition change in a metadata command has invalid fields")


def _moves(plain: list[Any]) -> tuple[Move, ...]:
    return tuple(map(_move, plain))


def _move(plain: Any) -> Move:
    match plain:
        case [str(topic), partition, [*target]] if type(partition) is int:
            return Move(topic, partition, _names(target))
    raise UnsupportedCommandError("a partition move in a metadata command has invalid fields")


#: An argument's exact type, or the decoder of a list argument.
_Kind: TypeAlias = type | Callable[[Any], tuple[Any, ...]]
#: op on the wire -> the command and its fields, in order.
_OPS: dict[str, tuple[type[Command], tuple[_Kind, ...]]] = {
    "create_topic": (CreateTopic, (str, int, dict, int)),
    "delete_topic": (DeleteTopic, (str, int)),
    "set_replication": (SetReplication, (str, int)),
    "update_topic": (UpdateTopic, (str, int, dict, dict)),
    "begin_split": (BeginSplit, (str, int, int, int)),
    "advance_split": (AdvanceSplit, (str, int, str, str)),
    "commit_split": (CommitSplit, (str, int, _numbers, _numbers, _numbers, _numbers, _names, bool)),
    "put_group": (PutGroup, (str, str, str, dict)),
    "delete_group": (DeleteGroup, (str, str)),
    "update_group": (UpdateGroup, (str, str, dict, _names)),
    "pause_group": (PauseGroup, (str, str, bool, str)),
    "put_assignment": (PutAssignment, (str, str, int, _names, _numbers)),
    "register_node": (RegisterNode, (str, str, int)),
    "begin_life": (RegisterIncarnation, (str, str, int)),
    "resume_restore": (ResumeRestore, ()),
    "bump_epochs": (BumpEpochs, (str,)),
    "admit_node": (AdmitNode, (str, str, str)),
    "set_machine": (SetMachine, (str, str)),
    "enroll_node": (EnrollNode, (str, str, str)),
    "set_node_state": (SetNodeState, (str, int, str)),
    "remove_node": (RemoveNode, (str,)),
    "change_voters": (ChangeVoters, (_names, int)),
    "alter_partitions": (AlterPartitions, (_partition_changes,)),
    "plan_moves": (PlanMoves, (_moves,)),
    "put_cluster_settings": (PutClusterSettings, (dict,)),
    "put_schedule": (PutSchedule, (str, str, bytes, bool, int)),
    "pause_schedule": (PauseSchedule, (str,)),
    "resume_schedule": (ResumeSchedule, (str, int)),
    "delete_schedule": (DeleteSchedule, (str,)),
    "advance_schedules": (AdvanceSchedules, (dict,)),
    "rewind_schedules": (RewindSchedules, (dict,)),
    "record_runs": (RecordRuns, (dict,)),
    "pause_overdue_schedule": (PauseOverdueSchedule, (str, int)),
    "note_delayed_runs": (NoteDelayedRuns, (str, _numbers)),
    "put_owned_schedule": (PutOwnedSchedule, (str, str, bytes, bool, int, str)),
    "resume_owned_schedule": (ResumeOwnedSchedule, (str, int, str)),
    "swap_account": (SwapAccount, (str, bytes, bytes)),
    "swap_webhook": (SwapWebhook, (str, str, bytes, bytes, bytes)),
    "noop": (Noop, ()),
}
_OP_OF = {command: op for op, (command, _) in _OPS.items()}
#: The number of required fields per op. Fields added later have defaults.
_REQUIRED_FIELDS = {
    op: sum(f.default is MISSING for f in fields(command)) for op, (command, _) in _OPS.items()
}
#: Every entry that changes the voters contains these bytes.
CHANGE_VOTERS_MARK = _OP_OF[ChangeVoters].encode()


def encode(request: Request) -> bytes:
    """Encode a request. Its client id, sequence number and time must be within their limits."""
    assert _envelope_is_valid(request.client_id, request.seq, request.ts_ms), request
    command = request.command
    args = [_plain(getattr(command, f.name)) for f in fields(command)]
    op = _OP_OF[type(command)]
    blob: bytes = msgpack.packb(
        [SCHEMA, request.client_id, request.seq, request.ts_ms, op, args],
    )
    return blob


def decode(blob: bytes) -> Request:
    """Decode a request; raise UnsupportedCommandError for any invalid input."""
    if len(blob) > COMMAND_BYTES_MAX:
        raise UnsupportedCommandError(
            f"the command has {len(blob)} bytes; the limit is {COMMAND_BYTES_MAX}"
        )
    match _unpacked(blob):
        case [int(schema), str(client_id), int(seq), int(ts_ms), str(op), [*args]]:
            if schema != SCHEMA:
                raise UnsupportedCommandError(
                    f"unsupported command schema {schema}; this version reads {SCHEMA}"
                )
            if not _envelope_is_valid(client_id, seq, ts_ms):
                raise UnsupportedCommandError(
                    "the command's client id, sequence number or timestamp is out of bounds"
                )
            return Request(client_id, seq, ts_ms, _command(op, args))
        case _:
            raise UnsupportedCommandError(
                "malformed command: expected [schema, client_id, seq, ts_ms, op, args]"
            )


def _command(op: str, args: list[Any]) -> Command:
    if op not in _OPS:
        raise UnsupportedCommandError("unknown metadata command")
    command, kinds = _OPS[op]
    if not _REQUIRED_FIELDS[op] <= len(args) <= len(kinds):
        raise UnsupportedCommandError(f"metadata command {op} has the wrong number of arguments")
    return command(*(_argument(op, kind, arg) for kind, arg in zip(kinds, args, strict=False)))


def _argument(op: str, kind: _Kind, plain: Any) -> Any:
    exact = kind if isinstance(kind, type) else list
    # `type(...) is`, not isinstance: msgpack's true is a Python int, and must not pass for 1.
    if type(plain) is not exact:
        raise UnsupportedCommandError(f"metadata command {op} has an argument of the wrong type")
    if exact is dict and not _is_settings(plain):
        raise UnsupportedCommandError(f"settings in command {op} must map names to integers")
    return kind(plain)


def _unpacked(blob: bytes) -> object:
    try:
        plain: object = unpack(blob)
    except (ValueError, OverflowError) as error:  # msgpack's own errors all derive from ValueError
        raise UnsupportedCommandError("the command is not valid msgpack") from error
    return plain


def _envelope_is_valid(client_id: str, seq: int, ts_ms: int) -> bool:
    return (
        type(seq) is int
        and type(ts_ms) is int
        and 1 <= len(client_id) <= CLIENT_ID_CHARS_MAX
        and 1 <= seq <= INTEGER_MAX
        and 0 <= ts_ms <= INTEGER_MAX
    )


def _is_settings(settings: Any) -> bool:
    return all(type(key) is str and type(value) is int for key, value in settings.items())


def _plain(value: Any) -> Any:
    """Convert a command field to types that msgpack can encode."""
    match value:
        case Mapping():
            return dict(value)
        case tuple():
            return [_plain(item) for item in value]
        case PartitionChange() | Move():
            return [_plain(getattr(value, f.name)) for f in fields(value)]
        case _:
            return value
