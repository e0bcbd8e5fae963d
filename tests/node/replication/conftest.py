"""Two and three replicas of one partition, which "a" leads."""

from tests.node.replication.cluster import world
from tests.support.fixtures import fixture_of

two = fixture_of(world, "a", "b")
three = fixture_of(world, "a", "b", "c")
