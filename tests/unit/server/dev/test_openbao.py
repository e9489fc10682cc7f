from __future__ import annotations

from acme_manager.server.dev.run import build_ca_config_requests


def test_ca_urls_are_configured_before_it_is_enabled() -> None:
    (first, cluster), (second, acme) = build_ca_config_requests(8200, ("127.0.0.1", 5300))
    assert (first, second) == ("pki/config/cluster", "pki/config/acme")
    assert cluster["path"] == "http://127.0.0.1:8200/v1/pki"
    assert acme["dns_resolver"] == "127.0.0.1:5300"
