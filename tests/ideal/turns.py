"""Measures how long partitions and keys wait for their turns."""

from collections import defaultdict


def longest_turns_s(topic, starts_s):
    """Return the longest wait of any partition and, in a fair group, of any key."""
    waits_s = {"partition": _longest_s(topic, starts_s, topic.places)}
    if topic.mode == "fair":
        waits_s["key"] = _longest_s(topic, starts_s, [event.key for event in topic.events])
    return waits_s


def has_full_buffers(workload, topic):
    """Tell whether a topic's partitions take turns by whole buffers, as the manual says."""
    is_alone = workload.workers - topic.first_worker == 1
    return topic.mode == "ordered" or (is_alone and topic.mode == "shared" and not topic.rate)


def _longest_s(topic, starts_s, lines):
    """Return the longest time in which a line had a due event, and none of its events started."""
    events = defaultdict(list)
    for line, event, at_s in zip(lines, topic.events, starts_s, strict=True):
        events[line].append((event.due_s, at_s))
    longest_s = 0.0
    for own in events.values():
        dues_s, own_s = map(sorted, zip(*own, strict=True))
        for due_s, before_s, at_s in zip(dues_s, [0.0, *own_s], own_s, strict=False):
            longest_s = max(longest_s, at_s - max(due_s, before_s))
    return longest_s
