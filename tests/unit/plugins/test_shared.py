"""Proxy and connection handling common to all shipped plugins that call an HTTP API."""

from __future__ import annotations

import socket
from urllib.parse import urlsplit

import pytest

from acme_manager import shipped_plugin
from acme_manager.shipped_plugin import Refused, proxy_handlers, with_quick_first_attempt

PROXY = "http://127.0.0.1:1"


@pytest.mark.parametrize(
    ("no_proxy", "direct", "by_proxy"),
    [
        ("", ["localhost", "127.0.0.1:8081", "127.8.8.8", "[::1]:8081"], ["10.1.2.3", "ns.corp.test"]),
        ("10.0.0.0/8", ["10.1.2.3", "10.1.2.3:8081"], ["11.1.2.3", "ns.corp.test"]),
        ("fd00::/8, *.corp.test", ["[fd00::1]", "ns.corp.test"], ["[fe80::1]", "ns.test"]),
        (".corp.test,10.1.2.3", ["ns.corp.test", "corp.test", "10.1.2.3"], ["10.1.2.4"]),
        ("*", ["ns.corp.test", "10.1.2.3"], []),
        ("10.0.0.0/99", [], ["10.1.2.3", "ns.corp.test"]),
    ],
)
def test_no_proxy_is_interpreted_as_in_the_server(
    monkeypatch: pytest.MonkeyPatch, no_proxy: str, direct: list[str], by_proxy: list[str]
) -> None:
    for name, value in {"http_proxy": PROXY, "https_proxy": PROXY, "no_proxy": no_proxy}.items():
        monkeypatch.setenv(name, value)
    for host in (*direct, *by_proxy):
        assert bool(proxy_handlers(urlsplit(f"https://{host}/x"))) == (host in direct), host


def test_invalid_proxy_error_names_only_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    for value in ("socks5://hush@127.0.0.1:1", "http://user:hu/sh@127.0.0.1:1", "http://hush:port", "http://"):
        monkeypatch.setenv("https_proxy", value)
        assert proxy_handlers(urlsplit("https://127.0.0.1/x"))
        with pytest.raises(Refused, match=r"^HTTPS_PROXY must be a URL like") as caught:
            proxy_handlers(urlsplit("https://ns.corp.test/x"))
        assert "hu" not in str(caught.value)


@pytest.mark.parametrize(("slowest", "given"), [(0.2, [1]), (5.0, [1, 30])])
def test_unresponsive_address_does_not_block_the_next(slowest: float, given: list[float]) -> None:
    def connect(_: tuple[str, int], timeout: float) -> socket.socket:
        tried.append(timeout)  # for each address
        if timeout < slowest:
            raise TimeoutError
        connection = socket.socket()
        connection.settimeout(timeout)
        return connection

    tried = list[float]()
    with with_quick_first_attempt(connect)(("api.test", 443), 30) as connection:
        assert (tried, connection.gettimeout()) == (given, 30)


def test_plugins_can_import_the_earlier_function_names() -> None:
    assert shipped_plugin.needed is shipped_plugin.require_value
    assert shipped_plugin.address is shipped_plugin.read_url_setting
    assert shipped_plugin.hurried is shipped_plugin.with_quick_first_attempt
    assert shipped_plugin.call is shipped_plugin.send_json_request
    assert shipped_plugin.failure is shipped_plugin.build_status_error
