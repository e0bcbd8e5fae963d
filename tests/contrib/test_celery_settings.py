"""The Celery transport's URLs, names, priorities and due times. No node runs."""

import re
from importlib.metadata import version
from urllib.parse import urlparse

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kombu import Connection

from chronosdb.client import InvalidArgument
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.names import Names, is_temporary
from chronosdb.contrib.celery.priorities import STEPS, Priorities
from chronosdb.contrib.task_identity import event_id, split_band
from chronosdb.wire.limits import NAME_PATTERN

UUID = "0e0f8a52-7f5e-4c0e-9d5a-1f2f3a4b5c6d"


def settings(url: str, **options):
    return Connection(url, **options).transport._settings


def test_a_url_can_say_that_a_mesh_encrypts():
    assert settings("chronos://:t@n1:9000?tls=external").tls_context() == "external"


def test_a_url_has_nodes_a_token_a_prefix_and_tls():
    found = settings("chronos://:s%3Bc/r@t@n1:9000,n2:9001/shop?tls=1&timeout=3s")
    assert found.addresses == "n1:9000,n2:9001"
    assert found.token == "s;c/r@t"
    assert found.prefix == "shop"
    assert found.tls_context() is True
    assert found.timeout == "3s"


def test_the_transport_reports_the_installed_version():
    assert Connection("chronos://n").transport.driver_version() == version("chronosdb")


def test_celerys_list_of_urls_is_one_cluster():
    found = settings("chronos://:t@[::1]:9000?tls=1;chronos://[::1]:9001")
    assert found.addresses == "[::1]:9000,[::1]:9001"
    assert found.token == "t"
    assert found.tls is True


def test_a_cluster_has_a_url_that_the_standard_library_can_parse():
    url = "chronos://:t@n1:9000/shop?nodes=n2:9000,n3:9001"
    assert urlparse(url).port == 9000
    assert settings(url).addresses == "n1:9000,n2:9000,n3:9001"


def test_a_worker_gets_the_key_among_a_tracers_nested_headers():
    headers = {"chronos_key": "ann", "headers": {"trace": "1"}}
    nested = Envelope(b"", None, None, headers, {}).headers_for_worker["headers"]
    assert nested == {"trace": "1", "chronos_key": "ann"}


def test_celerys_own_settings_are_not_ignored():
    prefix = {"global_keyprefix": "shop"}
    found = settings("chronos://n", password="t", ssl={"ca_certs": "ca"}, transport_options=prefix)
    assert found.token == "t"
    assert found.tls_context() == "ca"
    assert found.prefix == "shop"


def test_the_token_is_only_where_celery_hides_it():
    connection = Connection("chronos://:secret@n1:9000,n2:9000?tls=1")
    for one in (connection, connection.clone()):
        assert [name for name, value in one.info().items() if "secret" in str(value)] == [
            "password"
        ]
        assert one.as_uri() == "chronos://:**@n1:9000,n2:9000?tls=1"
        assert one.as_uri(include_password=True) == "chronos://:secret@n1:9000,n2:9000?tls=1"


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("chronos://", "malformed"),
        ("chronos://secret@n", "malformed"),
        ("chronos://n;redis://:secret@m", "malformed"),
        ("chronos://:secret@n;chronos://:other@m", "one cluster"),
        ("chronos://:secret@n?ssl=1", "no option 'ssl'"),
        ("chronos://n?tls=ca.pem", "tls must be"),
        ("chronos://n?tls=0&tls_ca=ca.pem", "tls must be"),
        ("chronos://n?tls=external&tls_ca=ca.pem", "tls must be"),
        ("chronos://n?tls_client_cert=missing.pem", "cannot load"),
    ],
)
def test_a_bad_url_is_explained_without_its_token(url, message):
    with pytest.raises(InvalidArgument, match=message) as refused:
        settings(url).tls_context()
    assert "secret" not in str(refused.value)


NAMES = st.text("a_.@p3dlq\n", min_size=1) | st.sampled_from(["a.dlq", "a__p3", "x" * 300, ".."])


@pytest.mark.long
@given(NAMES, NAMES, st.sampled_from(STEPS), st.sampled_from(STEPS))
def test_each_queue_and_band_has_a_valid_topic_of_its_own(one, other, band, other_band):
    names = Names("")
    topic = names.queue(one, band)
    assert re.match(NAME_PATTERN, f"{topic}.dlq")
    assert not topic.endswith(".dlq")
    assert split_band(topic) == (names.queue(one), band)
    assert (topic == names.queue(other, other_band)) == ((one, band) == (other, other_band))
    assert topic not in {names.bindings, names.revoked, names.broadcast(other)}


def test_ordinary_names_and_ids_are_kept():
    assert Names("").queue("celery") == "celery"
    assert Names("shop").queue("mail", 3) == "shop.mail__p3"
    assert event_id(UUID) == UUID
    assert len(event_id("x" * 500)) == len(event_id("\udc80")) == 64


@pytest.mark.parametrize(
    ("queue", "short_lived", "expected"),
    [(f"celeryev.{UUID}", True, True), ("mail", True, False), (f"tenant.{UUID}", False, False)],
)
def test_only_a_generated_and_short_lived_queue_is_temporary(queue, short_lived, expected):
    assert is_temporary(queue, short_lived=short_lived, arguments={}) is expected


def test_priorities_count_as_on_redis_or_with_a_maximum_as_on_rabbitmq():
    given = [None, -1, 2, 3, 9, 255]
    assert [Priorities(STEPS).band(one) for one in given] == [0, 0, 0, 3, 9, 9]
    assert [Priorities(STEPS, 5).band(one) for one in given] == [0, 0, 2, 3, 5, 5]
    assert {Priorities(STEPS, 255).band(one) for one in range(300)} == set(range(11))


@pytest.mark.parametrize(
    ("eta", "due_ms"),
    [
        ("2030-03-17T17:46:40+00:00", 1_900_000_000_000),
        ("2030-03-17T18:46:40.000001+01:00", 1_900_000_000_001),
        ("2030-03-17T17:46:40", 1_900_000_000_000),
        ("1970-01-01T00:01:00+00:00", None),
        ("soon", None),
    ],
)
def test_an_eta_is_rounded_up(eta, due_ms):
    assert Envelope(b"", None, None, {"task": "t", "id": "i", "eta": eta}, {}).due_ms == due_ms
