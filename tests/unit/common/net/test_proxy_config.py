"""Tests proxy selection. `no_proxy` is interpreted as curl does."""

from __future__ import annotations

import pytest

from acme_manager.common.net.proxy_config import ProxyUnusable, select_proxy_for_url

PROXY = {"http_proxy": "http://p:1", "https_proxy": "http://p:1"}


@pytest.mark.parametrize(
    ("url", "environ", "proxy"),
    [
        ("https://ca.example/d", {}, None),
        ("https://ca.example/d", {"HTTPS_PROXY": "http://p:1"}, "http://p:1"),
        ("https://ca.example/d", {"https_proxy": "p:1"}, "http://p:1"),
        ("https://ca.example/d", {"https_proxy": "", "HTTPS_PROXY": '"http://p:1/"'}, "http://p:1/"),
        ("https://ca.example/d", {"https_proxy": "http://low:1", "HTTPS_PROXY": "http://up:1"}, "http://low:1"),
        ("https://ca.example/d", {"HTTP_PROXY": "http://p:1"}, None),
        ("http://ca.example/d", {"HTTP_PROXY": "http://p:1", "ALL_PROXY": "http://all:1"}, "http://p:1"),
        ("https://ca.example/d", {"HTTP_PROXY": "http://p:1", "ALL_PROXY": "http://all:1"}, "http://all:1"),
        ("https://ca.example/d", {"HTTPS_PROXY": "https://user:p%40ss@p:1"}, "https://user:p%40ss@p:1"),
        ("https://ca.example/d", {"HTTPS_PROXY": "http://p:1/ignored"}, "http://p:1/ignored"),
    ],
)
def test_the_variable_for_the_scheme_comes_before_that_for_all(
    url: str, environ: dict[str, str], proxy: str | None
) -> None:
    selected = select_proxy_for_url(url, environ)
    assert (selected and selected.url) == proxy
    assert selected is None or environ[selected.variable]


@pytest.mark.parametrize(
    "host",
    [
        *("localhost", "LOCALHOST", "localhost.", "app.localhost", "127.0.0.1", "127.8.8.8", "127.1", "[::1]"),
        *("[::ffff:127.0.0.1]", "0.0.0.0", "[::]", "2130706433"),
    ],
)
def test_loopback_hosts_bypass_the_proxy(host: str) -> None:
    for scheme in ("http", "https"):
        assert select_proxy_for_url(f"{scheme}://{host}:8989/api/v1", {**PROXY, "no_proxy": "other"}) is None


@pytest.mark.parametrize(
    ("entry", "direct", "by_proxy"),
    [
        (
            "corp.test",
            ["corp.test", "a.corp.test", "a.b.CORP.test", "corp.test."],
            ["notcorp.test", "test", "10.1.2.3"],
        ),
        (".corp.test", ["corp.test", "a.corp.test"], ["notcorp.test"]),
        ("*.corp.test", ["a.corp.test", "a.b.corp.test"], ["notcorp.test", "corp.test.example"]),
        ("Corp.Test.", ["corp.test"], ["corp.tests"]),
        ("*", ["corp.test", "10.1.2.3", "[fd00::1]"], []),
        ("corp.test:8443", ["corp.test:8443", "a.corp.test:8443"], ["corp.test", "corp.test:8444"]),
        ("corp.test:443", ["corp.test", "corp.test:443"], ["corp.test:8443"]),
        ("http://corp.test/", ["corp.test"], ["a.test"]),
        ("10.1.2.3", ["10.1.2.3"], ["10.1.2.30", "110.1.2.3", "corp.test"]),
        ("10.1.2.3:80", ["10.1.2.3:80"], ["10.1.2.3:81"]),
        ("10.0.0.0/8", ["10.1.2.3", "10.255.0.1:99"], ["11.0.0.1", "corp.test", "[fd00::1]"]),
        ("10.9.9.9/8", ["10.1.2.3"], ["11.0.0.1"]),
        ("fd00::1", ["[fd00::1]", "[fd00:0::1]:8443"], ["[fd00::2]", "10.1.2.3"]),
        ("[fd00::1]", ["[fd00::1]"], ["[fd00::2]"]),
        ("[fd00::1]:8443", ["[fd00::1]:8443"], ["[fd00::1]"]),
        ("fd00::/8", ["[fd00::1]"], ["[fe80::1]"]),
        ("[fd00::]/8", ["[fd00::1]"], ["[fe80::1]"]),
        ("other,corp.test", ["corp.test"], ["a.test"]),
        (" other , corp.test ", ["corp.test"], ["a.test"]),
        ("other corp.test", ["corp.test"], ["a.test"]),
        ("", [], ["corp.test", "10.1.2.3"]),
        (",.,*., /,[,10.0.0.0/99,:80,a:b:c", [], ["corp.test", "10.1.2.3", "[fd00::1]"]),
    ],
)
def test_hosts_in_no_proxy_are_reached_directly(entry: str, direct: list[str], by_proxy: list[str]) -> None:
    for name in ("no_proxy", "NO_PROXY"):
        environ = {**PROXY, name: entry}
        assert [host for host in direct if select_proxy_for_url(f"https://{host}/x", environ)] == []
        assert [host for host in by_proxy if not select_proxy_for_url(f"https://{host}/x", environ)] == []


def test_lowercase_no_proxy_takes_precedence_and_is_named() -> None:
    selected = select_proxy_for_url("https://b.test", {**PROXY, "no_proxy": "a.test", "NO_PROXY": "b.test"})
    assert selected is not None
    assert selected.no_proxy_variable == "no_proxy"


@pytest.mark.parametrize(
    "value",
    [
        *("socks5://user:hush@p:1", "socks5h://hush@p:1", "ftp://hush@p:1", "http://", "http:/hush:1", "http//hush:1"),
        *(
            "http://user:hu/sh@p:1",
            "http://user:20/hush@p:1",
            "http://user:20#hush@p:1",
            "http://hush:port",
            "http://hush:99999",
            "http://p:1/hush.pac",
            "http://hu sh:1",
        ),
    ],
)
def test_unusable_proxy_is_reported_only_if_needed(value: str) -> None:
    environ = {"ALL_PROXY": value, "NO_PROXY": "corp.test"}
    with pytest.raises(ProxyUnusable, match=r"^ALL_PROXY ") as caught:
        select_proxy_for_url("https://ca.example", environ)
    assert "hu" not in str(caught.value)
    assert select_proxy_for_url("https://corp.test", environ) is None
    assert select_proxy_for_url("http://127.0.0.1:8989", environ) is None
    usable = select_proxy_for_url("https://ca.example", {**environ, "https_proxy": "http://p:1"})
    assert usable == ("http://p:1", "https_proxy", "NO_PROXY")
