"""Builds a node's components, starts them in order and stops them in reverse order."""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from typing import Final

import trio

from chronosdb.node.api.auth.accounts import Accounts
from chronosdb.node.api.auth.authenticator import Authenticator
from chronosdb.node.api.auth.expiry import token_notices
from chronosdb.node.api.auth.requirement import check_is_open, remember_logins
from chronosdb.node.api.auth.schedule_owners import ScheduleOwners
from chronosdb.node.api.backend import Backend
from chronosdb.node.api.kafka.placing import Placer
from chronosdb.node.api.kafka.routes import RouteFinder
from chronosdb.node.api.kafka.transactions import KafkaTransactions
from chronosdb.node.api.key_places import KeyPlaces
from chronosdb.node.api.locator import Locator
from chronosdb.node.api.restoring import Restorer
from chronosdb.node.api.service import Service
from chronosdb.node.api.transactions import Transactions
from chronosdb.node.app.clustered import ClusterMode
from chronosdb.node.app.kafka import KafkaListener
from chronosdb.node.app.mode import NodeMode
from chronosdb.node.app.relaying import Relaying
from chronosdb.node.app.standalone import StandaloneMode
from chronosdb.node.app.webhooks import WebhookSupport
from chronosdb.node.backup.exporter import Exporter
from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.lineage import Lineage
from chronosdb.node.broker.live_settings import LiveSettings
from chronosdb.node.broker.opener import PartitionDefaults, PartitionOpener
from chronosdb.node.broker.partition_context import partition_context
from chronosdb.node.broker.retention import Retention
from chronosdb.node.configuration.config import Config
from chronosdb.node.datadir.admin_token import read_admin_token
from chronosdb.node.datadir.bootstrap import bootstrap, check_may_found
from chronosdb.node.datadir.clock_file import ClockFile
from chronosdb.node.datadir.identity import Identity
from chronosdb.node.datadir.kafka_groups_file import KafkaGroupsFile
from chronosdb.node.datadir.markers import check_complete
from chronosdb.node.datadir.view_store import open_views
from chronosdb.node.fired.backfill import Backfill
from chronosdb.node.fired.dead_letters import DeadLetters
from chronosdb.node.fired.erasure import Eraser
from chronosdb.node.fired.reports import Reports
from chronosdb.node.fired.running import RunningJobs
from chronosdb.node.fired.stories import Stories
from chronosdb.node.fired.superseding import Superseder
from chronosdb.node.fired.waiting import Waits
from chronosdb.node.fired.withdrawing import Withdrawer
from chronosdb.node.frontends.http import server as http
from chronosdb.node.frontends.http.counts import RequestCounts
from chronosdb.node.frontends.http.exchange import App
from chronosdb.node.frontends.http.forwarded import with_forwarded_client
from chronosdb.node.frontends.http.guard import Guard
from chronosdb.node.frontends.http.lazy import LazyApplication
from chronosdb.node.frontends.http.probes import NodeEndpoints
from chronosdb.node.frontends.native.connection import Connection, ConnectionOptions, Turns
from chronosdb.node.frontends.native.relay import ConnectionRelay
from chronosdb.node.frontends.native.server import TLS_REQUIRED, Server
from chronosdb.node.groups.admin import GroupAdmin
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.controls import ControlAdmin
from chronosdb.node.groups.enforcing import ControlEnforcer
from chronosdb.node.groups.kafka.coordinator import Coordinator
from chronosdb.node.groups.kafka.offsets import OffsetStore
from chronosdb.node.groups.pulling.puller import Puller
from chronosdb.node.groups.pulling.server import PullServer
from chronosdb.node.groups.pulling.watcher import LeaseWatcher
from chronosdb.node.health.certificate import certificate_problems, tls_metrics
from chronosdb.node.health.clock_steps import clock_metrics, clock_notices, log_steps
from chronosdb.node.health.hot_partition import hot_partition_notices
from chronosdb.node.health.late_node import late_node
from chronosdb.node.health.look_ahead import look_ahead_problems
from chronosdb.node.health.overload import admission_metrics, overload_notices
from chronosdb.node.health.overview import Overview
from chronosdb.node.health.paused_restore import paused_restore_notices
from chronosdb.node.health.pinned_logs import PinnedLogs
from chronosdb.node.health.report import Check
from chronosdb.node.health.silent_members import silent_member_notices
from chronosdb.node.health.skipping import skipping_notices
from chronosdb.node.health.stalled_groups import stalled_groups
from chronosdb.node.health.storage import waiting_metric
from chronosdb.node.monitoring import log_output
from chronosdb.node.monitoring.history import Histories
from chronosdb.node.monitoring.loop_lag import LoopLag
from chronosdb.node.monitoring.loop_load import LoopLoad
from chronosdb.node.monitoring.metric import Metric, budget_metrics
from chronosdb.node.monitoring.prometheus import PrometheusExporter
from chronosdb.node.monitoring.stats import NodeDetails, Stats
from chronosdb.node.monitoring.timeline import Timelines
from chronosdb.node.partition.delivering.repeat_log import RepeatLog
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.trimming.limits import RetentionLimits
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.runtime.clocks.timekeeper import TimeOptions
from chronosdb.node.runtime.disk.threads import WorkerThreads
from chronosdb.node.runtime.environment import (
    Environment,
    Listeners,
    address_in_errors,
    advertised_address,
    bound_address,
)
from chronosdb.node.runtime.life_cycle import Deadline, Stage
from chronosdb.node.runtime.loop.driver import current_driver
from chronosdb.node.runtime.network.streams import Stream
from chronosdb.node.runtime.resources.budget import Budget
from chronosdb.node.runtime.scheduling.admission import PIPELINED
from chronosdb.node.schedules.schedules import Schedules
from chronosdb.node.scrub.scrubber import Scrubber
from chronosdb.node.splitting.loans import LoanCollector
from chronosdb.node.splitting.participant import Participant
from chronosdb.node.splitting.splits import Splits
from chronosdb.node.tls.node_tls import NodeTls
from chronosdb.raft import FeatureLevel
from chronosdb.sched import RetryPolicy
from chronosdb.wal import LogOptions
from chronosdb.wal.layout import DataDir
from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_FRAME_BYTES, PROTOCOL_VERSION

logger = logging.getLogger(__name__)

#: Logs leave one quarter of the disk reserve free for the metadata.
_FLOOR_SHARE: Final = 4


@dataclass(frozen=True, slots=True)
class StartedNode:
    """The identity and addresses of a running node."""

    identity: Identity
    #: The bound client address, with the actual port even if port 0 was configured.
    address: str
    #: The bound HTTP address, or None if HTTP is disabled.
    http: str | None

    @property
    def name(self) -> str:
        """The node id."""
        return self.identity.node_id


class Node:
    """One ChronosDB node."""

    def __init__(
        self, config: Config, env: Environment | None = None, *, supervisor_secret: bytes = b""
    ) -> None:
        self._config = config
        env = env or Environment(threads=WorkerThreads(async_fsync=config.async_fsync))
        self._env = env.watched()
        self.tls = NodeTls(self._env, config)
        self._kafka = KafkaListener(self._env, config, self.tls)
        self._webhooks = WebhookSupport(self._env, config)
        self._clock_file = ClockFile(self._env, config.data_dir)
        self._kafka_groups = KafkaGroupsFile(self._env, config.data_dir)
        self._stop = trio.Event()
        self.output = Budget(config.output_budget_bytes, "output_budget")
        self._input = Budget(config.input_budget_bytes, "input_budget")
        self.life = self._env.life
        self._health = NodeEndpoints(self.life)
        #: The HTTP API and the dashboard, without the checks of a `Guard`.
        self.application = LazyApplication(lambda: self.service, self._env)
        self.requests = RequestCounts()
        self.admission = self._env.admission
        guard = self.guarded(self.application, config)
        self._health.site = guard
        #: Builds an HTTP server for an application.
        self.http_server = partial(
            http.Server,
            tls=self.tls.acceptor,
            idle_timeout_ms=config.http_idle_timeout_ms,
            output=self.output,
            clock=env.clock,
        )
        # A worker's own port takes its supervisor's probes, whose handshakes must not wait.
        self.http = self.http_server(
            with_forwarded_client(self._health, supervisor_secret),
            pacing=None if supervisor_secret else guard.pacing,
        )
        #: The server of the clients' HTTP connections. A worker replaces it before `run`.
        self.http_entrance = self.http
        #: Awaited in a stop, when the node has finished its requests and still serves its peers.
        self.after_requests: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        self._http_address: str | None = None
        self._admin_token: str | None = None
        #: Further sources of problems for the status. Add them before `run`.
        self.checks: list[Check] = []
        #: None until startup has determined whether the node is standalone.
        self.mode: NodeMode | None = None
        #: The client operations; None until startup has built them.
        self.service: Service | None = None
        self.relay: ConnectionRelay | None = None

    def guarded(self, app: App, config: Config) -> Guard:
        """Put the checks and the pacing of this node before an HTTP application."""
        hold = self._env.forwarding
        return Guard(app, config, self.tls.covers, self.requests, self.admission, hold=hold)

    def stop(self) -> None:
        """Begin a graceful stop; `run` returns when it is done."""
        self._stop.set()

    async def run(
        self, task_status: trio.TaskStatus[StartedNode] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until stopped.

        Raises:
            Locked: another process is using the data directory.
            ConfigError: the settings do not match the data directory's setup or node id.
            LogCorrupt: durable data is corrupt; nothing was changed.
            LogFailed: the disk failed while serving.
            RemovedFromCluster: this node has been removed from its cluster.
            OSError: an address or directory is unavailable.
        """
        env = self._env
        config = self._config
        env.disk_watch.now_s = trio.lowlevel.current_clock().current_time
        self._admin_token = read_admin_token(env.disk, config.admin_token_file)
        data_dir = DataDir(config.data_dir)
        if not env.disk.exists(data_dir.raft):  # Before anything is created below a mount point.
            check_may_found(config)
        for directory in (data_dir.path, data_dir.partitions, data_dir.raft):
            env.disk.mkdir(directory)
        lock = env.disk.lock(data_dir.lock)
        try:
            check_complete(env.disk, data_dir.path)
            identity, bootstrap_record = bootstrap(env, data_dir, config)
            self._guard_clock(in_cluster=bootstrap_record is not None)
            with open_views(env, data_dir, config.views_write_buffer_bytes) as views:
                opener = PartitionOpener(env, data_dir, views, _partition_defaults(config))
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._cancel_startup_on_stop, nursery.cancel_scope)
                    nursery.start_soon(env.clock.watch)
                    nursery.start_soon(opener.loop.run)
                    nursery.start_soon(self.output.run)
                    nursery.start_soon(self._input.run)
                    self.tls.start_reloading(nursery)
                    self.admission.has_ready_work = opener.loop.has_ready_work
                    await self._listen_http(nursery)
                    mode: NodeMode
                    if bootstrap_record is None:
                        mode = StandaloneMode(env, config, identity, opener, data_dir.raft)
                    else:
                        mode = await ClusterMode.open(
                            env, config, bootstrap_record, opener, data_dir.raft, tls=self.tls
                        )
                    self.mode = mode
                    await nursery.start(mode.run)
                    await self._serve(identity, mode, opener, task_status)
                    nursery.cancel_scope.cancel()
        finally:
            lock.release()

    async def _listen_http(self, nursery: trio.Nursery) -> None:
        config = self._config
        if config.http is not None:
            self._http_address = await self.http.start(nursery, config.http)
            self._webhooks.bound.append(self._http_address)
            logger.info("health and metrics are at %s", self._http_address)
        if config.http_probes is not None:
            probes = self.http_server(self._health.serve_probe)
            self._webhooks.bound.append(await probes.start(nursery, config.http_probes))

    def _guard_clock(self, *, in_cluster: bool) -> None:
        options = TimeOptions(
            max_skew_ms=self._config.max_clock_skew_ms,
            hold_ms=self._config.clock_step_hold_ms,
            trust_after_ms=self._config.clock_trust_after_ms,
            in_cluster=in_cluster,
        )
        self._env.clock.guard(options, *self._clock_file.read())

    async def _track_clock(self, nursery: trio.Nursery) -> None:
        """Begin to save the time and to log its steps, now that it is known."""
        await self._clock_file.save()
        nursery.start_soon(self._clock_file.run)
        log_steps(self._env.clock)

    async def _serve(
        self,
        identity: Identity,
        mode: NodeMode,
        opener: PartitionOpener,
        task_status: trio.TaskStatus[StartedNode],
    ) -> None:
        """Serve clients until stopped, then shut down gracefully."""
        config = self._config
        listeners = await self._listen()
        bound = bound_address(listeners[0], str(config.listen))
        address = str(config.advertise or advertised_address(listeners[0], str(config.listen)))
        broker = Broker(mode.metadata, mode.partition_manager, opener, mode.fanout)
        turns = Turns(opener.loop.senders, self.admission.gate("native", PIPELINED))
        server = self._server(identity, mode, address if mode.fanout.has_peers else "", turns)
        load = LoopLoad(opener.loop.senders, opener.loop.lateness)
        backend = self._backend(identity, mode, broker, server, load)
        self.service = self._health.service = Service(backend, self._authenticator(mode, backend))
        scheduler = backend.schedules.scheduler
        overview = backend.admin.overview
        scrubber = self._scrubber(mode, overview)
        self._add_checks(backend, identity, load)
        partition_tasks = self._partition_tasks(mode, backend, opener, server)
        splitting = Participant(
            self._env, mode.metadata, broker, opener, mode.fanout, bytes_per_s=config.catch_up_bytes
        )
        async with trio.open_nursery() as nursery:
            for task in (self.service.run, *partition_tasks, backend.coordinator.run):
                nursery.start_soon(task)
            nursery.start_soon(self._run_history, mode, backend)
            if (driver := current_driver()) is not None:
                nursery.start_soon(load.run, driver)
            if config.http is not None:
                nursery.start_soon(self._run_metrics, mode, backend, server, scrubber, load)
            drained = trio.Event()
            ended = trio.Event()
            await mode.register_incarnation(address)
            self._check_logins(nursery, mode)
            await nursery.start(_run_broker, broker, drained)
            await mode.start_heartbeats()
            await self._track_clock(nursery)
            backend.coordinator.restore(self._kafka_groups.take())
            nursery.start_soon(scheduler.run)
            nursery.start_soon(mode.run_services, backend.consumers)
            nursery.start_soon(_run_server, server, self.tls.wrap(listeners, TLS_REQUIRED), ended)
            nursery.start_soon(self._kafka.run, self.service, opener.loop.senders)
            self._webhooks.start(nursery, self.service)
            self._begin_serving(identity, mode)
            # A cluster's node exits instead, so that the others take over.
            mode.metadata.waits_for_space = mode.is_standalone
            if not mode.partition_manager.deferred() or await self._has_opened_all(broker):
                for task in (splitting.run, backend.splits.run, scrubber.run):
                    nursery.start_soon(task)
                self.life.finish_start()
                logger.info("node %s serves on %s", identity.node_id, bound)
                task_status.started(StartedNode(identity, bound, self._http_address))
            await self._stop.wait()
            await self._shut_down(mode, backend, opener, server, drained=drained, ended=ended)
            nursery.cancel_scope.cancel()

    async def _has_opened_all(self, broker: Broker) -> bool:
        """Wait until every stored partition is open. Return False if the node is stopped first."""

        async def give_up() -> None:
            await self._stop.wait()
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(give_up)
            await broker.wait_for_deferred()
            nursery.cancel_scope.cancel()
        return not self._stop.is_set()

    async def _shut_down(
        self,
        mode: NodeMode,
        backend: Backend,
        opener: PartitionOpener,
        server: Server,
        *,
        drained: trio.Event,
        ended: trio.Event,
    ) -> None:
        """Take the steps of `life_cycle.py`.

        `drained` and `ended` are set when the broker and the server have.
        """
        life = self.life
        life.drain(self._config.shutdown_timeout_ms / 1000)
        self.http_entrance.drain()
        with trio.move_on_at(life.deadline_s(Deadline.REQUESTS)):
            await self._finish_work(mode)
            await self._close_kafka(mode, backend.coordinator)
            await self.after_requests()
        await life.end()
        with opener.loop.closing.until(life.deadline_s(Deadline.EXIT)):
            server.refuse()
            await mode.leave()
            backend.schedules.scheduler.stop()
            backend.broker.stop()
            await drained.wait()
            await opener.loop.close()
            server.stop("the node is shutting down")
            await ended.wait()
            await self._clock_file.save()

    async def _finish_work(self, mode: NodeMode) -> None:
        """Hand over the leaderships, close the HTTP port, and finish webhook calls and requests."""
        if mode.is_standalone:  # No other node could serve its clients meanwhile.
            await self._webhooks.stop()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._webhooks.stop)
            await mode.transfer_leadership()
            self.life.is_closing = True
            await self.http_entrance.close(in_cluster=not mode.is_standalone)

    async def _close_kafka(self, mode: NodeMode, coordinator: Coordinator) -> None:
        """Close the Kafka port as late as possible, since its groups move only when the node leaves."""
        await self._kafka.close()
        if mode.is_standalone:
            await self._kafka_groups.save(coordinator.give_up())
        else:
            await coordinator.hand_over()

    def _add_checks(self, backend: Backend, identity: Identity, load: LoopLoad) -> None:
        overview = backend.admin.overview
        broker = backend.broker
        overview.busy = load.busy
        for check in self.checks:
            overview.add_check(check)
        overview.add_check(partial(late_node, load.lateness, load.busy))
        overview.add_check(partial(hot_partition_notices, broker.open_partitions, load.busy))
        overview.add_check(partial(overload_notices, self.admission, backend.metadata))
        overview.add_check(partial(look_ahead_problems, broker))
        overview.add_check(partial(clock_notices, self._env.clock))
        if (files := self.tls.files) is not None:
            overview.add_check(
                partial(certificate_problems, files, self._env.clock, identity.node_id)
            )
        overview.add_check(PinnedLogs(broker))
        overview.add_check(partial(stalled_groups, self._env, broker, backend.metadata))
        overview.add_check(partial(silent_member_notices, backend.consumers))
        overview.add_check(partial(paused_restore_notices, backend.metadata))
        overview.add_check(partial(skipping_notices, backend.schedules.scheduler.overlaps))
        users = backend.accounts, backend.metadata
        overview.add_check(partial(token_notices, *users, self._env.clock, identity.node_id))

    def _begin_serving(self, identity: Identity, mode: NodeMode) -> None:
        def disk_fault() -> str:
            if self._env.disk_watch.is_stalled():
                return "DISK STALLED"
            return "DISK SLOW" if mode.has_slow_disk() else ""

        self._health.disk_fault = disk_fault
        self._health.has_lease = mode.may_lead
        self._health.in_sync = lambda: (
            mode.metadata.view.is_in_sync(identity.node_id) and not mode.is_rebuilding()
        )
        self.life.serve()

    async def _run_history(self, mode: NodeMode, backend: Backend) -> None:
        """Keep the last hour's activity, if an HTTP port of this node or another can show it."""
        if self._config.http is not None or mode.fanout.has_peers:
            await backend.histories.run()

    def _partition_tasks(
        self, mode: NodeMode, backend: Backend, opener: PartitionOpener, server: Server
    ) -> list[Callable[[], Awaitable[None]]]:
        """Connect retention, topic settings and group controls to partitions; return their tasks."""
        broker = backend.broker
        clock = self._env.clock
        senders = opener.loop.senders
        retention = Retention(self._env, broker, mode.may_lead)
        settings = LiveSettings(mode.metadata, opener.defaults, retention.wake)
        enforcer = ControlEnforcer(
            mode.fanout.me, broker, mode.metadata, backend.consumers, agenda=senders, clock=clock
        )
        repeats = RepeatLog()
        grace_rules = backend.consumers.grace_rules
        grace_rules.reachable_s = lambda: self.life.reachability.since_s
        grace_rules.may_be_unnoticed = self.life.reachability.may_be_unnoticed
        grace_rules.lists_leases = lambda: mode.metadata.view.feature_level >= FeatureLevel.V10
        opener.context = partial(partition_context, mode.metadata, grace_rules, repeats)
        clock.on_step.append(broker.review_times)
        loans = LoanCollector(broker, backend.consumers)
        _install_hooks(backend, settings, enforcer, loans, server)
        parts = retention, settings, enforcer, backend.kafka_transactions, loans, repeats
        return [part.run for part in parts]

    async def _listen(self) -> Listeners:
        """Bind the native and Kafka client ports, and return the native listeners."""
        listen = self._config.listen
        with address_in_errors(str(listen)):
            listeners = await self._env.network.listen(listen.host, listen.port)
        await self._kafka.bind()
        self._webhooks.bound += (bound_address(one, str(listen)) for one in listeners)
        return listeners

    async def _cancel_startup_on_stop(self, scope: trio.CancelScope) -> None:
        """Cancel startup if the node is stopped, as while it waits for peers or disk space."""
        await self._stop.wait()
        if self.life.stage is Stage.STARTING:
            await self.life.end()
            scope.cancel()

    async def _run_metrics(
        self, mode: NodeMode, backend: Backend, server: Server, scrubber: Scrubber, load: LoopLoad
    ) -> None:
        """Enable `/metrics` and measure event loop lag until cancelled."""

        async def extra_metrics() -> list[Metric]:
            return [
                *await mode.metrics(),
                *scrubber.metrics(),
                *tls_metrics(self.tls),
                *self._webhooks.metrics(),
                waiting_metric(self._env.disk_watch),
                *self._kafka.metrics(),
                self.requests.metric(),
                *budget_metrics(self._input, self.output),
                *(self.service.metrics() if self.service else ()),
                *([self.relay.metric()] if self.relay else ()),
                *load.metrics(),
                *admission_metrics(self.admission),
                *clock_metrics(self._env.clock),
                *log_output.metrics(),
                *await backend.admin.overview.metrics(),
            ]

        loop_lag = LoopLag()
        self._health.metrics = PrometheusExporter(
            self._env,
            backend.broker,
            version=version("chronosdb"),
            traffic=server.traffic,
            loop_lag=loop_lag,
            extra_metrics=extra_metrics,
        )
        await loop_lag.run()

    def _check_logins(self, nursery: trio.Nursery, mode: NodeMode) -> None:
        """Call this once the metadata is current, and before any client is served."""
        if self._admin_token is not None:
            nursery.start_soon(remember_logins, mode.metadata)
        elif not self._config.allow_anonymous:
            check_is_open(mode.metadata.view)

    def _authenticator(self, mode: NodeMode, backend: Backend) -> Authenticator | None:
        if self._admin_token is not None:
            return Authenticator(
                self._admin_token, backend.accounts, mode.metadata, self._env.clock
            )
        if backend.accounts.directory.users:
            logger.warning("users exist, but without admin_token_file any client may do anything")
        return None

    def _scrubber(self, mode: NodeMode, overview: Overview) -> Scrubber:
        scrubber = Scrubber(
            self._env,
            self._config.data_dir,
            mode.scrub_targets,
            bytes_per_s=self._config.scrub_rate_bytes,
            interval_ms=self._config.scrub_interval_ms,
        )
        overview.add_check(scrubber.problems)
        return scrubber

    def _coordinator(self, mode: NodeMode, consumers: Consumers) -> Coordinator:
        return Coordinator(mode.metadata, mode.fanout, consumers, mode.may_lead, self._env.random)

    def _backend(
        self, identity: Identity, mode: NodeMode, broker: Broker, server: Server, load: LoopLoad
    ) -> Backend:
        env = self._env
        metadata = mode.metadata
        fanout = mode.fanout
        grace_ms = self._config.lease_grace_ms
        consumers = Consumers(broker, mode.owners, grace_ms, self._config.reconnect_grace_ms)
        coordinator = self._coordinator(mode, consumers)
        schedules = Schedules(env, metadata, broker, fanout, mode.scheduler_leadership)
        accounts = Accounts(metadata, env.clock)
        groups = GroupAdmin(broker, consumers, coordinator, fanout, env.clock)
        controls = ControlAdmin(broker, metadata, consumers, fanout)
        webhooks = self._webhooks.admin(mode, broker, groups, controls, accounts)
        (admin := mode.administration()).overview.add_check(webhooks.targets.problems)
        details = NodeDetails(identity, self._config.data_dir, env.clock.now_ms())
        has_kafka = self._config.kafka_listen is not None
        is_alone = mode.is_standalone
        locator = Locator(broker, metadata, fanout, has_kafka=has_kafka)
        offsets = OffsetStore(broker, metadata, fanout, consumers, coordinator)
        stories = Stories(broker, consumers, running := RunningJobs(consumers), env.clock)
        withdrawer = Withdrawer(broker, consumers, stories)
        return Backend(
            clock=env.clock,
            broker=broker,
            metadata=metadata,
            transactions=Transactions(broker, locator, Superseder(withdrawer), env.clock.now_ms),
            consumers=consumers,
            groups=groups,
            controls=controls,
            coordinator=coordinator,
            offsets=offsets,
            placer=(placer := Placer(broker, fanout, env.clock.now_ms)),
            kafka_transactions=KafkaTransactions(env, broker, locator, placer, offsets),
            key_places=KeyPlaces(broker, fanout),
            letters=(letters := DeadLetters(broker, consumers, metadata)),
            backfill=Backfill(broker, metadata, letters),
            stories=stories,
            reports=Reports(broker, consumers, running),
            running=running,
            waits=Waits(broker, metadata, fanout, stories, env),
            withdrawer=withdrawer,
            restorer=Restorer(broker, metadata, locator),
            eraser=Eraser(broker, fanout, withdrawer),
            puller=Puller(broker, metadata, fanout, env, self.output),
            pull_server=PullServer(env.clock, broker, consumers, fanout, mode.may_lead),
            lease_watcher=LeaseWatcher(broker, metadata, fanout, env.life, grace_ms),
            schedules=schedules,
            splits=Splits(metadata, broker, fanout, is_one_machine=is_alone, has_kafka=has_kafka),
            stats=Stats(env, broker, details, server.traffic, load.busy),
            timelines=Timelines(broker, metadata, fanout, env.clock.now_ms),
            histories=Histories(broker, metadata, fanout, env.clock.now_ms),
            admin=admin,
            exporter=Exporter(identity.cluster_id, metadata, broker, env.heavy),
            accounts=accounts,
            schedule_owners=ScheduleOwners(metadata, schedules, accounts),
            routes=RouteFinder(identity.cluster_id, metadata, fanout, self._kafka.address),
            webhooks=webhooks,
            has_lease=mode.may_lead,
            is_cut_off=mode.is_cut_off,
            output=self.output,
            input=self._input,
        )

    def _server(self, identity: Identity, mode: NodeMode, address: str, turns: Turns) -> Server:
        """Build the server that accepts client connections.

        `address` is the address advertised to clients. It is empty on a standalone node.
        """
        config = self._config
        options = ConnectionOptions(
            config.max_inflight_bytes,
            config.handshake_timeout_ms / 1000,
            config.idle_timeout_ms / 1000,
        )
        relaying = Relaying(mode, is_on=config.relay_clients)
        relay = self.relay = ConnectionRelay(relaying.open_tunnel, self._input, self.output)

        def welcome() -> m.Welcome:
            return m.Welcome(
                PROTOCOL_VERSION,
                identity.cluster_id,
                identity.node_id,
                self._env.clock.cluster_ms(),
                MAX_FRAME_BYTES,
                address,
                self._env.supported_level,
                mode.metadata.view.instance,
                config.max_clock_skew_ms,
            )

        def connect(stream: Stream) -> Connection:
            assert self.service is not None
            return Connection(stream, self.service, welcome, options, turns, relay=relay)

        server = Server(connect, config.max_connections, self.admission.handshake_gate("native"))
        relaying.accept(server.serve_relayed)
        return server


def _install_hooks(
    backend: Backend,
    settings: LiveSettings,
    enforcer: ControlEnforcer,
    loans: LoanCollector,
    server: Server,
) -> None:
    """Subscribe the node's components to partition lifecycle events."""
    lineage = Lineage()

    def led(partition: Partition) -> None:
        lineage.led(partition)
        partition.review_time()
        backend.broker.relay.watch(partition)
        backend.kafka_transactions.watch(partition)
        settings.add(partition)
        enforcer.led(partition)
        loans.led(partition)
        backend.running.led(partition)
        backend.backfill.led(partition)
        backend.consumers.led(partition)

    def deposed(partition: Partition) -> None:
        lineage.deposed(partition)
        settings.remove(partition)
        enforcer.deposed(partition)
        backend.backfill.deposed(partition)
        backend.consumers.deposed(partition)

    hooks = backend.broker.hooks
    hooks.on_opened = backend.schedules.scheduler.load_occurrences
    hooks.on_led = led
    hooks.on_deposed = deposed
    hooks.on_leaders_changed = server.leaders_changed


async def _run_broker(
    broker: Broker, drained: trio.Event, task_status: trio.TaskStatus[None]
) -> None:
    await broker.run(task_status)
    drained.set()


async def _run_server(server: Server, listeners: Listeners, ended: trio.Event) -> None:
    await server.run(listeners)
    ended.set()


def _partition_defaults(config: Config) -> PartitionDefaults:
    return PartitionDefaults(
        log=LogOptions(
            segment_bytes=config.segment_bytes,
            max_record_bytes=min(LogOptions().max_record_bytes, config.segment_bytes // 2),
            disk_reserve_bytes=config.disk_reserve_bytes,
            disk_floor_bytes=config.disk_reserve_bytes // _FLOOR_SHARE,
        ),
        commit=CommitOptions(
            fsync=config.fsync,
            fsync_interval_ms=config.fsync_interval_ms,
            tick_ms=config.tick_ms,
            checkpoint_bytes=config.checkpoint_bytes,
            checkpoint_interval_ms=config.checkpoint_interval_ms,
            erasure_delay_ms=config.erasure_delay_ms,
            dedup_window_ms=config.dedup_window_ms,
            max_delay_ms=config.max_delay_ms,
            max_pending=config.max_pending,
            group_bytes=min(CommitOptions().group_bytes, config.segment_bytes // 8),
        ),
        retry=RetryPolicy(
            max_attempts=config.max_attempts,
            ack_timeout_ms=config.ack_timeout_ms,
            backoff_ms=config.backoff_ms,
            backoff_max_ms=config.backoff_max_ms,
            max_waiting=config.max_waiting_deliveries,
        ),
        retention=RetentionLimits(config.retention_ms, config.retention_bytes),
        cache_bytes=config.record_cache_bytes,
        timer_bytes=config.memory_budget_bytes,
        filter_bytes=config.dedup_cache_bytes,
        cursor_bytes=config.cursor_budget_bytes,
        wheel_size=config.wheel_size,
        replication=config.replication,
    )
