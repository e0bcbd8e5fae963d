"""Protocol limits, enforced by both sides and listed in `docs/protocol.md`."""

from typing import Final

PROTOCOL_VERSION: Final = 2
#: The feature level of the previous release. Nodes and clients work with none that supports less.
OLDEST_LEVEL: Final = 9

#: Excludes the four-byte length prefix.
MAX_FRAME_BYTES: Final = 16 * 1024 * 1024
#: Limits the memory that a peer can use before the handshake completes.
MAX_HANDSHAKE_FRAME_BYTES: Final = 4 * 1024
#: Messages that carry no columns. Small, so that decoding a hostile map or list stays cheap.
MAX_CONTROL_FRAME_BYTES: Final = 64 * 1024

MAX_PAYLOAD_BYTES: Final = 4 * 1024 * 1024
MAX_MESSAGE_ID_BYTES: Final = 128
MAX_KEY_BYTES: Final = 1024
#: The key of a Kafka record may be as long as a batch's length column allows.
MAX_KAFKA_KEY_BYTES: Final = 65_535
MAX_META_BYTES: Final = 64 * 1024
MAX_BATCH_EVENTS: Final = 65_536

#: Topic and group names: letters, digits, dot, underscore, hyphen; not "." or "..".
MAX_NAME_CHARS: Final = 249
#: `\Z`, not `$`: the latter would let a newline end a name.
NAME_PATTERN: Final = r"^(?!\.{1,2}\Z)[A-Za-z0-9._-]{1,249}\Z"

MAX_CLIENT_NAME_CHARS: Final = 128
MAX_TOKEN_CHARS: Final = 1024
#: The name, and the encoded size, of one user or role.
MAX_ACCOUNT_NAME_CHARS: Final = 128
MAX_ACCOUNT_BYTES: Final = 24 * 1024
MAX_PARTITIONS_PER_TOPIC: Final = 1024
MAX_CREDITS: Final = 1_000_000
#: The most credits beyond its slots that a worker has by default. A node takes more as a request for
#: a full buffer from the start.
WORKER_BUFFER: Final = 256
#: Length of the name that identifies a group member across nodes.
MAX_MEMBER_CHARS: Final = 128
#: Rows in one page of pending events.
MAX_PAGE_ROWS: Final = 10_000
#: Replay streams per connection, and the credit of one stream.
MAX_REPLAYS: Final = 64
MAX_REPLAY_BYTES: Final = 16 * 1024 * 1024
MAX_ACK_RUNS: Final = 16_384
MAX_REASON_CHARS: Final = 1024
MAX_PAUSE_REASON_CHARS: Final = 256
#: A failure's traceback; and its exception type, its place, or a member's host name.
MAX_TRACEBACK_CHARS: Final = 8192
MAX_LABEL_CHARS: Final = 256
#: A job's result and its progress, as JSON in UTF-8.
MAX_RESULT_BYTES: Final = 1024 * 1024
MAX_PROGRESS_BYTES: Final = 4096
#: A longer header `task` is not a job's name.
MAX_TASK_CHARS: Final = 512
MAX_EXTEND_MS: Final = 12 * 60 * 60 * 1000
MAX_DELAY_MS: Final = 366 * 24 * 60 * 60 * 1000

#: One transaction. The bytes allow one payload of the maximum size, and fit into a peer frame.
MAX_TRANSACTION_EFFECTS: Final = 10_000
MAX_TRANSACTION_BYTES: Final = 6 * 1024 * 1024
MAX_TRANSACTION_TOPICS: Final = 256

#: Event ids include the schedule name and must fit in MAX_MESSAGE_ID_BYTES.
MAX_SCHEDULE_NAME_CHARS: Final = 80
MAX_SCHEDULE_PAYLOAD_BYTES: Final = 16 * 1024
MAX_SCHEDULE_META_BYTES: Final = 4 * 1024
MAX_CRON_CHARS: Final = 256
MAX_PREVIEW: Final = 1000

MAX_URL_CHARS: Final = 2048
#: The names and values of a webhook's own headers, together.
MAX_WEBHOOK_HEADER_BYTES: Final = 4096
MAX_WEBHOOK_CONCURRENCY: Final = 1000
MAX_WEBHOOK_TIMEOUT_MS: Final = 60 * 60 * 1000

MAX_ADDRESS_CHARS: Final = 255
MAX_REPLICATION: Final = 7

#: Times are signed 64-bit epoch milliseconds. The smallest i64 is reserved for "now".
MIN_TIME_MS: Final = -(2**63) + 1
MAX_TIME_MS: Final = 2**62
#: The longest time for which a split may hold a topic's deliveries, and the default.
MAX_SPLIT_PAUSE_MS: Final = 24 * 3600 * 1000
DEFAULT_SPLIT_PAUSE_MS: Final = 60_000
#: How deeply the containers and classes of a task's argument or result may be nested.
MAX_VALUE_DEPTH: Final = 100
