"""The remedies in error messages, reworded for interfaces other than Python.

An error can come from any layer of any node, none of which knows the user's interface. So messages
give their advice in terms of the Python client, and any other interface rewords the ending of a
message before it shows it. Released commands and nodes match the same endings, so these must not change.
"""

from typing import Final, Literal, TypeAlias

Interface: TypeAlias = Literal["shell", "http", "kafka"]

#: The next step after an error whose cause may lie anywhere in the cluster.
SEE_STATUS: Final = "see `chronos cluster status`"
#: The next step if no node answers a new client.
START_ADVICE: Final = "start a node with chronos-node, or check the address"
#: What it can mean if a node does not answer, and nothing shows why.
STALL_ADVICE: Final = (
    "the node may be overloaded, the network may be slow, a disk may hang, or most replicas may be"
    f" out of reach; {SEE_STATUS}"
)
#: What it means if a partition's leader is out of reach, and stays the leader.
FAILOVER_ADVICE: Final = (
    f"if no other node takes over, the cluster may have lost its majority; {SEE_STATUS}"
)

#: By the ending of a message, its replacement in each interface that can show it.
REMEDIES: Final[dict[str, dict[Interface, str]]] = {
    "create it first (create_topic)": {
        "shell": 'create it first with "chronos topic create"',
        "http": "create it first with PUT /api/v1/topics/{topic}",
        "kafka": "create it first",
    },
    "change its settings with update_topic": {
        "shell": 'change its settings with "chronos topic update"',
        "http": "change its settings with PATCH /api/v1/topics/{topic}",
        "kafka": "change its settings with AlterConfigs",
    },
    ", or publish with replace=True (--replace) to replace the event": {
        "shell": ", or publish with --replace to replace the event",
        "http": ", or publish with ?replace=true to replace the event",
        "kafka": "",
    },
    "publish it again with replace=True": {
        "shell": "publish it again with --replace",
        "http": "publish it again with ?replace=true",
    },
    "(use None for no key)": {
        "shell": "(leave it out for no key)",
        "http": "(leave it out for no key)",
        "kafka": "(use null for no key)",
    },
    "use expires_at=": {"http": "use expires_at"},
    "as --tz or tz=, not in the cron expression": {
        "shell": "as --tz, not in the cron expression",
        "http": "as tz, not in the cron expression",
    },
    "as --every or every=": {"shell": "as --every", "http": "as every"},
    "pass partition=, or use by='offset' without follow": {
        "shell": "pass --partition, or use --by offset without --follow"
    },
    "turn off follow, or use by='published' or by='fired'": {
        "shell": "leave out --follow, or use --by published or --by fired"
    },
}


def reworded(message: str, interface: Interface) -> str:
    """Return an error message with its remedy in the terms of `interface`."""
    for ending, replacements in REMEDIES.items():
        if message.endswith(ending):
            return message.removesuffix(ending) + replacements.get(interface, ending)
    return message
