"""Keeps a split from crossing effects that were addressed with the former partition count (I20).

A transaction chooses the partitions of its effects before it is committed, and the relay sends them
there later. While a topic is being sealed, this gate admits no further effects for it. The split
then waits until those that were admitted have arrived. The same holds for effects from the topic,
because the copies of a log must not inherit its outbox.
"""

from collections import Counter
from collections.abc import Callable, Collection
from typing import final

from chronosdb.node.metadata.metadata import Metadata
from chronosdb.raft import TopicInfo
from chronosdb.wire.errors import Overloaded


@final
class EffectGate:
    """Counts the transactions that this node is writing, by the topics of their effects."""

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata
        self._writing = Counter[str]()

    def is_writing(self, topic: str) -> bool:
        """Tell whether a transaction with effects on a topic is admitted and not answered yet."""
        return self._writing[topic] > 0

    def submit[T](
        self,
        targets: Collection[TopicInfo],
        submit: Callable[[Callable[[T], None]], None],
        outcome: Callable[[T], None],
    ) -> None:
        """Call `submit` with a transaction's callback, unless one of its `targets` is being split.

        `targets` are the topics as they were when the effects were addressed.

        Raises:
            Overloaded: nothing was submitted.
        """
        topics = self._metadata.view.topics
        for target in targets:
            present = topics.get(target.name, target)
            if present.is_sealing or present.past_splits != target.past_splits:
                raise Overloaded(
                    f"topic {target.name!r} is being split; nothing was committed: try again"
                )
        names = Counter(target.name for target in targets)

        def answered(result: T) -> None:
            self._writing -= names
            outcome(result)

        submit(answered)
        self._writing += names
