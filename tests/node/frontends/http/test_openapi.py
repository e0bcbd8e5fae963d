"""The OpenAPI document, as code generators read it."""

import json
import re

import pytest

from chronosdb.node.frontends.http import openapi
from chronosdb.node.frontends.http.application import openapi_json
from chronosdb.node.frontends.http.routes import ENDPOINTS
from chronosdb.raft.machine.groups import GROUP_MODES

DOCUMENT = openapi.document(ENDPOINTS)
PLAIN = json.loads(openapi_json(plain=True))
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


def objects(value):
    found = []
    json.loads(json.dumps(value), object_hook=lambda one: found.append(one) or one)
    return found


@pytest.mark.parametrize("document", [DOCUMENT, PLAIN])
def test_every_reference_resolves(document):
    names = re.findall(r"#/components/schemas/(\w+)", json.dumps(document))
    assert {*names, "Binary"} == set(document["components"]["schemas"])


@pytest.mark.parametrize(("kind", "wide"), [("integer", "int64"), ("number", "double")])
def test_numbers_have_64_bits(kind, wide):
    assert {one.get("format") for one in objects(DOCUMENT) if one.get("type") == kind} == {wide}


def test_the_plain_document_has_unions_only_with_null():
    unions = [one["anyOf"] for one in objects(PLAIN) if "anyOf" in one]
    assert [one for one in unions if len(one) != 2 or {"type": "null"} not in one] == []


def test_only_the_plain_document_renames_schemas():
    assert "NewEvent" in NAMED
    assert "EventInput" in PLAIN["components"]["schemas"]
    assert not re.findall(r'"New[A-Z]', json.dumps(PLAIN))


def test_the_plain_document_narrows_no_response():
    responses = {name: one for name, one in NAMED.items() if "additionalProperties" not in one}
    plain = fields(PLAIN["components"]["schemas"])
    changed = [plain[name] for name, field in fields(responses).items() if plain[name] != field]
    assert [one for one in changed if one["type"] != "object" and "enum" not in one] == []


async def test_a_misspelled_choice_of_document_is_an_error(api):
    assert "true or false" in (await api.get("/openapi.json", 400, plain="yes"))["detail"]


def test_states_and_modes_list_their_values():
    assert fields(NAMED)["Event.state"]["enum"] == ["pending", "fired", "cancelled"]
    assert fields(NAMED)["GroupInfo.mode"]["enum"] == list(GROUP_MODES)
