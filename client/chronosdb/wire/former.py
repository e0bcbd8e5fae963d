"""Translates between the requests of this release and those of the previous one.

A client sends the former ones to a node of that release, and so does a node to its peers until the
upgrade is finalized. A node translates them as they arrive, so that no other code knows them.
"""

from typing import Any, Final, get_args

from chronosdb.wire import messages as m

type _Any = m.Call[Any]

#: The requests that `current_request` translates.
FORMER_REQUESTS: Final[frozenset[type[_Any]]] = frozenset(
    kind for kind in get_args(m.ClientMessage) if kind.__module__ == m.Change.__module__
)
_WITHDRAWALS: Final = {one.reach: one for one in (m.Withdraw, m.WithdrawRetries, m.WithdrawRunning)}
_BULK_WITHDRAWALS: Final = {
    one.reach: one for one in (m.WithdrawWhere, m.WithdrawRetriesWhere, m.WithdrawRunningWhere)
}


def current_request(old: Any) -> m.PartitionRequest[Any]:
    """Return the request that has replaced one of `FORMER_REQUESTS`."""
    if isinstance(old, m.Replace):
        return _current_reuse(old)
    where = old.request, old.topic, old.partition
    reach: Any = getattr(old, "reach", "pending")
    user = getattr(old, "user", "")
    if isinstance(old, m.Change | m.Withdraw):
        one = m.Selector(old.message_id, old.key, reach=reach)
        return m.ChangeEvent(*where, one, getattr(old, "due_ms", None), old.partitions, user)
    task = getattr(old, "task", None)
    many = m.Selector(None, old.key, None, task, old.start_ms, old.end_ms, reach)
    after = getattr(old, "after", None)
    if isinstance(old, m.ListPending | m.ListByTask):
        return m.ListEvents(*where, many, after, old.limit, old.page_bytes)
    if isinstance(old, m.CountPending | m.CountByTask):
        return m.CountEvents(*where, many, after)
    if isinstance(old, m.RestoreCancelled):
        page = *where, many, old.since_ms, old.until_ms, old.overdue, old.dry_run, after, old.token
        return m.RestoreEvents(*page, getattr(old, "cancel_id", None))
    if isinstance(old, m.CancelWhere):
        after = after and (False, *after)
    return m.CancelEvents(*where, many, after, old.limit, old.dry_run, old.cancel_id, user)


def former_response(old: m.Message, response: Any) -> Any:
    """Return the response that a former request expects, given that to its `current_request`."""
    if isinstance(old, m.CountByTask):
        return m.CountedByTask(response.request, response.count, response.next)
    if isinstance(old, m.CancelWhere):
        counted = response.request, response.count, response.next and response.next[1:]
        return m.CancelledWhere(*counted, response.now_ms, response.has_id)
    return response


def former_request(new: m.Message) -> _Any | None:
    """Return what the previous release has in place of a request, or None if it has nothing."""
    if isinstance(new, m.ReuseIds):
        return _former_reuse(new)
    if isinstance(new, m.ChangeEvent):
        return _former_change(new) if new.selector.offset is None else None
    return _former_bulk(new) if isinstance(new, m.SelectingRequest) else None


def current_response(response: object) -> object:
    """Return the response that a request expects, given that to its `former_request`."""
    if isinstance(response, m.CountedByTask):
        return m.Counted(response.request, response.count, response.next)
    if isinstance(response, m.CancelledWhere):
        counted = response.request, response.count, response.next and (False, *response.next)
        return m.CancelledEvents(*counted, response.now_ms, response.has_id)
    return response


def _current_reuse(old: m.Replace) -> m.ReuseIds:
    waited_ms = getattr(old, "waited_ms", None)
    is_unstarted = isinstance(old, m.ReplaceUnstarted | m.KeepUnstarted)
    return m.ReuseIds(
        *(old.request, old.topic, old.partition, old.batch, old.token, old.acks, old.partitions),
        "keep" if isinstance(old, m.KeepPending | m.KeepUnstarted) else "replace",
        "started" if is_unstarted and waited_ms is None else "due",
        waited_ms,
        getattr(old, "max_wait_ms", 0),
        getattr(old, "is_job", False),
        m.Conditions(old.headers, old.absent) if isinstance(old, m.GuardedReplace) else None,
    )


def _former_reuse(new: m.ReuseIds) -> _Any:
    where = new.request, new.topic, new.partition
    if new.if_pending == "compare":
        return m.Publish(*where, new.batch, new.acks, new.partitions)
    fields = *where, new.batch, new.token, new.acks, new.partitions
    waited_ms = None if new.until == "started" else new.waited_ms
    if new.guard is not None:
        return m.GuardedReplace(*fields, new.guard.headers, new.guard.absent)
    if new.if_pending == "keep":
        if new.reaches_fired:
            return m.KeepUnstarted(*fields, waited_ms, new.is_job)
        return m.KeepPending(*fields)
    if new.reaches_fired:
        return m.ReplaceUnstarted(*fields, waited_ms, new.max_wait_ms)
    return m.Debounce(*fields, new.max_wait_ms) if new.max_wait_ms else m.Replace(*fields)


def _former_bulk(new: m.SelectingRequest[Any]) -> _Any:
    task = new.selector.task
    where = new.request, new.topic, new.partition
    criteria = new.selector.start_ms, new.selector.end_ms, new.selector.key
    fields = *where, *criteria
    if isinstance(new, m.ListEvents):
        page = *fields, new.after, new.limit, new.page_bytes
        return m.ListByTask(*page, task) if task else m.ListPending(*page)
    if isinstance(new, m.CountEvents):
        return m.CountByTask(*fields, new.after, task) if task else m.CountPending(*fields)
    if isinstance(new, m.CancelEvents):
        return _former_cancel(new, fields)
    assert isinstance(new, m.RestoreEvents)
    period = new.since_ms, new.until_ms
    whole = *where, *period, *criteria, new.overdue, new.dry_run, new.after, new.token
    if new.cancel_id is None:
        return m.RestoreCancelled(*whole)
    return m.UndoCancel(*whole, new.cancel_id)


def _former_change(new: m.ChangeEvent) -> _Any:
    one = new.selector
    assert one.message_id is not None
    named = new.request, new.topic, new.partition, one.message_id
    if one.reach == "pending":
        return m.Change(*named, new.due_ms, new.partitions, one.key)
    return _WITHDRAWALS[one.reach](*named, new.partitions, one.key, *_user(new))


def _former_cancel(new: m.CancelEvents, fields: tuple[Any, ...]) -> _Any:
    many = new.selector
    after = new.after and new.after[1:] if many.reach == "pending" and not many.task else new.after
    page: tuple[Any, ...] = *fields, after, new.limit, new.dry_run, new.cancel_id
    if many.task:
        page += many.task, many.reach, new.user
        return m.CancelByTask(*page)
    return _BULK_WITHDRAWALS.get(many.reach, m.CancelWhere)(*page, *_user(new))


def _user(new: m.ChangeEvent | m.CancelEvents) -> tuple[Any, ...]:
    """Return the last field, which only the requests that stop running attempts have."""
    return (new.user,) if new.selector.reach == "running" else ()
