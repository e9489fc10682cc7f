"""Tests parsing PROXY protocol headers. The valid samples come from HAProxy."""

from __future__ import annotations

import pytest

from acme_manager.server.http_server.listener.proxy_protocol import ProxyProtocolHeader, parse_proxy_header

SIGNATURE = b"\r\n\r\n\x00\r\nQUIT\n"
V4 = bytes.fromhex("21 11 000c c0000207 0a000001 d431 01bb")
V6 = bytes.fromhex("21 21 0024 20010db8000000000000000000000007 20010db8000000000000000000000001 d431 01bb")


@pytest.mark.parametrize(
    ("start", "header"),
    [
        (b"PROXY TCP4 192.0.2.7 10.0.0.1 54321 443\r\n\x16", ProxyProtocolHeader(41, ("192.0.2.7", 54321))),
        (b"PROXY TCP6 2001:db8::7 2001:db8::1 54321 443\r\n", ProxyProtocolHeader(46, ("2001:db8::7", 54321))),
        (b"PROXY UNKNOWN\r\n", ProxyProtocolHeader(15)),
        (SIGNATURE + V4 + b"\x16\x03", ProxyProtocolHeader(28, ("192.0.2.7", 54321))),
        (SIGNATURE + V6, ProxyProtocolHeader(52, ("2001:db8::7", 54321))),
        (SIGNATURE + b"\x21\x11\x00\x10" + V4[4:] + b"\x04\x00\x01\x00", ProxyProtocolHeader(32, ("192.0.2.7", 54321))),
        (SIGNATURE + b"\x20\x00\x00\x00\x16", ProxyProtocolHeader(16)),  # a health check
        (SIGNATURE + V4[:-1], None),
        (SIGNATURE, None),
        (b"PROXY TCP4 192.0.2.7 10.0.0.1 54321", None),
        (b"PROXY TCP4 somebody 10.0.0.1 54321 443\r\n", None),
        (b"PROXY TCP4\r\n", None),
        (b"PROXY \xff\r\n", None),
        (b"PROXY /api HTTP/1.1\r\n\r\n", None),
        (b"POST /api HTTP/1.1\r\n\r\n", None),
        (b"", None),
    ],
)
def test_complete_header_is_parsed(start: bytes, header: ProxyProtocolHeader | None) -> None:
    assert parse_proxy_header(start) == header
