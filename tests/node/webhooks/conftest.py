"""Here, the node is attached to a network with a webhook's receiver."""

from tests.support.fixtures import fixture_of, parts_of
from tests.support.webhooks import hooked

hooked_node = fixture_of(hooked)
node, db, net = parts_of("hooked_node", 3)
