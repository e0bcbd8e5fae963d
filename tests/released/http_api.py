"""The HTTP API: what its OpenAPI document declares, and what its routes answer."""

import json
from collections.abc import Callable, Iterator
from typing import Any

from tests.released.compare import HAS, ONLY, REQUIRED, Facts, keys
from tests.released.nodes import OWN_HEADERS, OWN_SECRET, RECEIVER, Site, wait_for

ROOT = "/api/v1"
TEXT = {"key": "k", "payload": "x", "meta": {"h": 1, "b": {"base64": "/w=="}}}

Call = Callable[..., Any]


def declared(site: Site) -> Facts:
    """By route. Names of schemas and operations, descriptions and numeric limits may change."""
    document = json.loads(site.page(f"{ROOT}/openapi.json")[1])
    found: Facts = {}
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            query = [one for one in operation.get("parameters", ()) if one["in"] == "query"]
            as_object = {
                "type": "object",
                "properties": {one["name"]: one["schema"] for one in query},
                "required": [one["name"] for one in query if one.get("required")],
            }
            facts = dict(_fields(document, "query", as_object, sent=True))
            body = operation.get("requestBody", {})
            facts["request"] = {REQUIRED: ["a body"] if body.get("required") else []}
            for kind, content in body.get("content", {}).items():
                facts |= _fields(document, kind, content["schema"], sent=True)
            for status, response in operation["responses"].items():
                facts[status] = {}
                for kind, content in response.get("content", {}).items():
                    facts |= _fields(document, f"{status} {kind}", content["schema"], sent=False)
            found[f"{method.upper()} {path}"] = facts
    return found


def _fields(document: Facts, path: str, schema: Any, *, sent: bool) -> Iterator[tuple[str, Facts]]:
    """What is sent may take more types and need fewer fields; what is answered, the reverse."""
    options = list(_options(document, schema))
    types = sorted({kind for one in options for kind in _types(one)})
    required = [name for one in options for name in one.get("required", ())]
    if sent:
        choices = [str(value) for one in options for value in one.get("enum", ())]
        facts = {"takes": {HAS: types + choices}, REQUIRED: required}
        if isinstance(schema.get("default"), str | bool):  # numbers are tuning
            facts["default"] = schema["default"]
        yield path, facts
    else:
        yield path, {ONLY: types} | ({"always": {HAS: required}} if required else {})
    for one in options:
        inner = {f".{name}": field for name, field in one.get("properties", {}).items()}
        inner |= {"[]": one.get("items"), ".*": one.get("additionalProperties")}
        for step, field in inner.items():
            if isinstance(field, dict):
                yield from _fields(document, path + step, field, sent=sent)


def _options(document: Facts, schema: Facts) -> Iterator[Facts]:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        yield from _options(document, document["components"]["schemas"][name])
    elif alternatives := schema.get("anyOf") or schema.get("oneOf"):
        for one in alternatives:
            yield from _options(document, one)
    else:
        yield schema


def _types(schema: Facts) -> list[str]:
    kind = schema.get("type", "string" if "enum" in schema else "any")
    return [kind] if isinstance(kind, str) else kind


def answered(site: Site) -> Facts:
    """Status and JSON keys of a call of every route: the document could be wrong."""
    found: Facts = {}

    def call(line: str, body: Any = None, until: Callable[[Any], Any] = lambda _: True) -> Any:
        method, route, *_ = line.replace(" T", " /topics/web").split()
        answers = []

        def holds() -> bool:
            status, text = site.page(ROOT + route, 0, method, body)
            answers.append(json.loads(text or "null"))
            found[line] = {"status": status, HAS: sorted(keys(answers[-1]))}
            return status >= 300 or until(answers[-1])

        wait_for(f"the answer to {line}", holds)
        return answers[-1]

    _events(call)
    _controls(call, site)
    _workers(call, site)
    _splits_and_stops(call)
    _names(call)
    _results(call)
    return found


def _pull(call: Call, **more: Any) -> Facts:
    answer = call("POST T/groups/g/pull", {"wait": 5, **more}, lambda one: one["events"])
    return {"receipts": [event["receipt"] for event in answer.get("events", ())]}


def _events(call: Call) -> None:
    binary = {"key_base64": "/w==", "payload_base64": "/w=="}
    call("PUT T", {"settings": {"max_attempts": 3}})
    call("PATCH T", {"settings": {"backoff_ms": 0}})
    call("POST T/events", {"message_id": "a", **TEXT})
    call("POST T/events (a conflict)", {"message_id": "a", "payload": "y"})
    call("POST T/events (an unknown field)", {"payload": "y", "no_such_field": 1})
    later = [{"message_id": "b", **TEXT}, {"message_id": "c", **binary}]
    call("POST T/batch", {"events": [{"after": "1d", **event} for event in later]})
    for route in ("/topics", "T", "T/partitions", "T/events", "T/events/b", "T/events/none"):
        call(f"GET {route}")
    call("GET T/count")
    call("GET T/replay")
    call("GET T/replay?by=fired", None, lambda one: one["events"])
    call("PATCH T/events/b", {"after": "2d"})
    call("DELETE T/events/b")
    call("DELETE T/events/a")
    call("POST T/reschedule", {"all": True, "after": "3d"})
    call("POST T/cancel", {"all": True})
    held = _pull(call)
    call("POST T/groups/g/extend", {**held, "lease": "1h"})
    call("GET T/groups")
    call("GET T/groups/g")
    for settle in ("retry", "purge"):
        call("POST T/groups/g/nack", {**held, "dead_letter": True, "reason": "busy"})
        call("GET T/dead-letters", None, lambda one: one["dead_letters"])
        call(f"POST T/dead-letters/{settle}", {"all": True})
        if settle == "retry":
            held = _pull(call)
    call("POST T/groups/g/ack", held)
    call("POST T/groups/g/extend (too late)", {**held, "lease": "1h"})
    call("POST T/groups/g/reset", {"to": "earliest", "dry_run": True, "force": True})
    call("DELETE T/groups/none")
    call("PUT /schedules/w", {"topic": "web", "cron": "0 1 * * *", "start": "2090-01-01Z", **TEXT})
    for line in ("GET /schedules", "GET /schedules/w", "POST /schedules/w/pause"):
        call(line)
    for line in ("POST /schedules/w/resume", "DELETE /schedules/w", "DELETE /topics/other"):
        call(line)
    for route in ("/whoami", "/cluster", "/stats", "/timeline"):
        call(f"GET {route}")


def _controls(call: Call, site: Site) -> None:
    call("PUT T/groups/h", {"mode": "fair", "start": "latest"})
    call("PATCH T/groups/h", {"settings": {"rate": 2.5, "backoff_ms": "1s", "concurrency": None}})
    call("POST T/groups/h/pause", {"reason": "busy"})
    call("POST T/groups/h/resume", {})
    call("POST T/events (an id as a number)", {"id": 7, "after": "1d", **TEXT})
    call("GET T/event?message_id=7")
    call("PATCH T/event?message_id=7", {"after": "2d"})
    call("DELETE T/event?message_id=7")
    call("POST T/events (to be withdrawn)", {"message_id": "d", **TEXT})
    call("DELETE T/events/d?queued=true")
    call("POST T/cancel (queued)", {"key": "k", "queued": True, "dry_run": True})
    call("POST T/events (to fail)", {"message_id": "e", **TEXT})
    failure = {"error_type": "KeyError", "error_place": "app.js:1", "traceback": "at app.js:1"}
    call("POST T/groups/g/nack (later)", {**_pull(call), **failure, "delay": "1d", "counts": False})
    call("GET T/story?message_id=e")
    call("GET T/groups/g/events?state=retrying")
    call("POST T/groups/g/retry", {"ids": ["e"]})
    call("POST T/groups/g/nack (for good)", {**_pull(call), **failure, "dead_letter": True})
    call("GET T/dead-letters/causes", None, lambda one: one["causes"])
    call("POST T/erase", {"key": "k"})
    call("GET T/erasure")
    runs = {"every": "1d", "expires_after": 60, "overlap": "skip"}
    call("PUT /schedules/x", {"topic": "web", **runs, **TEXT})
    call("POST /schedules/x/trigger")
    call("POST T/groups/w/webhook", {"url": f"http://{site.address(RECEIVER)}/", "start": "latest"})
    call("PATCH T/groups/w/webhook", {"rate": 5, "timeout": "1m"})
    call("POST T/groups/w/webhook/rotate", {"overlap": "1h"})
    for line in ("GET /webhooks", "GET T/groups/w/webhook", "DELETE T/groups/w/webhook"):
        call(line)
    call("GET /history")


def _workers(call: Call, site: Site) -> None:
    call("PATCH T (to protect it)", {"settings": {"protected": True}})
    call("DELETE T (protected)")
    call("POST T/events (to be restored)", {"message_id": "f", "after": "1d", **TEXT})
    period = call("POST T/cancel (to be undone)", {"key": "k"})
    call("GET T/replay?by=cancelled")
    call("POST T/restore", {name: period.get(name) for name in ("since", "until")})
    call("POST T/events (to be released)", {"message_id": "g", **TEXT})
    worker = {"worker": {"host": "shop-1", "pid": 7, "client": "shop", "member": "m"}}
    call("POST T/groups/g/release", {**_pull(call, **worker), **worker, "started": True})
    call("POST T/groups/g/nack (by a worker)", {**_pull(call, **worker), **worker, "delay": "1d"})
    call("DELETE T/events/g?retries=true")
    own = {"url": f"http://{site.address(RECEIVER)}/", "headers": OWN_HEADERS, "secret": OWN_SECRET}
    call("POST T/groups/x/webhook", {**own, "start": "latest"})
    call("DELETE T/groups/x/webhook")
    call("PATCH T/groups/h (per key)", {"settings": {"key_rate": 5, "key_concurrency": 1}})
    burst = {"message_id": "h", "after": "1d", "acks": "all", "idempotency_key": "call", **TEXT}
    call("POST T/events?replace=true&max_wait=1h", burst)
    call("POST T/batch?retry=false", {"events": [{**burst, "if_pending": "keep"}]})
    cancel = call("POST T/cancel (to be undone by its id)", {"key": "k"})
    call("POST T/restore (by id)", {"cancel_id": cancel.get("cancel_id")})
    call("POST T/events (for a cooperative worker)", {"message_id": "i", **TEXT})
    worker["worker"] |= {"member": "n", "cooperative": True}
    held = _pull(call, **worker, serial=1, received=0)
    call("POST T/groups/g/claim", {**held, **worker})
    numbered = {**worker, "serial": 2, "received": 1}
    call("POST T/groups/g/pull (with acks)", {**numbered, "wait": 0, "acks": held["receipts"]})
    call("POST T/groups/g/leave", {**worker, "serial": 3, "received": 2})
    call("PATCH T/groups/h (a grace)", {"settings": {"reconnect_grace_ms": "5s"}})
    call("POST T/groups/g/evict (nobody)", {"member": "none"})
    call("POST T/events?replace=true&until=started", {"message_id": "j", **TEXT})
    unstarted = {"message_id": "j", "if_pending": "keep", "until": "started", **TEXT}
    call("POST T/batch (until started)", {"events": [unstarted]})
    taken = {"message_id": "j", "payload": "y", "independent": True}
    call("POST T/batch (with a taken id)", {"events": [taken]})


def _splits_and_stops(call: Call) -> None:
    call("PUT /topics/quarters", {})
    split = "/topics/quarters/split"
    call(f"POST {split} (a dry run)", {"partitions": 4, "dry_run": True})
    call(f"POST {split} (no power of two)", {"partitions": 3})
    call(f"POST {split}", {"partitions": 4, "max_pause": "4m"})
    call(f"GET {split}", None, lambda one: one["phase"] in {"done", "failed"})
    call(f"DELETE {split}")
    films = "/topics/films"
    named = {"worker": {"host": "shop-1", "pid": 7}}
    call(f"POST {films}/events (to be stopped)", {"message_id": "b", **TEXT})
    events = call(f"POST {films}/groups/g/pull", {"wait": 5, **named}, lambda one: one["events"])
    held = {"receipts": [event["receipt"] for event in events.get("events", ())], **named}
    call(f"GET {films}/groups/g/events?state=running&order=longest")
    call(f"POST {films}/cancel (running)", {"key": "k", "running": True, "dry_run": True})
    call(f"DELETE {films}/events/b?running=true")
    call(f"POST {films}/groups/g/extend (to stop)", {**held, "lease": "1h"})
    call(f"POST {films}/groups/g/extend (with a wait)", {**held, "lease": "1h", "wait": 30})
    call(f"POST {films}/groups/g/watch", {"worker": {"member": "m", **named["worker"]}, "wait": 1})
    call(f"POST {films}/groups/g/release (stopped)", {**held, "started": True})
    call(f"GET {films}/story?message_id=b")
    call(f"POST {films}/groups/g/ack (by a worker)", held)


def _names(call: Call) -> None:
    named = "/topics/named"
    call(f"PUT {named}", {})
    call(f"PUT {named}/groups/g", {})
    call(f"PATCH {named}/groups/g (history)", {"settings": {"history": True}})
    job = {"meta": {"task": "shop.sum"}, **TEXT}
    call(f"POST {named}/events (for later)", {"after": "1d", **job})
    call(f"POST {named}/events (for now)", {"message_id": "a", **job})
    pulled = call(f"POST {named}/groups/g/pull", {"wait": 5}, lambda one: one["events"])
    receipts = [event["receipt"] for event in pulled.get("events", ())]
    call(f"POST {named}/groups/g/ack", {"receipts": receipts})
    call(f"GET {named}/story?message_id=a", None, lambda one: one["groups"][0].get("attempts"))
    call(f"GET {named}/tasks")
    call(f"GET {named}/count?task=shop.sum")
    call(f"POST {named}/cancel (by name)", {"task": "shop.sum"})


def _results(call: Call) -> None:
    jobs = "/topics/jobs"
    call(f"PUT {jobs}", {})
    ends = {"a": {"status": "succeeded", "result": 31}, "b": {"status": "failed", "reason": "busy"}}
    for name, end in ends.items():
        sent = call(f"POST {jobs}/events (to end as {end['status']})", {"message_id": name, **TEXT})
        pulled = call(f"POST {jobs}/groups/g/pull", {"wait": 5}, lambda one: one["events"])
        held = {"receipts": [event["receipt"] for event in pulled.get("events", ())]}
        call(f"POST {jobs}/groups/g/progress", {**held, "progress": 5})
        call(f"GET {jobs}/story?message_id={name}&group=g")
        call(f"POST {jobs}/groups/g/report ({end['status']})", {**held, **end})
        call(f"GET {jobs}/story?message_id={name}&wait=30s", None, lambda one: one["has_ended"])
    call(f"GET {jobs}/groups/g/events?status=failed,lost")
    call(f"GET {jobs}/replay?by=fired&outcomes=true&status=failed")
    place = {name: sent.get(name) for name in ("message_id", "partition", "offset")}
    call(f"POST {jobs}/rerun", place)
