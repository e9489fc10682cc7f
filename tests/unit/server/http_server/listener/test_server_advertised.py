"""Tests the advertised URL to which other nodes forward requests."""

from __future__ import annotations

import pytest

from acme_manager.common.config.model import Flags
from acme_manager.common.errors import ConfigInvalid
from acme_manager.server.http_server.listener.server import compute_advertised_url

RING = "192.0.2.7"


@pytest.mark.parametrize(
    ("flags", "url"),
    [
        ({}, "http://192.0.2.7:8989"),
        ({"listen_address": "0.0.0.0:80"}, "http://192.0.2.7:80"),
        ({"listen_address": "[2001:db8::1]:80", "tls_cert_file": "x"}, "https://[2001:db8::1]:80"),
        ({"listen_address": "acme.example.com:8989", "tls_cert_file": "x"}, "https://acme.example.com:8989"),
        ({"listen_address": "127.0.0.1:0"}, ""),
        ({"listen_address": "127.0.0.1:80", "advertise_url": "https://acme.example/"}, "https://acme.example"),
    ],
)
def test_advertised_url_is_derived_from_flags(flags: dict[str, str], url: str) -> None:
    assert compute_advertised_url(Flags(**flags), RING, is_clustered=True, uses_tls="tls_cert_file" in flags) == url  # type: ignore[arg-type]


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1", "[::1]"])
def test_cluster_node_does_not_advertise_loopback(host: str) -> None:
    flags = Flags(listen_address=f"{host}:8989")
    with pytest.raises(ConfigInvalid, match="set --server"):
        compute_advertised_url(flags, RING, is_clustered=True, uses_tls=False)
    assert compute_advertised_url(flags, RING, is_clustered=False, uses_tls=False) == f"http://{host}:8989"
    assert compute_advertised_url(flags, "127.0.0.2", is_clustered=True, uses_tls=False) == f"http://{host}:8989"


@pytest.mark.parametrize("url", ["acme.example", "ftp://acme.example", "https://acme.example/acme", "https://"])
def test_invalid_advertised_url_is_rejected(url: str) -> None:
    with pytest.raises(ConfigInvalid, match="is not a URL such as"):
        compute_advertised_url(Flags(advertise_url=url), RING, is_clustered=True, uses_tls=False)
