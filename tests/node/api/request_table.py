"""Every client request, with the grants that it needs."""

from array import array

from chronosdb.wire import encode_batch
from chronosdb.wire import messages as m
from tests.support.in_process import START_MS
from tests.support.raw_client import event

SUBSCRIPTION = 77
BATCH = memoryview(encode_batch([event("a")]))
RUNS = memoryview(array("q", [0, 1]).tobytes())
EFFECTS = [m.TopicEffects(f"v{verb}", bytes([verb]), BATCH) for verb in range(4)]
EFFECT_NEEDS = (
    "publish topic v0, publish topic v1, change topic v1, change topic v2, change topic v3"
)
FAILED = m.Reported(0, 1, "failed", 0, None)
LOG = m.LogName("idle", 2, 0)
DAILY = m.Timetable(None, 86_400_000, "UTC", "skip", "first", START_MS + 86_400_000, None, 0)
SPEC = m.ScheduleSpec("idle", b"", None, b"", DAILY, "all")
#: Each request that has a response, and the permissions that it needs.
REQUESTS = [
    (m.Publish(0, "idle", 0, BATCH), "publish topic idle"),
    (m.Debounce(0, "idle", 0, BATCH, b"d" * 16), "publish topic idle, change topic idle"),
    (m.ReplaceUnstarted(0, "idle", 0, BATCH, b"r" * 16), "publish topic idle, change topic idle"),
    (m.KeepUnstarted(0, "idle", 0, BATCH, b"u" * 16), "publish topic idle"),
    (
        m.GuardedReplace(0, "idle", 0, BATCH, b"g" * 16, absent=[("t", b"a")]),
        "publish topic idle, change topic idle, read topic idle, read topic t",
    ),
    (m.PublishInOrder(0, "idle", 0, BATCH), "publish topic idle"),
    (m.ReuseIds(0, "idle", 0, BATCH, b"i" * 16), "publish topic idle, change topic idle"),
    (
        m.ReuseIds(0, "idle", 0, BATCH, b"j" * 16, if_pending="compare", is_job=True),
        "publish topic idle",
    ),
    (m.LocateJob(0, "idle", 0, bytes(16)), "read topic idle"),
    (m.KeepPending(0, "idle", 0, BATCH, b"k" * 16), "publish topic idle"),
    (m.Replace(0, "idle", 0, BATCH, bytes(16)), "publish topic idle, change topic idle"),
    (
        m.Commit(0, "t", "g", 0, SUBSCRIPTION, 0, RUNS, bytes(16), EFFECTS),
        f"consume group t g, {EFFECT_NEEDS}",
    ),
    (m.Transact(0, b"id", EFFECTS), f"publish session, {EFFECT_NEEDS}"),
    (m.Get(0, "idle", 0, b"a"), "read topic idle"),
    (m.GetResults(0, "idle", 0, "g", [(b"a", 0)]), "read topic idle"),
    (m.GetMany(0, "idle", 0, [b"a"]), "read topic idle"),
    (m.CancelMany(0, "idle", 0, [(b"a", None)]), "change topic idle"),
    (m.Change(0, "idle", 0, b"a", None), "change topic idle"),
    (m.ChangeEvent(0, "idle", 0, m.Selector(b"a", offset=0)), "change topic idle"),
    (m.ListEvents(0, "idle", 0, m.Selector(), None, 1), "read topic idle"),
    (m.CountEvents(0, "idle", 0, m.Selector()), "read topic idle"),
    (m.CancelEvents(0, "idle", 0, m.Selector(), None, 1, False), "change topic idle"),
    (m.ListPending(0, "idle", 0, 0, 1, None, None, 1), "read topic idle"),
    (m.CountPending(0, "idle", 0, 0, 1, None), "read topic idle"),
    (m.ListByTask(0, "idle", 0, 0, 1, None, None, 1, 0, "a"), "read topic idle"),
    (m.CountByTask(0, "idle", 0, 0, 1, None, None, "a"), "read topic idle"),
    (
        m.CancelByTask(0, "idle", 0, 0, 1, None, None, 1, False, None, "a", "pending"),
        "change topic idle",
    ),
    (m.CancelWhere(0, "idle", 0, 0, 1, None, None, 1, False), "change topic idle"),
    (
        m.RestoreCancelled(0, "idle", 0, 0, 1, 0, 1, None, False, False, None, bytes(16)),
        "change topic idle",
    ),
    (
        m.UndoCancel(0, "idle", 0, 0, 1, 0, 1, None, False, False, None, bytes(16), "a" * 32),
        "change topic idle",
    ),
    (
        m.RestoreEvents(0, "idle", 0, m.Selector(), 0, 1, False, False, None, bytes(16)),
        "change topic idle",
    ),
    (m.GetStory(0, "idle", 0, b"a"), "read topic idle"),
    (m.ListGroupEvents(0, "t", 0, "g", None, 0, 1), "read topic t"),
    (m.ListJobs(0, "t", 0, "g", ["failed"], 0, 1), "read topic t"),
    (m.AwaitEnd(0, "idle", 0, b"none"), "read topic idle"),
    (m.RetryNow(0, "t", 0, "g", None, 0), "change topic t"),
    (m.Erase(0, "idle", b"k", None, True), "administer topic idle"),
    (m.DescribeErasure(0, "idle"), "describe topic idle"),
    (m.Withdraw(0, "idle", 0, b"a"), "change topic idle"),
    (m.WithdrawRetries(0, "idle", 0, b"a"), "change topic idle"),
    (m.WithdrawRunning(0, "idle", 0, b"a"), "change topic idle"),
    (m.WithdrawRunningWhere(0, "idle", 0, 0, 1, None, None, 1, False), "change topic idle"),
    (m.WithdrawRetriesWhere(0, "idle", 0, 0, 1, None, None, 1, False), "change topic idle"),
    (m.WithdrawWhere(0, "idle", 0, 0, 1, None, None, 1, False), "change topic idle"),
    (m.Subscribe(0, 1, "idle", "g", "shared", "earliest", 1), "consume group idle g"),
    (m.Ack(0, SUBSCRIPTION, 0, RUNS), "consume group t g"),
    (m.Nack(0, SUBSCRIPTION, 0, 0, 1, 0, ""), "consume group t g"),
    (m.Extend(0, SUBSCRIPTION, 0, RUNS, 1, 1), "consume group t g"),
    (m.Release(0, SUBSCRIPTION, 0, RUNS, 1, "unstarted"), "consume group t g"),
    (m.Claim(0, SUBSCRIPTION, 0, RUNS, 1), "consume group t g"),
    (m.Report(0, "t", 0, "g", 0, m.Reporter("c", "m", "h", 1), [FAILED]), "consume group t g"),
    (m.ReportJobs(0, "t", 0, "g", 0, m.Reporter("c", "m", "h", 1), [FAILED]), "consume group t g"),
    (m.Recall(0, SUBSCRIPTION, 1), "consume session"),
    (m.Window(0, SUBSCRIPTION, None, False), "consume session"),
    (m.Unsubscribe(0, SUBSCRIPTION), "consume session"),
    (m.Replay(0, 1, "idle", 0, "offset", None, None, None, False, None, 99), "read topic idle"),
    (m.LocateReplay(0, "idle", 0, "offset", None, None), "read topic idle"),
    (
        m.FollowerReplay(
            0, 2, "idle", 0, "offset", None, None, None, False, None, 99, m.CommittedRange(0, 0, 1)
        ),
        "read topic idle",
    ),
    (m.ListTopics(0), "describe session"),
    (m.LocateKey(0, "idle", b"key", 1), "describe topic idle"),
    (m.DescribeTopic(0, "idle"), "describe topic idle"),
    (m.CreateTopic(0, "new", 1, {}), "administer topic new"),
    (m.UpdateTopic(0, "idle", {"max_pending": 1}, []), "administer topic idle"),
    (m.SplitTopic(0, "idle", 2, 1000, dry_run=True), "administer topic idle"),
    (m.DescribeSplit(0, "idle"), "describe topic idle"),
    (m.CancelSplit(0, "idle"), "administer topic idle"),
    (m.DeleteTopic(0, "idle"), "administer topic idle"),
    (m.SetReplication(0, "idle", 2), "administer topic idle"),
    (m.ListGroups(0, "idle"), "describe topic idle"),
    (m.DescribeGroup(0, "idle", "g"), "describe group idle g"),
    (m.ResetGroup(0, "t", "g", "latest", False, True), "administer group t g"),
    (
        m.CreateGroup(0, "idle", "new", None, "earliest"),
        "describe group idle new, administer|consume group idle new",
    ),
    (m.PauseGroup(0, "idle", "g", ""), "administer group idle g"),
    (m.ResumeGroup(0, "idle", "g"), "administer group idle g"),
    (m.EvictMember(0, "idle", "g", "x"), "administer group idle g"),
    (m.UpdateGroup(0, "idle", "g", {"rate": 1}, []), "administer group idle g"),
    (
        m.CreateWebhook(0, "idle", "g", m.WebhookSettings("http://a"), None, "latest", bytes(16)),
        "administer group idle g, consume group idle g",
    ),
    (
        m.UpdateWebhook(0, "idle", "g", m.WebhookSettings()),
        "administer group idle g, consume group idle g",
    ),
    (
        m.RotateWebhook(0, "idle", "g", 0, bytes(16)),
        "administer group idle g, consume group idle g",
    ),
    (m.DeleteWebhook(0, "idle", "g", False), "administer group idle g"),
    (m.GetWebhook(0, "idle", "g"), "describe group idle g"),
    (m.ListWebhooks(0, "idle"), "describe session"),
    (m.DeleteGroup(0, "idle", "g"), "administer group idle g"),
    (m.ListDeadLetters(0, "t.dlq", 0, 0, 1), "read topic t.dlq"),
    (m.SettleDeadLetters(0, "t.dlq", 0, RUNS, "purged"), "change topic t.dlq"),
    (m.ResolveDeadLetters(0, "t.dlq", 0, RUNS, "purged"), "change topic t.dlq"),
    (m.ResolveDeadLetters(0, "t.dlq", 0, RUNS, "redriven"), "change topic t.dlq, publish topic t"),
    (m.RetryDeadLetters(0, "t", None, None, 1, None), "change topic t.dlq, publish topic t"),
    (
        m.PutSchedule(0, "s", SPEC, False),
        "administer schedule idle, administer topic idle, publish topic idle",
    ),
    (m.GetSchedule(0, "s"), "read schedule idle"),
    (m.ListSchedules(0, ""), "read session"),
    (m.PauseSchedule(0, "s", True), "administer schedule idle"),
    (m.PauseSchedule(0, "s", False), "administer schedule idle, publish schedule idle"),
    (m.TriggerSchedule(0, "s", bytes(16)), "administer schedule idle, publish schedule idle"),
    (m.DeleteSchedule(0, "s"), "administer schedule idle"),
    (m.PreviewSchedule(0, "s", None, 1), "describe schedule idle"),
    (m.PreviewSchedule(0, DAILY, None, 1), "describe session"),
    (m.ReadTimeline(0, "t"), "describe cluster, describe topic t"),
    (m.Stats(0), "describe cluster"),
    (m.DescribeCluster(0, "idle"), "describe cluster, describe topic idle"),
    (m.AddNode(0, "n2", "n2:1", ""), "operate cluster"),
    (m.DrainNode(0, "n2", False), "operate cluster"),
    (m.RemoveNode(0, "n2", False), "operate cluster"),
    (m.TransferLeader(0, "idle", 0, "n2", False), "operate cluster"),
    (m.Rebalance(0, False), "operate cluster"),
    (m.DescribeUpgrade(0), "describe cluster"),
    (m.FinalizeUpgrade(0), "operate cluster"),
    (m.ResumeRestore(0), "operate cluster"),
    (m.CreateUser(0, "u", ["read:t"], bytes(32), None, "", 0, 0), "administer accounts"),
    (m.UpdateUser(0, "u", ["read:t"], None, 1, None), "administer accounts"),
    (m.RevokeGrants(0, "u", ["read:t"]), "administer accounts"),
    (m.RotateToken(0, "u", bytes(32), None, 0), "administer accounts"),
    (m.DeleteUser(0, "u"), "administer accounts"),
    (m.ListUsers(0, ""), "describe accounts"),
    (m.PutRole(0, "r", ["read:t"]), "administer accounts"),
    (m.DeleteRole(0, "r"), "administer accounts"),
    (m.ListRoles(0, ""), "describe accounts"),
    (m.CheckAccess(0, "u", "read:t"), "describe accounts"),
    (m.CheckAccess(0, None, "read:t"), "describe session"),
    (m.ReadMetadata(0, None, 0), "operate cluster, read topic *"),
    (m.DescribeLog(0, LOG), "operate cluster"),
    (m.ReadLog(0, LOG, m.LogPoint(0, 0, 0, 0, 0), 1, 0), "operate cluster, read topic *"),
]
