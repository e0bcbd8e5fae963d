"""The table has each public operation once, and says how each harness covers it."""

import re

import pytest

from chronosdb.client import AuthAdmin, Client, Webhooks
from chronosdb.client.administration.cluster import ClusterAdmin
from chronosdb.client.administration.dead_letters import DeadLetters
from chronosdb.client.administration.schedules import Schedules
from chronosdb.node.frontends.http.routes import ENDPOINTS
from tests.handlers.pairs import FEATURES
from tests.handlers.steps import ALL_STEPS
from tests.public.row import Exempt
from tests.public.table import OPERATIONS
from tests.spec.rules import Rules

PARTS = {
    "auth": AuthAdmin,
    "cluster": ClusterAdmin,
    "dlq": DeadLetters,
    "schedules": Schedules,
    "webhooks": Webhooks,
}


def lacks_calls(row, calls):
    return bool(set(row.names.split()) - {re.split("[ ,:]", name)[0] for name in calls})


def test_every_public_operation_has_one_row():
    public = [name for name in vars(Client) if name not in PARTS]
    public += [f"{part}.{name}" for part, kind in PARTS.items() for name in vars(kind)]
    public += [f"http.{endpoint.handler.__name__}" for endpoint in ENDPOINTS]
    public = [name for name in public if not name.rpartition(".")[2].startswith("_")]
    assert sorted(name for row in OPERATIONS for name in row.names.split()) == sorted(public)


def test_no_call_hides_another_of_the_same_name():
    fields = [one for row in OPERATIONS for one in (row.bulk, row.single, row.costs, row.many)]
    names = [name for calls in fields for name in calls]
    assert len(set(names)) == len(names)


@pytest.mark.parametrize("row", OPERATIONS, ids=lambda row: row.names.split()[0])
def test_each_harness_covers_an_operation_or_exempts_it(row):
    assert isinstance(row.rule, Exempt) or hasattr(Rules, row.rule)
    assert isinstance(row.step, Exempt) or row.step in {*FEATURES, *ALL_STEPS}
    assert lacks_calls(row, row.bulk | row.single) == bool(row.no_growth)
    assert lacks_calls(row, row.costs | row.many) == bool(row.no_costs)
