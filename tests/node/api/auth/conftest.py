"""Here, the node requires a login."""

from tests.support.fixtures import fixture_of, parts_of
from tests.support.secured import secured_broker

secured_node = fixture_of(secured_broker)
node, admin = parts_of("secured_node", 2)
