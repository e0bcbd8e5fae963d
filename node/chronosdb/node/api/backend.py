"""The node components that carry out client operations."""

from collections.abc import Callable
from dataclasses import dataclass

from chronosdb.node.api.auth.accounts import Accounts
from chronosdb.node.api.auth.schedule_owners import ScheduleOwners
from chronosdb.node.api.kafka.placing import Placer
from chronosdb.node.api.kafka.routes import RouteFinder
from chronosdb.node.api.kafka.transactions import KafkaTransactions
from chronosdb.node.api.key_places import KeyPlaces
from chronosdb.node.api.restoring import Restorer
from chronosdb.node.api.transactions import Transactions
from chronosdb.node.api.webhooks.admin import WebhookAdmin
from chronosdb.node.backup.exporter import Exporter
from chronosdb.node.broker.broker import Broker
from chronosdb.node.controller.operations import Operations
from chronosdb.node.fired.backfill import Backfill
from chronosdb.node.fired.dead_letters import DeadLetters
from chronosdb.node.fired.erasure import Eraser
from chronosdb.node.fired.reports import Reports
from chronosdb.node.fired.running import RunningJobs
from chronosdb.node.fired.stories import Stories
from chronosdb.node.fired.waiting import Waits
from chronosdb.node.fired.withdrawing import Withdrawer
from chronosdb.node.groups.admin import GroupAdmin
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.controls import ControlAdmin
from chronosdb.node.groups.kafka.coordinator import Coordinator
from chronosdb.node.groups.kafka.offsets import OffsetStore
from chronosdb.node.groups.pulling.puller import Puller
from chronosdb.node.groups.pulling.server import PullServer
from chronosdb.node.groups.pulling.watcher import LeaseWatcher
from chronosdb.node.health.overview import Overview
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.metadata.upgrade import Finalizer
from chronosdb.node.monitoring.history import Histories
from chronosdb.node.monitoring.stats import Stats
from chronosdb.node.monitoring.timeline import Timelines
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.resources.budget import Budget
from chronosdb.node.schedules.schedules import Schedules
from chronosdb.node.splitting.splits import Splits


@dataclass(frozen=True, slots=True)
class Administration:
    """The components that serve requests for cluster status, membership changes and upgrades."""

    overview: Overview
    #: None on a standalone node.
    operations: Operations | None
    finalizer: Finalizer


@dataclass(frozen=True, slots=True, kw_only=True)
class Backend:
    """The components shared by all sessions of a node. Front ends must not use them directly."""

    clock: Clock
    broker: Broker
    metadata: Metadata
    transactions: Transactions
    consumers: Consumers
    groups: GroupAdmin
    controls: ControlAdmin
    coordinator: Coordinator
    offsets: OffsetStore
    kafka_transactions: KafkaTransactions
    placer: Placer
    key_places: KeyPlaces
    letters: DeadLetters
    backfill: Backfill
    stories: Stories
    reports: Reports
    running: RunningJobs
    waits: Waits
    withdrawer: Withdrawer
    restorer: Restorer
    eraser: Eraser
    puller: Puller
    pull_server: PullServer
    lease_watcher: LeaseWatcher
    schedules: Schedules
    splits: Splits
    stats: Stats
    timelines: Timelines
    histories: Histories
    admin: Administration
    exporter: Exporter
    accounts: Accounts
    schedule_owners: ScheduleOwners
    routes: RouteFinder
    webhooks: WebhookAdmin
    #: Whether the node may lead partitions.
    has_lease: Callable[[], bool]
    #: Whether the node has lost touch with its cluster's majority.
    is_cut_off: Callable[[], bool]
    #: The memory for output that clients have not read yet.
    output: Budget
    #: The memory for requests that are arriving or await a response.
    input: Budget
