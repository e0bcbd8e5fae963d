"""The OpenAPI document, as code generators read it."""

import json
import re

from chronosdb.node.frontends.http import openapi
from chronosdb.node.frontends.http.routes import ENDPOINTS
from chronosdb.raft.machine.groups import GROUP_MODES

DOCUMENT = openapi.document(ENDPOINTS)
NAMED = DOCUMENT["components"]["schemas"]
OPERATIONS = {o["operationId"]: o for path in DOCUMENT["paths"].values() for o in path.values()}
BODIES = {
    name: operation["requestBody"]["content"]["application/json"]["schema"]
    for name, operation in OPERATIONS.items()
    if "requestBody" in operation
}


def fields(schemas):
    return {
        f"{owner}.{name}": field
        for owner, schema in schemas.items()
        for name, field in schema.get("properties", {}).items()
    }


def test_every_field_and_parameter_is_described():
    """Add a new name to frontends/http/fields.py."""
    parameters = {f"{n}?{p['name']}": p for n, o in OPERATIONS.items() for p in o["parameters"]}
    everything = fields(NAMED | BODIES) | parameters
    assert [name for name, field in everything.items() if not field.get("description")] == []


def test_defaults_appear_only_within_request_bodies():
    assert [name for name, field in fields(NAMED).items() if "default" in field] == []
    assert fields(BODIES)["cancel_events.dry_run"]["default"] is False
    assert NAMED["Affected"]["required"] == ["count", "skipped", "more", "next"]


def test_every_reference_resolves():
    assert set(re.findall(r"#/components/schemas/(\w+)", json.dumps(DOCUMENT))) == set(NAMED)


def test_states_and_modes_list_their_values():
    assert fields(NAMED)["Event.state"]["enum"] == ["pending", "fired", "cancelled"]
    assert fields(NAMED)["GroupInfo.mode"]["enum"] == list(GROUP_MODES)
