"""The alerts for certificates from which an edit has taken names or DNS credentials."""

from __future__ import annotations

from collections import defaultdict

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.runbook_alerts import build_runbook_alert
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.services.impact.losses import CertificateLosses, LossKind
from acme_manager.services.runtime.dependencies import NodeDeps


async def build_lost_name_alerts(deps: NodeDeps) -> dict[str, list[tuple[Certificate, Alert]]]:
    """Return each certificate in use that has lost names, with its alert, by owner."""
    by_owner = defaultdict[str, list[tuple[Certificate, Alert]]](list)
    for certificate, loss in await CertificateLosses(deps, LossKind.NAMES).list_active():
        alert = build_runbook_alert(
            f"lost names {certificate.key}",
            "lost names",
            certificate.key,
            reason=f"The removed names include {format_truncated_name_list(loss.names)}",
            since=loss.at,
            page=build_certificate_page_url(certificate.id),
            owner=certificate.owner,
        )
        by_owner[certificate.owner].append((certificate, alert))
    return by_owner


async def build_lost_credentials_alerts(deps: NodeDeps) -> list[Alert]:
    """Return an alert for each set of DNS credentials that certificates can no longer use."""
    keys_by_credentials = defaultdict[str, list[str]](list)
    for certificate, loss in await CertificateLosses(deps, LossKind.DNS_CREDENTIALS).list_active():
        keys_by_credentials[loss.credentials].append(certificate.key)
    return [
        build_runbook_alert(
            f"lost credentials {name}",
            "lost credentials",
            name,
            reason=f"The affected certificates include {format_truncated_name_list(keys)}",
            page="dns",
        )
        for name, keys in keys_by_credentials.items()
    ]
