"""Brings the nodes in line with an application's tasks.

The code owns the retry settings of a task's topic, its group's `handler_rate` and its schedule. An
operator's settings belong to the group, where they take precedence. Nothing is deleted here, except
the schedule of a former name.
"""

import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from typing import Final

from chronosdb.client import (
    AuthError,
    ChronosError,
    Client,
    Conflict,
    InvalidArgument,
    NotFound,
    Schedule,
    TopicInfo,
)
from chronosdb.client.administration.schedules import catch_up_of
from chronosdb.client.runtime.concurrency import each
from chronosdb.client.runtime.log import worker_log as log
from chronosdb.common.cron_spellings import standard_cron
from chronosdb.tasks.options import CATCH_UP, Declaration
from chronosdb.wire.letters import SUFFIX
from chronosdb.wire.tasks import JOB_GROUP
from chronosdb.wire.zones import zone_name

#: How long a new topic keeps the jobs that have ended, with their results.
_RETENTION: Final = "7d"
#: The settings that a dead-letter topic takes from its topic, so that handled letters go too.
_KEEPING: Final = ("retention_ms", "dedup_window_ms")
#: A schedule does not move to a new name this shortly before a run, which both might send.
_MOVE_MS: Final = 800


async def create_topic(db: Client, task: Declaration) -> TopicInfo:
    """Create a task's topic, and its group if the user may, so that retention keeps its jobs."""
    settings = {**task.policy, "retention_ms": _RETENTION}
    with _needs_administer(f"create {task.topic}", ["topic", "create", task.topic], settings):
        create = partial(db.create_topic, task.topic, exist_ok=True)
        try:
            topic = await create(**settings)  # type: ignore[arg-type]
        except InvalidArgument:
            # The nodes' dedup window may be longer, and their retention with it.
            topic = await create(**task.policy)  # type: ignore[arg-type]
    with suppress(AuthError, Conflict):  # A worker creates it, or says what is wrong.
        await db.create_group(task.topic, JOB_GROUP, mode=task.options.get("mode"))
    return topic


async def declare(
    db: Client, app: str, tasks: Mapping[str, Declaration], served: Collection[str]
) -> Collection[str]:
    """Create the missing topics, and apply the policies of the tasks whose topics are `served`.

    Return the names of the topics that existed before.
    """
    topics = {one.name: one for one in await db.topics()}

    async def declare_task(task: Declaration) -> None:
        try:
            topic = topics.get(task.topic) or await create_topic(db, task)
        except AuthError:
            if task.topic in served:
                raise
            return  # A user may be meant to send only some of the tasks.
        if task.topic in served:
            await _apply_policy(db, task, topic)
        if task.topic in served and task.options.get("cron"):
            with _warning():
                await apply_schedule(db, task)
        if (letters := task.topic + SUFFIX) in served and letters not in topics:
            kept: dict[str, int] = {
                name: topic.settings[name] for name in _KEEPING if name in topic.settings
            }
            with _needs_administer(f"create {letters}", ["topic", "create", letters], kept):
                await db.create_topic(letters, topic.partitions, exist_ok=True, **kept)  # type: ignore[arg-type]

    await each(declare_task, list(tasks.values()))
    with_cron = [task for task in tasks.values() if task.options.get("cron")]
    timed = {one.topic for task in with_cron for one in (task, *task.former)}
    untimed = [name for name in topics if name.startswith(f"{app}.") and name not in timed]
    await each(partial(_warn_of_schedule, db, app), untimed if served else [])
    return topics.keys()


async def warn_of_strays(db: Client, app: str, unknown: Iterable[str]) -> None:
    """Name the application's topics that have jobs to run, although this code has no task for them."""

    async def check(topic: str) -> None:
        with suppress(ChronosError):  # The status reports them too, once they are due.
            group = next((one for one in await db.groups(topic) if one.name == JOB_GROUP), None)
            if group and (jobs := group.lag + await db.count_pending(topic)):
                log.warning(
                    "%s has %d unfinished jobs, but this code has no task of that name; unless"
                    " another process runs them, give their task former_names=[%r]",
                    topic,
                    jobs,
                    topic.removeprefix(f"{app}."),
                )

    own = [name for name in unknown if name.startswith(f"{app}.") and not name.endswith(SUFFIX)]
    await each(check, sorted(own))


async def _schedule(db: Client, name: str) -> Schedule | None:
    with suppress(NotFound, AuthError):
        return await db.schedules.get(name)
    return None


async def _warn_of_schedule(db: Client, app: str, name: str) -> None:
    stored = await _schedule(db, name)
    if stored is not None and stored.meta.get("task") == name.removeprefix(f"{app}."):
        log.warning(
            "no task in this code has the schedule %s; if it outlasts the deploy, and no other"
            " version needs it, run: chronos schedule delete %s",
            name,
            name,
        )


async def _apply_policy(db: Client, task: Declaration, topic: TopicInfo) -> None:
    name = task.topic
    if any(topic.settings.get(setting) != value for setting, value in task.policy.items()):
        command = ["topic", "update", name]
        with _warning(), _needs_administer(f"change the retries of {name}", command, task.policy):
            await db.update_topic(name, **task.policy)  # type: ignore[arg-type]
            before = {setting: topic.settings.get(setting) for setting in task.policy}
            log.info("%s now has the retry settings %s, instead of %s", name, task.policy, before)
    try:
        controls = await db.create_group(name, JOB_GROUP, mode=task.options.get("mode"))
    except Conflict as error:
        raise Conflict(f"{error.message}; to change a task's mode, give it a new name=") from None
    if controls.handler_rate is not None and task.options.get("rate") is None:
        command = ["group", "update", name, JOB_GROUP, "--reset", "handler_rate"]
        with _warning(), _needs_administer(f"lift the rate of {name}", command, {}):
            await db.update_group(name, JOB_GROUP, reset=["handler_rate"])


async def apply_schedule(
    db: Client, task: Declaration, declared: Collection[str] | None = None
) -> None:
    """Store the schedule of a task with `cron`, and let it replace that of a former name.

    The two must not both send a run. So the former one serves while running workers would restore
    it. `declared` has their schedules, if those are known.
    """
    stored = await _schedule(db, task.topic)
    formers = [one for former in task.former if (one := await _schedule(db, former.topic))]
    ended = [one for one in formers if declared is not None and one.name not in declared]
    if stored is None and formers:
        soon_ms = db._seams.now_ms() + _MOVE_MS  # noqa: SLF001 - not public
        if ended != formers or any((one.next_ts or inf) < soon_ms for one in formers):
            return
    is_paused = stored is None and any(one.paused for one in formers)
    await _put_schedule(db, task, stored, is_paused=is_paused)
    if is_paused:
        await db.schedules.pause(task.topic)  # Only this pause outlasts an edit.
    for one in ended:
        with suppress(NotFound):
            await db.schedules.delete(one.name, warn=False)
            log.info("schedule %s is now %s", one.name, task.topic)


async def _put_schedule(
    db: Client, task: Declaration, stored: Schedule | None, *, is_paused: bool
) -> None:
    """Store a task's schedule, unless the stored one has what the task names."""
    name = task.topic
    cron = str(task.options["cron"])
    zone = zone_name(task.options.get("tz", "UTC"))
    catch_up = task.options.get("catch_up", CATCH_UP)
    policy = catch_up_of(catch_up)
    if (
        stored
        and stored.cron in {cron, standard_cron(cron)}
        and stored.tz == zone
        and ("catch_up" not in task.options or catch_up_of(stored.catch_up) == policy)
    ):
        return
    command = ["schedule", "put", name, name, "{}", "--cron", cron, "--tz", zone]
    command += ["--meta", f"task={task.meta['task']}"]
    command += ["--catch-up", policy if isinstance(policy, str) else f"{policy}ms"]
    with _needs_administer(f"read or change the schedule of {name}", command, {}):
        await db.schedules.put(
            name,
            name,
            json={},
            cron=cron,
            tz=zone,
            catch_up=catch_up,
            meta=task.meta,
            paused=is_paused or None,
        )


@contextmanager
def _needs_administer(
    aim: str, command: list[str], settings: Mapping[str, object]
) -> Iterator[None]:
    """Add the remedies to an AuthError."""
    try:
        yield
    except AuthError as error:
        if "needs" not in error.details:
            raise
        words = [word for name, value in settings.items() for word in ("--set", f"{name}={value}")]
        raise AuthError(
            f"cannot {aim}: give this user the grant {error.details['needs']}, or have an"
            f" administrator run: chronos {shlex.join([*command, *words])}",
            details=error.details,
        ) from None


@contextmanager
def _warning() -> Iterator[None]:
    """Log an AuthError, so that an edit of a policy does not keep the application from starting."""
    try:
        yield
    except AuthError as error:
        log.warning("%s", error.message)
