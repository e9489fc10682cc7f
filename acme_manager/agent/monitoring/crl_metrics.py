"""The agent's metrics about installed CRLs. They keep working while the servers are down."""

from __future__ import annotations

from collections.abc import Iterable

from prometheus_client import CollectorRegistry, Gauge

from acme_manager.common.observability.metrics import METRIC_PREFIX
from acme_manager.domain.hosts.installed_crl import InstalledCrl


class CrlMetrics:
    """The expiry and warning times of each issuer's most urgent CRL."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._expiry = Gauge(
            f"{METRIC_PREFIX}_local_crl_expiry_timestamp_seconds",
            "Unix time at which an installed CRL expires; services that use it then refuse all clients",
            ["issuer"],
            registry=registry,
        )
        self._warning = Gauge(
            f"{METRIC_PREFIX}_local_crl_warning_timestamp_seconds",
            "Unix time after which an installed CRL is close to expiry; alert if this time is in the past",
            ["issuer"],
            registry=registry,
        )

    def set_installed_crls(self, crls: Iterable[InstalledCrl]) -> None:
        """Replace all series. `crls` has one CRL for each issuer."""
        self._expiry.clear()
        self._warning.clear()
        for crl in crls:
            self._expiry.labels(crl.issuer).set(crl.expires_at.timestamp())
            self._warning.labels(crl.issuer).set(crl.compute_warning_time().timestamp())
