"""Fuzzing seeds: a valid batch and a valid message of every kind.

A message needs a sample here only to be more realistic than the one derived from its fields.
"""

import struct
from typing import get_args

from chronosdb.wire import Row, encode_batch
from chronosdb.wire import messages as m
from tests.fuzz.simplest import simplest

ROWS = (
    Row(b"pay-42", 1_900_000_000_000, b"u7", b"\x81\xa1k\xa1v", b"payload"),
    Row(b"b", -(2**63), b"", b"", b"", 1),
    Row(b"c" * 128, 5, b"k", b"", b"xyz", 0, 2**41),
)
BATCH = encode_batch(ROWS)
_BATCH = memoryview(BATCH)
_RUNS = memoryview(struct.pack("<4q", 0, 3, 5, 6))
_I64S = memoryview(struct.pack("<3q", 1, 2, 3))
_U16S = memoryview(struct.pack("<3H", 1, 1, 2))
_EMPTY = memoryview(b"")

TIMETABLE = m.Timetable("30 2 * * MON", None, "Europe/Paris", "skip", "first", None, None, 0)
INTERVAL = m.Timetable(None, 60_000, "UTC", "shift", "both", 0, 2**40, 500)
SPEC = m.ScheduleSpec("orders", b"payload", b"key", b"\x81\xa1k\x01", TIMETABLE, "latest")
SCHEDULE = m.Schedule("nightly", SPEC, False, 7, 1_900_000_000_000, None)
TOPIC = m.TopicInfo("orders", 2, {"max_attempts": 5}, ["", "n2:9000"], 1_900_000_000_000)
WEBHOOK = m.Webhook(
    "orders",
    "hook",
    "https://app.example/due",
    "shared",
    16,
    None,
    1000,
    20,
    10,
    20,
    "ann",
    5,
    6,
    None,
    m.WebhookStatus("down", "HTTP 503", "n1", 1, 2, 3, 5, 6, "HTTP 503"),
)
GROUP = m.GroupInfo(
    "orders",
    "billing",
    "ordered",
    1_900_000_000_000,
    3,
    [m.GroupPartition(0, 5, 9, 4, 12, 1, 0, 0)],
    [m.GroupMember(1, "me", [0, 1], 256, 4)],
)
STATS = m.NodeStats(
    "node",
    "cluster",
    "0.1.0",
    0,
    9,
    1,
    0,
    4096,
    2**40,
    [1, 3, 10],
    [m.TopicStats("orders", 2, 9, 8, 8, 7, 1, 0, 1, 0, 4096, [8, 0, 0, 0], [1, 0])],
)
COPY = m.CopyState("n1", True, False, 0)
NODE = m.NodeState("n1", "n1:9000", "n1:9001", "r1", "alive", True, True, 5, -3, "0.1.0", 2, 3)
CLUSTER = m.ClusterState("c1", "n1", "n2", [NODE], 6, 0, 1, 2)
PLACE = m.ReplayPlace(9, 3, 0)
_COMMITTED = m.CommittedRange(0, 4096, 2)

_FAILURE = m.FailedAttempt(1, 5, "bad", "", "", "", True, m.WorkerInfo("me", "m", "web-1", 7))
_REPORTED = m.Reported(0, 1, "failed", 5, 2, "bad", m.ErrorTrace("E"))
_OUTCOME = m.GroupOutcome("billing", "retrying", 2, 9, failures=[_FAILURE])
_LOG = m.LogName("orders", 1, 0)
_POINT = m.LogPoint(0, 0, 0, 0, 0)
_FROM_CLIENT = (
    m.Hello(2, "me", "secret"),
    m.GetStory(1, "orders", 0, b"pay-42", 4),
    m.ListGroupEvents(1, "orders", 0, "billing", "running", 5, 100),
    m.RetryNow(1, "orders", 0, "billing", [b"pay-42"], 0),
    m.Erase(1, "orders", b"u7", (1, 0, 5), False),
    m.LocateKey(1, "orders", b"key", 4),
    m.DescribeErasure(1, "orders"),
    m.ChangeEvent(1, "orders", 0, m.Selector(b"pay-42", b"u7", 5, reach="running"), None, 4),
    m.Withdraw(1, "orders", 0, b"pay-42", 4),
    m.WithdrawRetries(1, "orders", 0, b"pay-42", 4, b"u7"),
    m.WithdrawRetriesWhere(1, "orders", 0, 0, 2**62, None, None, 100, True),
    m.WithdrawWhere(1, "orders", 0, 0, 2**62, b"u7", (True, 5, 6), 100, False),
    m.UndoCancel(1, "orders", 0, 0, 2**62, 0, 2**62, None, True, False, None, bytes(16), "a" * 32),
    m.RestoreCancelled(1, "orders", 0, 0, 2**62, 0, 2**62, b"u7", True, False, None, bytes(16)),
    m.Buffered(2, 1, _RUNS, bytes(_RUNS)),
    m.WithdrawRunning(1, "orders", 0, b"pay-42", 4, b"u7"),
    m.WithdrawRunningWhere(1, "orders", 0, 0, 2**62, None, None, 100, True),
    m.HeldLeases(2, 0, 1, memoryview(struct.pack("<4q", 0, 2, 1, 1000)), _RUNS),
    m.Nack(1, 2, 0, 5, 1, None, "bad", False, False, m.ErrorTrace("KeyError", "a.py:1", "...")),
    m.Ping(1),
    m.Pong(1, 5),
    m.Closing("bye"),
    m.CreateTopic(1, "orders", 2, {"max_attempts": 5}),
    m.DescribeTopic(1, "orders"),
    m.ListTopics(1),
    m.DeleteTopic(1, "orders"),
    m.Publish(1, "orders", 0, _BATCH),
    m.Commit(1, "orders", "g", 0, 1, 0, memoryview(bytes(24)), bytes(16), []),
    m.Transact(1, b"id", [m.TopicEffects("orders", b"\0\1\0", _BATCH)]),
    m.Replace(1, "orders", 0, _BATCH, bytes(16)),
    m.Debounce(1, "orders", 0, _BATCH, bytes(16), max_wait_ms=1000),
    m.GuardedReplace(1, "orders", 0, _BATCH, bytes(16), absent=[("mail", b"a")]),
    m.PublishInOrder(1, "orders", 0, _BATCH, None, 4, 7, 2, True),
    m.KeepPending(1, "orders", 0, _BATCH, bytes(16)),
    m.ReplaceUnstarted(1, "orders", 0, _BATCH, bytes(16), max_wait_ms=1000),
    m.KeepUnstarted(1, "orders", 0, _BATCH, bytes(16), waited_ms=1000),
    m.Publish(1, "orders", 0, _BATCH, 1, 4),
    m.Get(1, "orders", 0, b"pay-42", 4),
    m.GetMany(1, "orders", 0, [b"pay-42", b"b"], 4),
    m.CancelMany(1, "orders", 0, [(b"pay-42", None), (b"b", b"u7")], True, 4),
    m.ListPending(1, "orders", 0, 0, 2**62, b"u7", (5, 6), 100, 65536),
    m.CountPending(1, "orders", 0, 0, 2**62, None),
    m.Change(1, "orders", 0, b"pay-42", 2**41, 4),
    m.ListByTask(1, "orders", 0, 0, 2**62, b"u7", (5, 6), 100, 65536, "mail"),
    m.CountByTask(1, "orders", 0, 0, 2**62, None, (5, 6), "mail"),
    m.CancelByTask(1, "orders", 0, 0, 2**62, None, None, 100, True, None, "mail", "queued"),
    m.CancelWhere(1, "orders", 0, 0, 2**62, None, None, 100, True),
    m.Subscribe(1, 2, "orders", "billing", "ordered", "earliest", 256),
    m.Subscribe(1, 2, "orders", "billing", "shared", 1_900_000_000_000, 256),
    m.Unsubscribe(1, 2),
    m.Subscribe(1, 2, "orders", "billing", "ordered", "latest", 9, "5f" * 16),
    m.Credit(2, 100),
    m.Recall(1, 2, 30),
    m.Release(1, 2, 0, _RUNS, 1, "unstarted"),
    m.Claim(1, 2, 0, _RUNS, 1),
    m.Idle(2),
    m.Starting(2, 5, 9),
    m.Window(1, 2, 9, True),
    m.Report(1, "orders", 0, "billing", 0, m.Reporter("c", "m", "h", 1), [_REPORTED]),
    m.EndPermits(2, 0, _RUNS, 0, True),
    m.Ack(1, 2, 0, _RUNS),
    m.Nack(1, 2, 0, 5, 1, 100, "no"),
    m.Extend(1, 2, 0, _RUNS, 1, 30_000),
    m.PutSchedule(1, "nightly", SPEC, False),
    m.GetSchedule(1, "nightly"),
    m.ListSchedules(1, ""),
    m.PauseSchedule(1, "nightly", True),
    m.DeleteSchedule(1, "nightly"),
    m.TriggerSchedule(1, "nightly", bytes(16)),
    m.PreviewSchedule(1, "nightly", None, 5),
    m.PreviewSchedule(1, INTERVAL, 0, 5),
    m.ListGroups(1, "orders"),
    m.DescribeGroup(1, "orders", "billing"),
    m.ResetGroup(1, "orders", "billing", "latest", True, False),
    m.DeleteGroup(1, "orders", "billing"),
    m.CreateGroup(1, "orders", "billing", "shared", "earliest", 2.5),
    m.PauseGroup(1, "orders", "billing", "incident"),
    m.ResumeGroup(1, "orders", "billing"),
    m.EvictMember(1, "orders", "billing", "7f3a"),
    m.CreateWebhook(1, "orders", "hook", m.WebhookSettings(WEBHOOK.url), None, "latest", bytes(16)),
    m.UpdateWebhook(1, "orders", "hook", m.WebhookSettings(None, 1000, 4, 2.5, 3, 10, 20)),
    m.RotateWebhook(1, "orders", "hook", 1000, bytes(16), m.WebhookCredentials({"a": "b"}, "c")),
    m.GetWebhook(1, "orders", "hook"),
    m.ListWebhooks(1, "orders"),
    m.DeleteWebhook(1, "orders", "hook", True),
    m.UpdateGroup(1, "orders", "billing", {"rate": 2.5, "concurrency": 4}, ["max_attempts"]),
    m.ListDeadLetters(1, "orders.dlq", 0, 0, 100),
    m.SettleDeadLetters(1, "orders.dlq", 0, _RUNS, "redriven"),
    m.RetryDeadLetters(1, "orders", ["pay-42"], "billing", 100, [(0, 3, 9)]),
    m.Replay(1, 3, "orders", 0, "scheduled", 0, None, b"u7", False, PLACE, 2**20),
    m.LocateReplay(1, "orders", 0, "fired", 0, PLACE),
    m.FollowerReplay(1, 3, "orders", 0, "fired", 0, None, None, False, PLACE, 2**20, _COMMITTED),
    m.ReplayCredit(3, 2**20),
    m.ReplayEnd(3),
    m.Stats(1),
    m.ReadTimeline(1, "orders"),
    m.DescribeCluster(1, "orders"),
    m.AddNode(1, "n4", "n4:9001", "r1"),
    m.DrainNode(1, "n1", False),
    m.RemoveNode(1, "n1", True),
    m.TransferLeader(1, "orders", 0, "n2", False),
    m.Rebalance(1, False),
    m.SetReplication(1, "orders", 3),
    m.UpdateTopic(1, "orders", {"max_attempts": 3}, ["retention_ms"]),
    m.SplitTopic(1, "orders", 8, 60_000, dry_run=False),
    m.DescribeSplit(1, "orders"),
    m.CancelSplit(1, "orders"),
    m.DescribeUpgrade(1),
    m.FinalizeUpgrade(1),
    m.ResumeRestore(1),
    m.CreateUser(1, "u", ["read:t"], bytes(32), None, "", 0, 0),
    m.UpdateUser(1, "u", ["read:t"], None, 1, None),
    m.RevokeGrants(1, "u", ["read:t"]),
    m.RotateToken(1, "u", bytes(32), None, 0),
    m.DeleteUser(1, "u"),
    m.ListUsers(1, ""),
    m.PutRole(1, "r", ["read:t"]),
    m.DeleteRole(1, "r"),
    m.ListRoles(1, ""),
    m.CheckAccess(1, "u", "read:t"),
    m.ReadMetadata(1, None, 0),
    m.DescribeLog(1, _LOG),
    m.ReadLog(1, _LOG, _POINT, 2**20, 0),
)
_FROM_SERVER = (
    m.Welcome(2, "c" * 32, "node", 5, 2**24),
    m.UserReply(1, m.UserInfo("u", ["read:t"], [m.TokenInfo(bytes(32), 5, None)], "", 0, 0)),
    m.UsersPage(1, [m.UserInfo("u", [], [], "u.example", 1, 1)]),
    m.RolesPage(1, [m.RoleInfo("r", ["read:t"])]),
    m.AccessReply(1, m.Access("u", True, "role:r", True)),
    m.UpgradeReply(1, m.UpgradeStatus(0, 1, [m.NodeLevel("n1", 0, True)], ["n1 is older"], 0)),
    m.Ping(1),
    m.Pong(1, 5),
    m.Closing("bye"),
    m.Done(1),
    m.Failed(1, "overloaded", "no disk space", True, {"free": 5, "leader": "n2:9000"}),
    m.TopicReply(1, TOPIC, True),
    m.TopicReply(1, TOPIC, False, ["n1:9000", "n2:9000"], 7),
    m.LeadersChanged("orders"),
    m.Recalled(1, 30),
    m.Claimed(1, _RUNS),
    m.Reclaim(2, 0),
    m.RestoreResumed(1, 2),
    m.SplitReply(1, m.SplitStatus("orders", "copying", 2, 8, 10, 90, "")),
    m.TakenBack(2, 9),
    m.Sharing(2, True),
    m.KeepsHistory(2, True),
    m.Inquire(2, 0, 1, True),
    m.AskLeases(2, 0, 1, 1, 5),
    m.StoryReply(1, m.GetReply(0, "fired", 5, 6, _BATCH), 3, 7, False, [_OUTCOME]),
    m.GroupEventsPage(1, _I64S, _I64S, _I64S, _BATCH, [_OUTCOME], 9),
    m.RetriedNow(1, 5, None),
    m.Erased(1, 5, 2, 1, (1, 0, 5)),
    m.ErasureReply(1, m.ErasureStatus(False, 1, [m.WaitingReplica("orders", 0, "n1", True)])),
    m.WithdrawnWhere(1, 5, (False, 5, 6)),
    m.DeliverSuspects(2, 0, 5, 30_000, _I64S, _I64S, _I64S, _U16S, _BATCH, 5, b"\x01\x02"),
    m.TopicsReply(1, [TOPIC, TOPIC]),
    m.Committed(1, 5, False, [("orders", b"pay-42")]),
    m.Published(1, 5, bytes(24), b"\0\1\0"),
    m.GetReply(1, "pending", 5, 6, _BATCH),
    m.PendingPage(1, _I64S, _I64S, _BATCH, (5, 6)),
    m.KeyLocated(1, [0, 2]),
    m.Counted(1, 5),
    m.CountedByTask(1, 3, (5, 6)),
    m.Changed(1, "cancelled"),
    m.GotMany(1, 2, [(1, m.GetReply(0, "pending", 5, 6, _BATCH))]),
    m.CancelledMany(1, ["cancelled", "not_found"]),
    m.CancelledWhere(1, 5, None),
    m.Restored(1, m.RestoreCounts(5, 1), 7, m.ReplayPlace(9, 8, 7)),
    m.ScheduleReply(1, SCHEDULE, True),
    m.SchedulesPage(1, [SCHEDULE], False),
    m.Triggered(1, "nightly/trigger/00"),
    m.Preview(1, [5, 6, 7]),
    m.Deliver(2, 0, 5, 30_000, _I64S, _I64S, _I64S, _U16S, _BATCH),
    m.GroupsReply(1, [m.GroupSummary("billing", "ordered", 5, 1, 4)]),
    m.GroupReply(1, GROUP),
    m.WebhookReply(1, WEBHOOK),
    m.WebhookIssued(1, WEBHOOK, "whsec_AAAA"),
    m.WebhooksReply(1, [WEBHOOK], True),
    m.ControlsReply(1, m.GroupControls(True, 5, "incident", 2.5, 4)),
    m.GroupMoved(1, [m.GroupMove(0, 5, 0, 9)]),
    m.DeadLettersPage(1, _I64S, _I64S, _I64S, _BATCH, 9, 7),
    m.DeadLettersRetried(1, 2, 0, [(0, 5, 9)]),
    m.ReplayLocated(1, PLACE, _COMMITTED, ["n2:9000"]),
    m.ReplayOpened(1, PLACE),
    m.Replayed(3, _I64S, _I64S, _EMPTY, _EMPTY, _BATCH),
    m.ReplayEnd(3, "not_found", "no such topic", False, {}),
    m.StatsReply(1, STATS),
    m.TimelineReply(1, m.Timeline(5, [m.TimeAxis("hour", 0, 60_000, 2)], [], [])),
    m.ClusterReply(1, CLUSTER, [m.PartitionState(0, "n1", 7, [COPY])]),
    m.Moves(1, 3),
    m.MetadataPage(1, "c" * 32, 7, 24, _I64S),
    m.LogRange(1, _POINT, _POINT, ""),
    m.LogPage(1, 24, _I64S),
)


def _completed(samples, union):
    written = set(map(type, samples))
    return (*samples, *(simplest(kind) for kind in get_args(union) if kind not in written))


FROM_CLIENT = _completed(_FROM_CLIENT, m.ClientMessage)
FROM_SERVER = _completed(_FROM_SERVER, m.ServerMessage)
