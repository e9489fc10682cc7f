"""Services and certificates that the tests of probes share."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from acme_manager.agent.host.listeners import LocalServiceId
from acme_manager.common.tls_probe.leaf import LeafCertificate

NGINX, DOVECOT = LocalServiceId(unit="nginx"), LocalServiceId(unit="dovecot")
START = datetime(2026, 1, 1, tzinfo=UTC)
NOW = START + timedelta(days=10)


def leaf(name: str, version: int = 1, key_type: str = "ECDSA") -> LeafCertificate:
    begins = START + timedelta(days=version)
    return LeafCertificate(
        f"{name}{version}{key_type}".encode(), "1", frozenset({name}), key_type, begins, begins + timedelta(90)
    )


def named(*names: str, version: int = 1, key_type: str = "ECDSA", **facts) -> LeafCertificate:
    return replace(leaf(" ".join(names), version, key_type), names=frozenset(names), **facts)


SHOP = "shop.example.test"
WILDCARD = named("*.example.test", version=2, issuer="CA")
