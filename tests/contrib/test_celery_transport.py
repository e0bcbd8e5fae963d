"""The Celery transport through kombu's own API, against a real node."""

import datetime as dt
import time
from contextlib import ExitStack, suppress
from uuid import uuid4

import pytest
from kombu import Connection, Exchange, Queue
from kombu.exceptions import ChannelError, OperationalError

from chronosdb.client import InvalidArgument, Timeout
from chronosdb.client.sync import connect
from chronosdb.contrib.celery import broker, mailboxes, queues
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.storing import store
from tests.contrib.celery_support import close_clients
from tests.contrib.conftest import running_node
from tests.process.harness import free_port
from tests.support.soak import soak
from tests.support.waiting import blocking_until as until

pytestmark = pytest.mark.long

JOBS = Queue("jobs")
TOMORROW = (dt.datetime.now(dt.UTC) + dt.timedelta(days=1)).isoformat()


@pytest.fixture(autouse=True)
def _clients():
    yield
    close_clients()


@pytest.fixture
def connection(server, name):
    with Connection(f"chronos://{server}/{name}") as opened:
        yield opened


@pytest.fixture(scope="module")
def db(server):
    with connect(server) as client:
        yield client


def send(connection, body, queue=JOBS, **options):
    connection.Producer().publish(body, routing_key=queue.name, declare=[queue], **options)


def task(task_id, eta=None, **headers):
    return {"task": "t", "id": task_id, "eta": eta, **headers}


def pending(db, topic):
    return sorted(one.json()["body"] for one in db.pending(topic))


class Receiver:
    def __init__(self, connection, *queues, **options):
        self._connection = connection
        self._messages = []
        self.consumer = connection.Consumer(
            list(queues) or [JOBS],
            connection.channel(),
            on_message=self._messages.append,
            **options,
        )
        self.consumer.consume()

    def next(self, timeout=20):
        with suppress(TimeoutError):
            self._connection.drain_events(timeout=timeout)
        return self._messages.pop() if self._messages else None

    def ack_all(self, count):
        payloads = []
        for _ in range(count):
            (message := self.next()).ack()
            payloads.append(message.payload)
        assert self.next(0.05) is None
        return payloads


def test_a_message_arrives_as_it_was_sent(connection):
    headers = {"when": dt.datetime(2030, 1, 1, tzinfo=dt.UTC), "raw": b"\xff"}
    send(connection, b"\x00\xff", headers=headers, correlation_id="c", priority=4)
    send(connection, {"text": "é" * 999}, compression="zlib", priority=4)
    receiver = Receiver(connection)
    first = receiver.next()
    second = receiver.next()
    assert first.body == b"\x00\xff"
    assert first.headers == headers
    assert second.payload == {"text": "é" * 999}
    assert first.properties == {"correlation_id": "c", "priority": 4, "delivery_mode": 2}
    assert first.delivery_info == {"exchange": "", "routing_key": "jobs", "redelivered": False}


def test_a_queue_has_a_group_and_retention_before_its_first_consumer(connection, db, name):
    send(connection, 1)
    assert db.group(f"{name}.jobs", "celery").mode == "shared"
    assert db.topic(f"{name}.jobs").settings["retention_ms"] == 86_400_000


@pytest.mark.parametrize("maximum", [None, soak(9)])
def test_a_backlog_is_taken_in_order_of_priority(connection, maximum):
    queue = Queue("jobs", max_priority=maximum)
    for priority in [3, 9, 0] * 15:
        send(connection, priority, queue, priority=priority)
    receiver = Receiver(connection, queue, prefetch_count=1)
    taken = []
    time.sleep(0.2)
    for _ in range(45):
        taken.append((message := receiver.next()).payload)
        time.sleep(0.01)  # The work, during which the client's buffer is refilled.
        connection.transport.broker().db.ping()  # A node that stalls refills nothing.
        message.ack()
    assert taken == sorted(taken, reverse=bool(maximum))


def test_the_prefetch_count_limits_unacked_messages_and_can_grow(connection):
    for number in range(40):
        send(connection, number)
    receiver = Receiver(connection, prefetch_count=2)
    assert [receiver.next().payload, receiver.next().payload, receiver.next(0.1)] == [0, 1, None]
    receiver.consumer.qos(prefetch_count=30)
    assert [receiver.next().payload for _ in range(28)] == list(range(2, 30))
    assert receiver.next(0.1) is None


def test_a_busy_consumer_buffers_little_of_each_queue(connection, db, name):
    many = [Queue(f"jobs{n}") for n in range(4)]
    receiver = Receiver(connection, *many, prefetch_count=1)
    send(connection, "long", many[0])
    assert receiver.next().payload == "long"
    for queue in many * 8:
        send(connection, "later", queue)

    def leased():
        groups = [db.group(f"{name}.{queue.name}", "celery") for queue in many]
        return [sum(row.leased for row in group.partitions) for group in groups]

    until(lambda: min(leased()) > 1)
    assert sum(leased()) <= 17


def test_an_idle_consumer_gets_what_a_busy_one_has_not_prefetched(connection):
    send(connection, "long")
    send(connection, "short")
    assert Receiver(connection, prefetch_count=1).next().payload == "long"
    with connection.clone() as other:
        assert Receiver(other, prefetch_count=1).next().payload == "short"


def test_requeueing_uses_no_attempts_and_rejecting_makes_a_dead_letter(connection, db, name):
    send(connection, 1, headers=task("a"))
    receiver = Receiver(connection)
    for _ in range(8):
        receiver.next().requeue()
    (message := receiver.next()).reject()
    assert message.delivery_info["redelivered"]
    assert [one.message_id for one in until(lambda: list(db.dlq.list(f"{name}.jobs")))] == ["a"]


def test_a_foreign_event_becomes_a_dead_letter(connection, db, name):
    receiver = Receiver(connection)
    for payload in (b"\xff", b"[]", b'{"body": 1}'):
        db.publish(f"{name}.jobs", payload)
    send(connection, "good")
    assert receiver.ack_all(1) == ["good"]
    until(lambda: sum("not a Celery" in one.reason for one in db.dlq.list(f"{name}.jobs")) == 3)


def test_a_cancelled_consumer_keeps_its_messages_until_its_channel_closes(connection):
    for number in range(3):
        send(connection, number)
    receiver = Receiver(connection, prefetch_count=2)
    first = receiver.next()
    second = receiver.next()
    receiver.consumer.cancel()
    with connection.clone() as other:
        successor = Receiver(other)
        assert successor.ack_all(1) == [2]
        first.ack()
        second.channel.close()
        assert successor.ack_all(1) == [1]


@pytest.mark.parametrize(("eta", "retries"), [(None, 1), (None, 0), ("2020-01-01T00:00:00Z", 0)])
@pytest.mark.parametrize("has_guards", [True, False])
def test_kombus_retry_after_a_lost_response_sends_once(
    connection, monkeypatch, eta, retries, has_guards
):
    if not has_guards:  # As when another task is in the way.
        monkeypatch.setattr(queues, "store_at_once", lambda *_, **__: False)
    publish = broker.Broker.publish
    losses = [Timeout("lost")] * 2

    def lossy(*arguments, **options):
        publish(*arguments, **options)
        if losses:
            raise losses.pop()

    monkeypatch.setattr(broker.Broker, "publish", lossy)
    for _ in range(2):
        send(connection, "same", headers=task("a", eta, retries=retries), retry=True)
        losses.append(Timeout("lost"))
    assert Receiver(connection).ack_all(2) == ["same", "same"]


def test_a_waiting_task_is_replaced_only_by_another_with_an_eta(connection, db, name):
    send(connection, "first", headers=task("a", TOMORROW))
    send(connection, "second", headers=task("a", TOMORROW))
    send(connection, "now", headers=task("a"))
    assert Receiver(connection).ack_all(1) == ["now"]
    assert [one.json()["body"] for one in db.pending(f"{name}.jobs")] == ["second"]


def test_a_schedule_replaces_only_one_of_the_same_task(connection, db, name):
    for body in ("remind", "close"):
        for version in "12":
            send(connection, body + version, headers=task("a", TOMORROW, task=body))
    assert pending(db, f"{name}.jobs") == ["close2", "remind2"]


def test_a_retry_replaces_nothing_and_is_not_replaced(connection, db, name):
    for body, retries in [("retry1", 1), ("schedule", 0), ("retry2", 1)]:
        send(connection, body, headers=task("a", TOMORROW, retries=retries))
    assert pending(db, f"{name}.jobs") == ["retry1", "retry2", "schedule"]


def test_senders_that_saw_the_same_finished_task_do_not_replace_each_other(connection, db, name):
    send(connection, "first", headers=task("a"))
    topic = f"{name}.jobs"
    seen = until(lambda: (one := db.get(topic, "a")).state == "fired" and one)

    class Late:
        """A client whose first look at the id came before the other sender's publish."""

        publish = db.publish
        replay = db.replay

        def __init__(self):
            self.looks = [seen]

        def get(self, topic, name, **_):
            return self.looks.pop() if name == "a" and self.looks else db.get(topic, name)

    for client, body in [(db, b"1"), (Late(), b"2")]:
        envelope = Envelope(body, None, None, task("a", TOMORROW, retries=1), {})
        store(client, topic, envelope, f"send-{body}")
    assert pending(db, topic) == ["1", "2"]


def test_a_band_is_created_at_its_first_use_and_reaches_a_running_consumer(connection, db, name):
    def topics():
        return [one.name for one in db.topics() if one.name.startswith(f"{name}.jobs")]

    receiver = Receiver(connection)
    assert topics() == [f"{name}.jobs"]
    send(connection, "low", priority=7)
    assert receiver.next(10).payload == "low"
    assert topics() == [f"{name}.jobs", f"{name}.jobs__p6"]


@pytest.mark.parametrize("exchange", ["", "shop"])
def test_a_queue_with_a_uuid_in_its_name_is_stored_once_it_gets_a_task(connection, exchange):
    queue = Queue(label := f"tenant-{uuid4()}", Exchange("shop", "topic"), label, expires=60)
    send(connection, 1, queue, headers=task("a"), exchange=exchange)
    close_clients()
    with connection.clone() as other:
        assert Receiver(other, queue).ack_all(1) == [1]


def test_the_length_includes_what_a_client_has_only_buffered(connection):
    for number in range(10):
        send(connection, number)
    Receiver(connection, prefetch_count=1).next()
    assert JOBS(connection).queue_declare(passive=True).message_count == 9
    assert JOBS(connection).purge() == 9


@pytest.mark.soak
def test_a_send_without_a_node_takes_one_timeout(tmp_path, monkeypatch):
    with running_node(tmp_path) as address:
        connection = Connection(f"chronos://{address}?timeout=1s")
        connection.ensure_connection(max_retries=20)
    pings = []
    monkeypatch.setattr(connection.transport.broker().db, "ping", lambda: pings.append(1))
    monkeypatch.setattr(broker, "_DOWN_S", 600)
    policy = {"max_retries": 3, "interval_start": 0, "interval_step": 0}
    with connection, pytest.raises(OperationalError):
        send(connection, 1, retry=True, retry_policy=policy)
    assert pings == []


def test_a_producer_routes_by_bindings_that_another_process_declared(connection):
    shop = Exchange("shop", "topic")
    queues = [Queue("mail", shop, "mail.*"), Queue("all", shop, "#")]
    for queue in queues:
        queue(connection).declare()
    close_clients()
    with connection.clone() as other:
        for key in ("mail.sent", "order.paid"):
            other.Producer().publish(key, exchange="shop", routing_key=key)
        assert [queue(other).queue_declare(passive=True).message_count for queue in queues] == [
            1,
            2,
        ]
        assert queues[1](other).delete() == 2
        with pytest.raises(ChannelError, match="no queue is bound"):
            other.Producer().publish(0, exchange="shop", routing_key="order.paid")


@pytest.mark.parametrize(
    ("action", "message"),
    [
        (lambda on: Exchange("x", "headers")(on).declare(), "direct, topic or fanout"),
        (lambda on: Queue("q", message_ttl=5)(on).declare(), "x-message-ttl"),
        (lambda on: Queue("q")(on).queue_declare(passive=True), "NOT_FOUND"),
        (lambda on: Exchange("x")(on).bind_to("y"), "between exchanges"),
        (lambda on: on.Producer().publish(1), "no routing key"),
        (lambda on: send(on, "x" * 5_000_000), "payload"),
    ],
)
def test_what_is_unsupported_raises(connection, action, message):
    with pytest.raises((ChannelError, NotImplementedError, InvalidArgument), match=message):
        action(connection)


def test_get_takes_one_message(connection):
    send(connection, "later", priority=9)
    send(connection, "first")
    queue = JOBS(connection)
    until(lambda: queue.queue_declare(passive=True).message_count == 2)
    (message := queue.get()).ack()
    assert message.payload == "first"
    assert queue.get(no_ack=True).payload == "later"
    assert queue.get() is None


def test_purge_discards_what_waits_and_what_a_stopped_consumer_had(connection):
    send(connection, "prefetched")
    Receiver(connection).next().channel.close()
    send(connection, "queued", priority=6)
    send(connection, "delayed", headers=task("a", TOMORROW))
    assert JOBS(connection).purge() == 3
    assert Receiver(connection).next(0.1) is None


def test_purge_leaves_a_running_consumer_its_message(connection):
    for number in range(30):
        send(connection, number)
    receiver = Receiver(connection, prefetch_count=1)
    running = receiver.next()
    assert JOBS(connection).purge() == 29
    running.requeue()
    assert receiver.ack_all(1) == [0]


def listener(pattern="#"):
    return Queue(f"ev.{uuid4()}", Exchange("ev", "topic"), pattern, auto_delete=True)


def test_temporary_queues_get_later_matching_messages_and_create_no_topics(connection, db, name):
    publish = connection.Producer(exchange=Exchange("ev", "topic", delivery_mode=1)).publish
    publish("unheard", routing_key="task.sent")
    receiver = Receiver(connection, listener("task.*"), listener(), listener("other"))
    publish("task", routing_key="task.sent")
    publish("worker", routing_key="worker.online")
    assert sorted(receiver.ack_all(3)) == ["task", "task", "worker"]
    topics = [one.name for one in db.topics() if one.name.startswith(f"{name}.")]
    assert topics == [f"{name}.celery__bindings", f"{name}.ev__broadcast"]


def test_an_unread_temporary_queue_is_bounded(connection, monkeypatch, caplog):
    monkeypatch.setattr(mailboxes, "MAILBOX_BYTES", 2500)
    (queue := listener()(connection)).declare()
    receiver = Receiver(connection, listener("last"))
    for key in ("a", "b", "last"):
        connection.Producer().publish(key + " " * 900, exchange="ev", routing_key=key)
    receiver.next()
    assert [queue.get().payload.strip(), queue.get().payload.strip()] == ["b", "last"]
    assert "oldest messages are discarded" in caplog.text


def test_an_unused_temporary_queue_expires(connection, monkeypatch):
    monkeypatch.setattr(mailboxes, "_SWEEP_S", 0.02)
    queue = Queue(str(uuid4()), auto_delete=True, expires=0.05)(connection)
    queue.declare()
    until(lambda: not queue.channel._broker.mailboxes._listening)
    with pytest.raises(ChannelError, match="NOT_FOUND"):
        queue.queue_declare(passive=True)
    with pytest.raises(ChannelError, match="NOT_FOUND"):
        queue.consume("tag", pytest.fail)


@pytest.mark.soak
@pytest.mark.parametrize("is_lease_lost", [False, True])
def test_a_message_is_handed_over_once_through_a_restart_of_the_node(tmp_path, is_lease_lost):
    options = ("--lease-grace", "0s") if is_lease_lost else ()
    address = f"127.0.0.1:{free_port()}"
    with Connection(f"chronos://{address}?timeout=1s") as connection:
        with running_node(tmp_path, "--listen", address):
            for label in ("finished", "running"):
                send(connection, label)
            receiver = Receiver(connection, prefetch_count=5)
            finished = receiver.next()
            running = receiver.next()
            if is_lease_lost:  # The message then returns through another subscription.
                receiver.consumer.cancel()
                receiver.consumer.consume()
        finished.ack()
        with connection.clone() as other, pytest.raises(OperationalError):
            other.ensure_connection(max_retries=0)
        with running_node(tmp_path, "--listen", address, *options), connect(address) as db:
            db.publish("jobs", Envelope(b'"new"', "application/json", "utf-8", {}, {}).encode())
            assert receiver.ack_all(1) == ["new"]
            running.ack()
            until(lambda: db.group("jobs", "celery").lag == 0)
            connection.close()


@pytest.mark.soak
def test_a_longer_retry_policy_extends_a_send_through_an_outage(tmp_path):
    listen = "--listen", f"127.0.0.1:{free_port()}"
    with Connection(f"chronos://{listen[1]}?timeout=600ms") as connection, ExitStack() as nodes:
        with running_node(tmp_path, *listen):
            connection.ensure_connection(max_retries=20)
        errors = []

        def failed(error, _interval):
            errors.append(error)
            if len(errors) == 1:
                nodes.enter_context(running_node(tmp_path, *listen))

        policy = {"max_retries": 30, "interval_start": 0, "interval_step": 0, "errback": failed}
        send(connection, 1, retry=True, retry_policy=policy)
        assert errors
        with connect(listen[1]) as db:
            assert len(list(db.replay("jobs"))) == 1


def test_a_producer_that_may_not_create_topics_can_use_every_priority(tmp_path):
    (tmp_path / "token").write_text(token := "the-token-of-the-administrator")
    with (
        running_node(tmp_path / "data", "--admin-token-file", tmp_path / "token") as address,
        connect(address, token=token) as admin,
        Connection(f"chronos://:{token}@{address}") as worker,
    ):
        receiver = Receiver(worker)
        web = admin.auth.create_user("web", ["publish:*", "read:*", "consume:*"])
        with Connection(f"chronos://:{web.token}@{address}") as producer:
            send(producer, "low", priority=9)
        assert receiver.ack_all(1) == ["low"]
