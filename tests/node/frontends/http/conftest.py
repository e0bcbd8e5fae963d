"""Here, the node has three partitions and is reached over HTTP."""

from tests.support.fixtures import fixture_of, parts_of
from tests.support.http_api import standalone_api

http_node = fixture_of(standalone_api)
api, node = parts_of("http_node", 2)
