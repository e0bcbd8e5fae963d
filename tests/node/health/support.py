"""Reading a node's problems and alerts, and filling its disk."""

import re

from prometheus_client.parser import text_string_to_metric_families

from tests.node.controller.support import state
from tests.support.in_process import DATA_DIR
from tests.tidy.repository import read

MIB = 1024 * 1024


def alerting(page):
    """Return the severity, by kind, of the shipped problem alerts whose condition holds on a page."""
    rules = re.findall(
        r'\((\w+)\{kind="(\w+)"\}\) > 0(?:\.5)?\n.*\n.*\n +severity: (\w+)',
        read("configs/alerts.yml"),
    )
    samples = {
        (sample.name, sample.labels.get("kind")): sample.value
        for family in text_string_to_metric_families(page)
        for sample in family.samples
    }
    return {kind: severity for metric, kind, severity in rules if samples[metric, kind] > 0}


async def problems(node):
    return {one.kind: one for one in (await state(node)).cluster.problems}


def leave_free(node, nbytes):
    node.disk.capacity = 1 << 40
    node.disk.capacity -= node.disk.free_bytes(DATA_DIR) - nbytes


async def notices(db):
    status = await db.cluster.status()
    assert not status.problems
    return status.notices


async def gauges(node):
    metrics = await node.node.service._backend.admin.overview.metrics()
    return {one.name: value for one in metrics for labels, value in one.samples if not labels}
