"""Reading metrics as Prometheus does."""

from prometheus_client.parser import text_string_to_metric_families

from chronosdb.node.monitoring.prometheus import page
from chronosdb.node.monitoring.readings import Reading


def samples(readings: list[Reading], name: str) -> dict[tuple[str, ...], float]:
    """Return a metric's samples, keyed by label values in label name order."""
    text = page(readings, []).decode()
    return {
        tuple(value for _, value in sorted(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.name == name
    }
