"""What the installed version offers. No internal module is named here, so all of them may move."""

import asyncio
import dataclasses
import inspect
import json
import os
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum
from functools import cache, partial
from importlib import import_module
from importlib.metadata import distribution
from importlib.util import find_spec
from pathlib import Path
from typing import Any, get_args, is_typeddict

import click
import msgspec
from prometheus_client.parser import text_string_to_metric_families

from chronosdb.client import AuthError, Conflict, connect, sync
from tests.released import http_api, kafka_wire
from tests.released.breaks import unlisted
from tests.released.compare import HAS, ORDER, REQUIRED, Facts, broken, confirmed, keys
from tests.released.nodes import (
    OWN_SECRET,
    PATIENCE,
    RECEIVER,
    SCRIPTS,
    SPARE,
    Site,
    absent,
    chronos_main,
    new_site,
    running,
    wait_for,
)

PACKAGES = ("client", "client.sync", "testing", "contrib.outbox", "tasks")
#: Those that the manual names. The section of the same name needs the extra.
EXTRAS = ("celery", "django", "kafka", "otel", "outbox", "reload", "sentry", "testing")
#: Programs are handed these and never make one: their constructors are free to change.
HANDED_OUT = re.compile(
    r"client\.(Client|BufferedPublisher|Sent|Subscription|Delivery.*|Replay.*|sync\.Sync.*"
    r"|AuthAdmin|Transaction|Tail|Webhooks)|tasks\.(Job|Sender|Status|Task)"
)
#: Without an underscore, but only the library can call them.
PLUMBING = re.compile(
    r"client\.Subscription\.connected|client\.CancelPeriod\.include"
    r"|client\.Sent\.settle|client\.BufferedPublisher\.finish"
    r"|tasks\.(Sender|Task)\.(declaration|signature|function|hook)"
)
PROTOCOLS = re.compile(r"__(a?enter|a?exit|a?iter|a?next|await|len|getitem)__")
#: Labels of metrics whose values are words that alerts name.
WORDS = ("reason", "kind", "outcome", "budget")
#: Its reasons describe how the node writes, which may change.
WITHOUT_WORDS = "chronosdb_wal_direct_writes"
ROUTES = ("/health", "/ready", "/metrics", "/in-sync", "/")
#: Run in this order with `--json`.
COMMANDS = {
    "single": """
        topic create t; topic list; topic show t; publish t x --id a --key k --meta h=v;
        publish t x --id b --key k --meta h=v --after 1d --expires-after 1d; get t b; get t none;
        publish t --file {folder}/lines; publish t y --id a; consume t --group g --count 1;
        pending list t; pending count t; pending move t b --after 1h; pending cancel t b;
        pending cancel t --all --dry-run; replay t; replay t --by fired; group list t;
        group show calls g; group reset t g --to earliest; group delete t g --yes; dlq list calls;
        dlq show calls 0; dlq redrive calls 0; dlq purge calls 1 --yes;
        schedule put s t x --every 1d --key k --meta h=v; schedule preview s; schedule pause s;
        schedule show s; schedule resume s; schedule list; schedule delete s; cluster status;
        top --once --interval 0.2; bench --events 10 --batch 10 --rounds 1;
        topic update t --set max_attempts=3; publish t z --id a --key k --replace;
        publish t --file {folder}/lines --dry-run; publish t --file {folder}/table --import-id i;
        dlq retry faxes --all; topic delete t --yes; cluster init n1={spare} --out {folder}/new;
        cluster upgrade status; cluster upgrade finalize --yes; backup create {folder}/backup;
        backup list {folder}/backup; backup verify {folder}/backup;
        backup restore {folder}/backup --data-dir {folder}/restored;
        topic create u --set cleanup=compact --set dedup_window_ms=10m; group create u g --mode fair;
        group update u g --rate 2 --concurrency 3 --set max_attempts=3; group pause u g --reason r;
        group list u; group show u g; group resume u g; group update u g --reset rate;
        publish u x --id a --key k; pending cancel u a --queued; get u a;
        pending cancel u --all --queued --yes; erase u --key k --dry-run; erase u --key k --yes;
        erase u --status; get letters a; group events letters g; group retry letters g a;
        group retry letters g none; dlq list letters; dlq show letters b;
        schedule put s u x --every 1d --expires-after 1h --overlap skip; schedule trigger s;
        schedule trigger none; webhook create v w --url {receiver} --rate 5; webhook list;
        webhook show v w; webhook update v w --timeout 1m; webhook rotate v w --overlap 1h;
        webhook pause v w; webhook resume v w; webhook delete v w --yes; webhook show v none;
        outbox init --dsn {dsn}; outbox status --dsn {dsn}; outbox retry --dsn {dsn};
        topic create p --set protected=true; topic delete p --yes; publish p x --key k --after 1d;
        pending cancel p --key k --yes; replay p --by cancelled;
        pending restore p --since 2026-01-01T00:00Z --key k --overdue skip;
        pending cancel letters a --retries; pending cancel p --all --retries --yes;
        webhook create p w --url {receiver} --header X-Shop:7 --secret-file {folder}/secret;
        webhook update p w --no-headers; webhook rotate p w --secret-file {folder}/secret;
        topic create q; group create q g --mode fair; group update q g --key-rate 5 --key-concurrency 1;
        publish q x --id a --after 1d --replace --max-wait 1h; publish q y --id a --if-pending keep;
        publish q --file {folder}/lines --if-pending keep; pending cancel q --all --yes;
        pending restore q --cancel-id 0123456789abcdef0123456789abcdef; pending restore q;
        webhook create q w --url {receiver} --mode fair --key-rate 5 --key-concurrency 1;
        webhook update q w --key-rate 0; backup restore {folder}/backup --data-dir {folder}/paused --paused;
        publish q x --id b --replace --until started; group update q g --set reconnect_grace_ms=5s;
        group evict q g none; topic create r; topic split r --partitions 2 --dry-run;
        topic split r --partitions 3; topic split r --partitions 2 --max-pause 4m; topic split r --status;
        topic split r --partitions 4 --no-wait; topic split r --cancel; backup resume;
        cluster init n1={spare} --workers auto --racks a --out {folder}/machines;
        group events films g --state running; pending cancel films a --running; get films a;
        pending cancel films --all --running --yes; topic create r --exist-ok; topic list --sizes;
        group update q g --set history=true; publish q x --after 1d --meta task=sum;
        pending list q --task sum; pending count q --task sum; pending cancel q --task sum --yes;
        dlq list letters --task sum --reason busy --since 2026-01-01T00:00Z;
        get exports a --wait 4m --group g; get exports b --wait 4m; get q none --wait 4m;
        group events exports g --status failed --status lost""",
    "secure": """
        auth role put r read:calls; auth role list; auth user create u --grant publish:* --role r;
        auth user create c --certificate c.example; auth user update u --publish-rate 5;
        auth user rotate u --grace 1h --expires-after 1d; auth grant u change:calls;
        auth can u change calls; auth revoke u change:calls; auth can u change other;
        auth user list; auth whoami; auth user delete u --yes; auth role delete r;
        cluster cert c --client --dir {folder}/made; cluster cert n9 --host localhost --dir {folder}/made;
        cluster init --secure --out {folder}/new""",
    "workers": "cluster status; cluster status --nodes",
    "cluster": """
        cluster status --topic calls; cluster set-replication calls 3 --no-wait;
        cluster transfer n1 --topic calls; cluster rebalance --no-wait; cluster add n4={spare};
        cluster drain n3 --undo --no-wait; cluster remove n4 --force --yes --no-wait;
        cluster add n5={spare} --workers 2;
        cluster replace --node-id n5 --data-dir {folder}/n5 --peer-listen {spare} --initial-cluster n5={spare} --yes""",
}
#: The same, after the nodes have stopped. docs/cli.md names a log's directory.
OFFLINE = {
    "single": """
        log verify {folder}/n1; log dump {folder}/n1/partitions/1-0 --payload;
        log replay {folder}/n1""",
    "cluster": "cluster recover --data-dir {folder}/n1 --dry-run",
}


def check(release: Path) -> Iterator[str]:
    then = json.loads((release / "surface.json").read_text())
    values = then.pop("settings")
    for extra in absent():
        then.pop(extra, None)
    ours = {name: then.pop(name) for name in declared() if name in then}
    yield from unlisted([*broken(ours, declared()), *_settings_refused(values)])
    for layout in COMMANDS:
        ours = {name: facts for name, facts in then.items() if _layout_of(name) == layout}
        yield from confirmed(layout, partial(_changed, ours, layout)) if ours else ()


def record() -> dict[str, Facts]:
    found = {**declared(), "settings": settings()}
    for layout in COMMANDS:
        first = observed(layout)
        second = observed.__wrapped__(layout)
        unsteady = [*broken(first, second), *broken(second, first)]
        assert not unsteady, unsteady
        found |= first
    return found


def _layout_of(section: str) -> str:
    last = section.rpartition(", ")[2]
    return last if last in COMMANDS else "single"


def _changed(then: Facts, layout: str) -> list[str]:
    found = unlisted(broken(then, observed(layout)))
    if found:
        observed.cache_clear()  # so that a second try looks again
    return found


@cache
def declared() -> dict[str, Facts]:
    """What can be seen without a node."""
    python = dict(_python())
    chronos_main()
    root = _loaded(lambda one: isinstance(one, click.Group) and one.name == "chronos")
    usage = _node("--help")
    node: Facts = {HAS: re.findall(r"^ {2}(?:-\w, )?(--[a-z-]+)", usage, re.MULTILINE)}
    for flag, choices in re.findall(r"^ {2}(--[a-z-]+) (\S+\|\S+)", usage, re.MULTILINE):
        node[flag] = {HAS: [one for one in choices.split("|") if one != "INTEGER"]}
    commands = dict(_commands("chronos", root)) | {"chronos-node": node}
    found = {"python": python, "commands": commands, "wire": dict(_wire())}
    offered = distribution("chronosdb").metadata.get_all("Provides-Extra")
    found["extras"] = {HAS: [extra for extra in EXTRAS if extra in offered]}
    if "otel" not in absent():
        found["otel"] = dict(_exported("contrib.otel"))
    if "sentry" not in absent():
        found["sentry"] = dict(_exported("contrib.sentry"))
    if "django" not in absent():
        found["django"] = _django() | dict(_exported("contrib.django.testing"))
    if "celery" not in absent():
        function = import_module("chronosdb.contrib.celery").through_outbox
        found["celery"] = {"contrib.celery.through_outbox": _signature(function)}
        function = import_module("chronosdb.contrib.celery.flower").add_chronosdb
        found["celery"] |= {"contrib.celery.flower.add_chronosdb": _signature(function)}
    return found


def _django() -> Facts:
    """The flags that are the worker's own."""
    code = """
import django, django.conf, django.core.management as commands
django.conf.settings.configure(INSTALLED_APPS=["chronosdb.contrib.django"])
django.setup()
from chronosdb.contrib.django import ChronosBackend, current_event
for one in commands.load_command_class("chronosdb.contrib.django", "chronos_worker"), commands.BaseCommand():
    print(*one.create_parser("", "")._option_string_actions)
"""
    printed = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=PATIENCE)
    own, common = (line.split() for line in printed.splitlines())
    return {"manage.py chronos_worker": {HAS: [flag for flag in own if flag not in common]}}


@cache
def observed(layout: str) -> dict[str, Facts]:
    """What running nodes show."""
    found: dict[str, Facts] = {}
    with new_site(layout, kafka=layout == "single", webhooks=layout == "single") as site:
        with (
            running(site, clean_stop=layout in OFFLINE),
            sync.connect(site.address(), **site.login()) as db,
        ):
            asyncio.run(asyncio.wait_for(_traffic(site), PATIENCE))
            wait_for("dead letters", lambda: len(list(db.dlq.list("calls"))) == 2)
            wait_for("a dead letter", lambda: list(db.dlq.list("faxes")))
            if layout == "single":
                _more_traffic(site, db)
                found["python, handed out"] = asyncio.run(_handed_out(site, db))
            wait_for("/in-sync", lambda: _in_sync(site))
            found[f"http, {layout}"] = dict(_http(site))
            (site.folder / "lines").write_text('{"payload": "x", "id": "c", "after": "1d"}\n')
            (site.folder / "table").write_text("payload,after\nx,1d\n")
            (site.folder / "shop.sqlite3").touch()
            (site.folder / "secret").write_text(OWN_SECRET)
            with db.consume("calls", group="g"):  # so that a group has a member to show
                found[f"json, {layout}"] = _printed(site, COMMANDS[layout])
            if layout == "single":
                found["openapi"] = http_api.declared(site)
                found["http api"] = http_api.answered(site)
            if site.kafka:
                offered = kafka_wire.versions(site).items()
                found["kafka"] = {f"versions of API {k}": {HAS: list(v)} for k, v in offered}
        found[f"json, {layout}"] |= _printed(site, OFFLINE.get(layout, ""))
    return found


def _in_sync(site: Site) -> bool:
    return all(site.page("/in-sync", n)[0] != 503 for n in range(len(site.flags())))


def settings(*flags: str, **variables: str) -> Facts:
    return tomllib.loads(_node("--print-config", *flags, **variables))


def _node(*flags: str, text: str = "", **variables: str) -> str:
    command = [str(SCRIPTS / "chronos-node"), *flags]
    env = os.environ | variables
    done = subprocess.run(
        command, input=text, env=env, capture_output=True, text=True, timeout=PATIENCE, check=False
    )
    if done.returncode:
        raise ValueError(done.stderr)
    return done.stdout


def _settings_refused(values: Facts) -> Iterator[str]:
    """Defaults may change; the released ones must still be taken, from a file and from variables."""
    known = settings()
    yield from (f"settings: {key} is gone" for key in values if key not in known)
    values = {key: value for key, value in values.items() if key in known}
    file = "".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items())
    variables = {f"CHRONOS_{key.upper()}": json.dumps(v).strip('"') for key, v in values.items()}
    try:
        settings("--config", "/dev/stdin", text=file, **variables)
    except ValueError as error:
        yield f"settings: {error}"


def _loaded(wanted: Callable[[Any], bool]) -> Any:
    """An object of the product, whichever module it lives in."""
    modules = [one for name, one in sys.modules.items() if name.startswith("chronosdb.")]
    return next(one for module in modules for one in vars(module).values() if wanted(one))


def _python() -> Iterator[tuple[str, Facts]]:
    for package in PACKAGES:
        yield from _exported(package)
    config = _loaded(lambda one: {"data_dir", "ack_timeout_ms"} <= set(_fields(one)))
    yield "testing.Broker(**settings)", {HAS: _fields(config)}
    for plugin in distribution("chronosdb").entry_points.select(group="pytest11"):
        spec = find_spec(plugin.module)  # read, not imported: pytest need not be installed
        for name in ("chronos_broker", "chronos_node"):
            if spec and spec.origin and name in Path(spec.origin).read_text("utf-8"):
                yield f"pytest fixture {name}", {}


def _exported(package: str) -> Iterator[tuple[str, Facts]]:
    module = import_module(f"chronosdb.{package}")
    for name in module.__all__:
        yield from _described(f"{package}.{name}", getattr(module, name))


def _fields(one: Any) -> list[str]:
    if dataclasses.is_dataclass(one):
        return [field.name for field in dataclasses.fields(one)]
    return list(getattr(one, "__struct_fields__", ()))


def _described(path: str, one: Any) -> Iterator[tuple[str, Facts]]:
    if not inspect.isclass(one):
        yield path, _signature(one) if inspect.isfunction(one) else {}
    elif is_typeddict(one):
        yield path, {HAS: list(one.__annotations__), REQUIRED: sorted(one.__required_keys__)}
    elif issubclass(one, Enum):
        yield path, {HAS: list(one.__members__)}
    else:
        yield from _members(path, one)
        if not HANDED_OUT.fullmatch(path):
            yield f"{path}()", _signature(one)
        if issubclass(one, Exception):
            codes = {name: getattr(one, name, None) for name in ("code", "retryable")}
            yield f"{path}, caught as", {HAS: [base.__name__ for base in one.__mro__[:-3]], **codes}


def _members(path: str, cls: type) -> Iterator[tuple[str, Facts]]:
    names = set(_fields(cls))
    for base in cls.__mro__:
        if base.__module__.startswith("chronosdb."):
            names |= set(vars(base))
            with suppress(KeyError, OSError, TypeError):  # no constructor written by hand
                source = inspect.getsource(vars(base)["__init__"])
                names |= set(re.findall(r"self\.(\w+)(?::[^=\n]+)? = ", source))
    public = sorted(n for n in names if n[0] != "_" and not PLUMBING.fullmatch(f"{path}.{n}"))
    methods = [name for name in public if inspect.isroutine(getattr(cls, name, None))]
    attributes = [name for name in public if name not in methods]
    yield path, {HAS: [*attributes, *filter(PROTOCOLS.fullmatch, dir(cls))]}
    for name in methods:
        yield f"{path}.{name}", _signature(getattr(cls, name))


def _signature(function: Any) -> Facts:
    given = [p for p in inspect.signature(function).parameters.values() if p.name != "self"]
    stars: dict[int, str] = {
        inspect.Parameter.VAR_POSITIONAL: "*",
        inspect.Parameter.VAR_KEYWORD: "**",
    }
    return {
        ORDER: [p.name for p in given if p.kind <= p.POSITIONAL_OR_KEYWORD],
        HAS: [stars.get(p.kind, p.name) for p in given if p.kind != p.POSITIONAL_ONLY],
        REQUIRED: [p.name for p in given if p.default is p.empty and p.kind not in stars],
        "async": inspect.iscoroutinefunction(function),
    }


async def _handed_out(site: Site, blocking: sync.SyncClient) -> Facts:
    """Objects whose classes are not exported, by the way in which a program comes to them."""
    with blocking.publisher("other") as publisher:
        objects: Facts = {"sync publisher": publisher, "sync sent": publisher.send(b"")}
    async with connect(site.address(), **site.login()) as db:
        for name in ("dlq", "schedules", "cluster", "auth", "webhooks"):
            objects |= {f"db.{name}": getattr(db, name), f"sync db.{name}": getattr(blocking, name)}
    return dict(fact for path, one in objects.items() for fact in _members(path, type(one)))


def _wire() -> Iterator[tuple[str, Facts]]:
    module = import_module("chronosdb.wire.messages")
    for side in ("ClientMessage", "ServerMessage"):
        yield side, {HAS: sorted(m.__struct_config__.tag for m in get_args(getattr(module, side)))}
    for name, cls in inspect.getmembers(module, inspect.isclass):
        if issubclass(cls, msgspec.Struct):
            fields = msgspec.structs.fields(cls)
            config = cls.__struct_config__
            plain = (f for f in fields if isinstance(f.default, int | str | None))
            facts = {
                ORDER: [f.name for f in fields],
                REQUIRED: [f.name for f in fields if f.required],
                "when left out": {f.name: f.default for f in plain},
            }
            yield name, {"tag": config.tag, "array": config.array_like, **facts}


def _commands(path: str, command: Any) -> Iterator[tuple[str, Facts]]:
    facts: Facts = {REQUIRED: []}
    arguments = [one for one in command.params if isinstance(one, click.Argument)]
    for one in command.params:
        names = [f"argument {arguments.index(one) + 1}"] if one in arguments else one.opts
        takes = ["no value" if getattr(one, "is_flag", False) else "a value"]
        takes += ["repetition"] if one.multiple or one.nargs < 0 else []
        takes += [one.envvar] if one.envvar else []
        takes += map(str, getattr(one.type, "choices", ()))
        facts |= {name: {HAS: takes} for name in (*names, *one.secondary_opts)}
        facts[REQUIRED] += [max(names, key=len)] if one.required else []
    yield path, facts
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from _commands(f"{path} {name}", command.get_command(context, name))


def _printed(site: Site, lines: str) -> Facts:
    """Exit code and JSON keys of each command."""
    found = {}
    places = {"folder": site.folder, "spare": site.address(SPARE)}
    places |= {"receiver": f"http://{site.address(RECEIVER)}/", "dsn": "sqlite:///shop.sqlite3"}
    for line in filter(None, map(str.strip, lines.split(";"))):
        code, out, _ = site.run(*(word.format(**places) for word in shlex.split(line)))
        found[line] = {"exit": code, HAS: sorted(set().union(*map(keys, map(json.loads, out))))}
    return found


async def _traffic(site: Site) -> None:
    """Enough for every metric to have a sample, and for dead letters."""
    async with connect(site.address(), **site.login()) as db:
        await db.create_topic("calls", max_attempts=2, backoff_ms=0)
        await db.create_topic("other")
        for name, after in (("0", 0), ("1", 0), ("2", 3600)):
            await db.publish("calls", b"x", message_id=name, key=b"k", meta={"h": 1}, after=after)
        await db.reschedule("calls", "2", after=7200)
        await db.cancel("calls", "2")
        with suppress(Conflict):
            await db.publish("calls", b"y", message_id="0")
        async with db.consume("calls", group="g") as events:
            for _ in range(4):
                await (await anext(events)).nack(reason="busy")
        await db.create_topic("faxes")
        await db.publish("faxes", b"x")
        async with db.consume("faxes", group="g") as events:
            await (await anext(events)).dead_letter("no paper")
    if site.token:
        with suppress(AuthError):
            async with connect(site.address(), **site.login() | {"token": "wrong"}):
                pass


def _more_traffic(site: Site, db: sync.SyncClient) -> None:
    """For the metrics of webhooks and Kafka, a running job, failures with a traceback, and a result."""
    db.create_topic("exports")
    with db.consume("exports", group="g", mode="shared") as events:
        db.publish("exports", b"x", message_id="a", key=b"k")
        next(events).report("succeeded", result=31)
        db.publish("exports", b"x", message_id="b", key=b"k")
        next(events).report("failed", error=KeyError("month"))
        db.wait("exports", "b", key=b"k")
    db.create_topic("films")
    db.publish("films", b"x", message_id="a", key=b"k")
    pull = {"wait": 30, "worker": {"host": "shop-1", "pid": 7}}
    site.page(f"{http_api.ROOT}/topics/films/groups/g/pull", 0, "POST", pull)
    db.create_topic("letters")
    with db.consume("letters", group="g", mode="shared") as events:
        db.publish("letters", b"x", message_id="a", key=b"k")
        next(events).nack("1d", error=KeyError("address"))
        db.publish("letters", b"x", message_id="b", key=b"k")
        next(events).dead_letter(error=KeyError("address"))
    db.webhooks.create("letters", "hook", f"http://{site.address(RECEIVER)}/")
    wait_for("a dead letter", lambda: list(db.dlq.list("letters")))
    wait_for("a webhook's calls", lambda: db.webhooks.get("letters", "hook").status.delivered > 1)
    if site.kafka:
        kafka_wire.fetch(site, "letters", 0)


def _http(site: Site) -> Iterator[tuple[str, Any]]:
    for route in ROUTES:
        yield route, {method: site.page(route, 0, method)[0] for method in ("GET", "HEAD")}
    yield "what probes compare", [site.page("/health")[1], site.page("/ready")[1]]
    found: dict[str, set[str]] = {}
    for node in range(len(site.flags())):
        for family in text_string_to_metric_families(site.page("/metrics", node)[1]):
            for sample in family.samples if family.name.startswith("chronosdb_") else ():
                named = () if family.name == WITHOUT_WORDS else WORDS
                words = {f"{k}={v}" for k, v in sample.labels.items() if k in named}
                found.setdefault(f"{sample.name} {family.type}", set()).update(sample.labels, words)
    yield from ((name, {HAS: sorted(labels)}) for name, labels in sorted(found.items()))
