"""Limits of the metadata layer.

Replicas with different limits would apply commands differently. Change a limit only together with
the command schema.
"""

NAME_CHARS_MAX = 249
TOPICS_MAX = 10_000
PARTITIONS_PER_TOPIC_MAX = 1_024
PARTITIONS_MAX = 100_000
GROUPS_MAX = 100_000
PAUSE_REASON_CHARS_MAX = 256
NODES_MAX = 1_000
ADDRESS_CHARS_MAX = 255
#: More voters would slow commits and elections without making a cluster safer.
VOTERS_MAX = 7
REPLICAS_MAX = 7
#: During a reassignment a partition has both its old and its new replicas.
REPLICAS_TOTAL_MAX = 2 * REPLICAS_MAX
#: Partitions per command. This fits COMMAND_BYTES_MAX unless node names are long.
PARTITION_CHANGES_MAX = 64
#: Members that own partitions in one ordered group.
MEMBERS_MAX = 1_024
MEMBER_CHARS_MAX = 128
#: Every snapshot holds one owner name per partition of every ordered group.
OWNERS_BYTES_TOTAL_MAX = 64 * 1024 * 1024
DIRECTORY_ID_CHARS_MAX = 32
SCHEDULES_MAX = 200_000
#: The limit that an old journal replays with; see `machine/former_levels.py`.
FORMER_SCHEDULES_MAX = 10_000
#: An event id (schedule name, generation and time) must fit 128 bytes.
SCHEDULE_NAME_CHARS_MAX = 80
SCHEDULE_EVENT_ID_CHARS_MAX = 128
#: A 16 KiB payload plus the rest of the definition.
SCHEDULE_BYTES_MAX = 24 * 1024
#: All schedules are held in memory and in every snapshot.
SCHEDULE_BYTES_TOTAL_MAX = 64 * 1024 * 1024
#: Schedule progress updates per command. This fits COMMAND_BYTES_MAX.
SCHEDULE_MARKS_MAX = 256
#: Users and roles together.
ACCOUNTS_MAX = 10_000
ACCOUNT_BYTES_TOTAL_MAX = 16 * 1024 * 1024
#: Even an idle webhook has a sender, which waits on each leader of its topic.
WEBHOOKS_MAX = 250
#: Only a record with its own headers can exceed 4 KiB.
WEBHOOK_BYTES_MAX = 16 * 1024
CLIENT_ID_CHARS_MAX = 128

#: The largest integer that survives a trip through JSON; bounds times, sequences and settings.
INTEGER_MAX = 2**53 - 1

#: Clients whose results are cached; the least recently used is evicted first. A client is one
#: incarnation of a node, which submits commands for all its users.
SESSIONS_MAX = 256
#: Cached results per client, and therefore the limit on its commands in flight.
RESULTS_PER_SESSION_MAX = 256

#: Each command is held in memory, on every disk and in every message: keep them small.
COMMAND_BYTES_MAX = 64 * 1024
#: A command plus the library's framing. A longer journal record is corrupt.
ENTRY_BYTES_MAX = COMMAND_BYTES_MAX + 64
SNAPSHOT_BYTES_MAX = 256 * 1024 * 1024
#: More than a schedule can have within its jitter, at one occurrence a second.
SCHEDULE_DELAYED_MAX = 4096
#: The pauses of one schedule whose overdue runs can wait at the same time.
SCHEDULE_OVERDUE_MAX = 16
