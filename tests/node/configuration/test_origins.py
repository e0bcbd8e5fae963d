"""Webhook URLs, origin patterns and the settings that list them."""

from ipaddress import ip_network

import pytest

from chronosdb.node.configuration.config import ConfigError, load_config
from chronosdb.node.configuration.origins import ORIGINS, Origin, split_url


@pytest.mark.parametrize(
    ("url", "origin", "target"),
    [
        ("https://API.example.com/Due?a=1", Origin("https", "api.example.com", 443), "/Due?a=1"),
        ("http://billing_1:8000", Origin("http", "billing_1", 8000), "/"),
        ("HTTP://[0:0::1]:80?a=*", Origin("http", "::1", 80), "/?a=*"),
        ("https://a.example/x@b.example", Origin("https", "a.example", 443), "/x@b.example"),
    ],
)
def test_a_url_is_split(url, origin, target):
    assert split_url(url) == (origin, target)


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("https://user:hunter2@a.example/", "password"),
        ("https://a.example\\@b.example/", "password"),
        ("a.example/due", "write it like"),
        ("file:///due", "write it like"),
        ("https://a.example/due\r\nhunter2: 1", "write it like"),
        ("https://a.example/due\n", "write it like"),
        ("https://a.example/a b", "percent-encode"),
        ("https://a.example/#hunter2", "fragment"),
        ("https://bücher.example/", "xn--"),
        ("https://a.example:0/", "port"),
        ("https://a.example:65536/", "port"),
        ("https://a.example:*/", "wildcard"),
        ("https://*.example/", "wildcard"),
        ("https://a..example/", "neither"),
        ("http://2130706433/", "neither"),
        ("http://0x7f.0x1/", "neither"),
        ("http://127.1/", "neither"),
    ],
)
def test_a_bad_url_is_refused_without_being_quoted(url, problem):
    with pytest.raises(ValueError, match=problem) as raised:
        split_url(url)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("pattern", "url", "covered"),
    [
        ("https://a.example/", "https://a.example:443/x", True),
        ("https://a.example", "http://a.example:443/", False),
        ("https://a.example", "https://a.example:8443/", False),
        ("https://a.example", "https://a.example.b.example/", False),
        ("https://a.example:*", "https://a.example:8443/", True),
        ("https://*.a.example", "https://b.c.a.example/", True),
        ("https://*.a.example", "https://a.example/", False),
        ("https://*.a.example", "https://ba.example/", False),
        ("https://*", "https://b.example/", True),
    ],
)
def test_a_pattern_covers_origins(pattern, url, covered):
    (origin,) = ORIGINS.read(pattern)
    assert origin.covers(split_url(url)[0]) is covered


def test_a_list_may_be_a_repeated_flag_or_a_toml_array():
    flags = ["--webhook-allow", "https://a.example", "--webhook-allow", "http://b:1,http://c:2"]
    file = b'webhook_allow_net = ["10.0.0.0/8", "::1"]'
    config = load_config([*flags, "--config", "node.toml"], {}, lambda _: file)
    assert [origin.host for origin in config.webhook_allow] == ["a.example", "b", "c"]
    assert config.webhook_allow_net == (ip_network("10.0.0.0/8"), ip_network("::1/128"))


@pytest.mark.parametrize(
    ("flag", "problem"),
    [
        ("--webhook-allow=https://a.example/due", "has no path; write https://a.example,"),
        ("--webhook-allow=a.example", "write it like https://api.example.com,"),
        ("--webhook-allow=https://*a.example", "neither a host name"),
        ("--webhook-allow-net=10.0.0.1/8", "without host bits"),
    ],
)
def test_a_bad_setting_says_what_to_write(flag, problem):
    with pytest.raises(ConfigError, match=problem):
        load_config([flag], {}, lambda _: b"")
