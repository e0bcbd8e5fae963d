"""A member's subscription on one node, restored after each reconnect."""

from collections.abc import Callable
from functools import partial
from typing import Final

import anyio
from anyio.lowlevel import checkpoint_if_cancelled

from chronosdb.client.consuming.attachment import MAX_RUNS, Attachment, Source, SubscriptionOptions
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.resuming import Resumer
from chronosdb.client.consuming.runs import decode_runs
from chronosdb.client.consuming.starts import Starts
from chronosdb.client.consuming.window import Window
from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.connection import Push
from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.network.leader_cache import Partition
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, ConnectionLost, NotFound
from chronosdb.wire.limits import MAX_CREDITS

#: The longest pause after a failed connection. It is short, because connecting has its own backoff.
_RECONNECT_POLL_S: Final = 0.1


class NodeSubscription:
    """A consumer's subscription on one node. It adds received events to the consumer's buffer.

    If the connection is lost, this node's events are dropped from the buffer and later redelivered.
    """

    def __init__(
        self,
        cluster: Cluster,
        address: str,
        *,
        number: int,
        options: SubscriptionOptions,
        inbox: Inbox,
        resumer: Resumer,
        changed: Callable[[], None],
    ) -> None:
        self.account = inbox.credits.add()
        #: Cancel this to stop `keep`.
        self.scope = anyio.CancelScope()
        #: Set from sending Subscribe until it is rejected or the connection is lost.
        self.attachment: Attachment | None = None
        #: Whether the node confirmed the subscription. Invariant: implies an `attachment`.
        self.confirmed = False
        #: Whether a Recall request is in flight.
        self.recalling = False
        #: Why the last attempt to subscribe failed.
        self.last_error: ChronosError | None = None
        self._cluster = cluster
        self._address = address
        self._number = number
        self._options = options
        self._inbox = inbox
        self._resumer = resumer
        #: Called when `confirmed` changes.
        self._changed = changed

    async def keep(self) -> None:
        """Keep the subscription on this node alive, subscribing again after each lost connection.

        This runs until it is cancelled or a non-retryable error is raised.
        """
        with self.scope:
            while True:
                attachment = await self._attach()
                await attachment.connection.lost.wait()
                self.detach()

    def detach(self) -> None:
        """Stop receiving events from this node, and drop those already buffered from it."""
        if self.attachment is None:
            return
        self.attachment.connection.unbind(self._number)
        self.attachment.detached = True
        self.attachment = None
        self._inbox.drop(self.account)
        if self.confirmed:
            self.confirmed = False
            self._changed()

    def leave(self, cause: m.ReleaseCause = "interrupted") -> ResponseFuture | None:
        """Unsubscribe from this node for good, and return the future of its response, if any.

        The events that the application has not settled are released with `cause`. The buffered ones
        are dropped, and the node redelivers them.
        """
        reply = None if self.attachment is None else self._unsubscribe(self.attachment, cause)
        self.scope.cancel()
        self.detach()
        self._inbox.credits.remove(self.account)
        return reply

    def _unsubscribe(self, attachment: Attachment, cause: m.ReleaseCause) -> ResponseFuture:
        for chunk in self._inbox.leases:
            if chunk.attachment is attachment:
                chunk.is_recalled = True
                chunk.release(chunk.held(), cause)
        return attachment.unsubscribe()

    @property
    def has_leases(self) -> bool:
        """Whether the application has events whose leases would end by leaving this node."""
        attachment = self.attachment
        if attachment is None:
            return False
        return any(chunk.attachment is attachment and chunk.held() for chunk in self._inbox.leases)

    def stop_deliveries(self) -> None:
        """Take back the node's unused credits, while staying subscribed for acks and renewals."""
        if self.attachment is not None:
            self.attachment.recall(MAX_CREDITS)

    def report_idle(self) -> None:
        """Tell the node that the application waits for events."""
        if self.confirmed and self.attachment is not None:
            self.attachment.report_idle()

    def return_credits(self) -> None:
        """Grant the node its share of freed flow-control credits, so it can send more events."""
        if self._inbox.closing.is_set:
            return
        if self.confirmed and (count := self._inbox.credits.next_grant(self.account)):
            assert self.attachment is not None
            self.attachment.grant(count)

    async def recall(self) -> None:
        """Ask this node to give back unused flow-control credits if other nodes need them."""
        attachment = self.attachment
        excess = self._inbox.credits.excess(self.account)
        if attachment is None or not self.confirmed or self.recalling or not excess:
            return
        self.recalling = True
        try:
            reply = await attachment.recall(excess).wait(m.Recalled)
            if attachment is self.attachment:
                self._inbox.credits.recalled(self.account, min(reply.credits, excess))
        finally:
            self.recalling = False

    async def _attach(self) -> Attachment:
        """Subscribe, retrying transient errors indefinitely."""
        for delay_s in self._cluster.retry.delays_s():
            try:
                connection = await self._cluster.node(self._address)
                await checkpoint_if_cancelled()  # `leave` may have been called meanwhile.
                inbox = self._inbox
                return await self._subscribe(
                    Attachment(
                        connection, self._number, self.account, inbox.refusals, inbox.uncounted_s
                    )
                )
            except ChronosError as error:
                self.detach()
                if not error.retryable and not await self._is_lagging(error):
                    raise
                self.last_error = error
                is_down = isinstance(error, ConnectionLost)
                await anyio.sleep(min(delay_s, _RECONNECT_POLL_S) if is_down else delay_s)
        raise AssertionError("unreachable: the backoff sequence is infinite")

    def _receive(self, attachment: Attachment, message: Push) -> None:
        """Handle a message that the node pushes: a delivery, or a request about earlier ones."""
        if isinstance(message, m.Deliver):
            self._take_delivery(attachment, message)
        elif isinstance(message, m.Sharing):
            self._note_sharing(attachment, message)
        elif isinstance(message, m.KeepsHistory):
            attachment.keeps_history = message.is_kept
        elif isinstance(message, m.TakenBack):
            self._drop_taken_back(attachment, message.first)
        elif isinstance(message, m.Inquire) and message.stop:
            source = Source(message.partition, message.since_ms)
            self._inbox.stop(source, decode_runs(memoryview(message.stop)))
        elif isinstance(message, m.Inquire):
            self._answer(attachment, message)
        elif isinstance(message, m.Reclaim):
            # In an ordered group, the partition has moved to another member.
            self._inbox.share(message.partition, keep_half=self._options.mode != "ordered")
            self._note_returned(attachment)
        else:
            # This is `AskLeases`, so the node leads the partition. Note that, because acks go to
            # the cached leader, and a client that was disconnected has missed the notice of the
            # change.
            partition = Partition(self._options.topic, message.partition)
            self._cluster.note_leader(partition, attachment.connection)
            self._resumer.answer(attachment, message)
            if self._inbox.leases.orphans:
                self._changed()  # The former leader may not be needed any more.
            self._inbox.on_freed()

    async def _subscribe(self, attachment: Attachment) -> Attachment:
        """Subscribe on a new connection, and wait for the node's confirmation."""
        connection = attachment.connection
        if self._options.slots:
            attachment.starts = Starts(
                connection, self._number, attachment.clock, self._inbox.notify
            )
        # Set up first: deliveries can arrive in the same read as the confirmation.
        self.attachment = attachment
        granted = 0 if self._inbox.closing.is_set else self._inbox.credits.attach(self.account)
        receive = partial(self._receive, attachment)
        leave = partial(self._unsubscribe, attachment, "interrupted")
        await attachment.subscribe(
            self._options, granted, receive, leave, holds_nothing=self._resumer.holds_nothing
        ).wait(m.Done)
        if self.attachment is attachment:  # False if `leave` was called meanwhile.
            self.confirmed = True
            self._inbox.on_sharing()
            self._inbox.maybe_idle.set()
            self._changed()
            self.return_credits()
        return attachment

    def _take_delivery(self, attachment: Attachment, message: m.Deliver) -> None:
        attachment.idle = False
        age_s = attachment.clock.observe(message.sent_ms, attachment.connection.received_s)
        attachment.age_s = age_s
        attachment.note_delivery(len(message.batch))
        self._resumer.receive(message, attachment)
        if (starts := attachment.starts) is not None:
            # The attempts are two bytes each, so this counts the events.
            starts.received += len(message.attempts) // 2
            starts.note_delivery(age_s)
            if attachment.window is not None:
                attachment.window.note_delivery(starts.received)
        self._inbox.outdate_windows()

    def _note_sharing(self, attachment: Attachment, message: m.Sharing) -> None:
        changed = self._inbox.outdate_windows
        window = attachment.window or Window(attachment.connection, self._number, changed)
        attachment.window = window
        window.note_sharing(message)
        changed()
        if message.has_events is None:
            self._inbox.on_sharing()

    def _drop_taken_back(self, attachment: Attachment, first: int) -> None:
        """Drop the events that the node took back from this silent consumer, and confirm it."""
        if attachment.starts is not None:
            self._inbox.drop_from(attachment.starts, first)
            attachment.starts.confirm_taken_back()
            self._note_returned(attachment)

    def _note_returned(self, attachment: Attachment) -> None:
        """Ask for events again, after some have gone back to the node."""
        attachment.idle = False
        self._inbox.maybe_idle.set()
        self.return_credits()

    def _answer(self, attachment: Attachment, inquiry: m.Inquire) -> None:
        """Tell the node which events have not started, after releasing them if it asks for that."""
        if inquiry.release:
            self._inbox.recall(inquiry.partition)
            self._note_returned(attachment)
        buffered = self._inbox.unstarted(self.account, inquiry.partition)
        now_s = attachment.connection.received_s
        running = [] if inquiry.release else self._inbox.running(inquiry.partition, now_s, MAX_RUNS)
        attachment.report_buffered(inquiry.serial, buffered, running)

    async def _is_lagging(self, error: ChronosError) -> bool:
        """Tell whether a NotFound only means that this node has not yet heard of the topic."""
        if not isinstance(error, NotFound):
            return False
        return await self._cluster.exists_elsewhere(Partition(self._options.topic, 0), error)
