from __future__ import annotations

import h11
import pytest

from acme_manager.server.http_server.listener.hypercorn_connection import ProxySafeHttp1Connection

UPGRADE = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQAAP__\r\n"


def read(sent: bytes) -> h11.Request:
    connection = ProxySafeHttp1Connection(1000, lambda: False)
    connection.receive_data(sent)
    event = connection.next_event()
    assert isinstance(event, h11.Request)
    return event


@pytest.mark.parametrize(
    ("target", "path", "host"),
    [
        (b"/a//b?c=http://d/", b"/a//b?c=http://d/", b"x"),
        (b"http://acme.test/metrics", b"/metrics", b"acme.test"),
        (b"HTTPS://acme.test:8989/ring?a=b?c", b"/ring?a=b?c", b"acme.test:8989"),
        (b"http://[::1]:8989", b"/", b"[::1]:8989"),
        (b"http://acme.test?a=/b", b"/?a=/b", b"acme.test"),
        (b"*", b"*", b"x"),
    ],
)
def test_absolute_form_target_is_reduced_to_path(target: bytes, path: bytes, host: bytes) -> None:
    """Forward proxies send this form (RFC 9112 section 3.2.2)."""
    request = read(b"GET " + target + b" HTTP/1.1\r\nHost: x\r\n\r\n")
    assert (request.target, dict(request.headers)[b"host"]) == (path, host)


@pytest.mark.parametrize(
    "target", [b"metrics", b"http:///metrics", b"http://a@b/metrics", b"ftp://x/metrics", b"http:/metrics", b"x:443"]
)
def test_ambiguous_target_is_rejected(target: bytes) -> None:
    with pytest.raises(h11.RemoteProtocolError) as raised:
        read(b"GET " + target + b" HTTP/1.1\r\nHost: x\r\n\r\n")
    assert raised.value.error_status_hint == 400


def test_upgrade_header_is_ignored() -> None:
    request = read(b"GET /health HTTP/1.1\r\nHost: x\r\n" + UPGRADE + b"\r\n")
    assert request.target == b"/health"
    assert b"upgrade" not in dict(request.headers)


def test_http2_preface_is_accepted_only_at_connection_start() -> None:
    preface = b"PRI * HTTP/2.0\r\n\r\n"
    assert read(preface).method == b"PRI"
    connection = ProxySafeHttp1Connection(1000, lambda: False)
    connection.receive_data(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" + preface)
    while connection.next_event() is not h11.PAUSED:
        pass
    connection.send(h11.Response(status_code=200, headers=[(b"Content-Length", b"0")]))
    connection.send(h11.EndOfMessage())
    connection.start_next_cycle()
    with pytest.raises(h11.RemoteProtocolError):
        connection.next_event()
