"""Predicts the challenge of a proposed certificate, and explains why a certificate is not selected by default."""

from __future__ import annotations

from acme_manager.common.config.model import AUTO
from acme_manager.domain.hosts.migration import ProposedCertificate
from acme_manager.domain.orders.http_challenge import describe_challenge
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.features.migrations.planner import DNS_CREDENTIALS_ADVICE
from acme_manager.server.services.features.migrations.record import Migration

_PINNED_KEY_REASON = (
    "the current key is pinned, and the host gets a new key: first publish the new TLSA record beside the current "
    "record, or update your pins"
)


def explain_unselected(migration: Migration, proposed: ProposedCertificate) -> str:
    """Return the stored reasons, a pinned key, and why no challenge can validate the names at present."""
    reasons = [proposed.unselected_reason]
    if current_services().features.migrations.planner.replaces_pinned_key(migration, proposed):
        reasons.append(_PINNED_KEY_REASON)
    if not (migration.find_reused(proposed) or migration.uses_permission):
        _, fix = predict_challenge(migration, proposed)
        reasons.append(fix)
    return "; ".join(filter(None, reasons))


def predict_challenge(migration: Migration, proposed: ProposedCertificate) -> tuple[str, str]:
    """Return the challenge, and any fix that it needs. The server probes the names only after the confirmation."""
    services = current_services()
    planned = services.features.migrations.planner.build_planned(migration, proposed)
    provider, responder = services.features.migrations.planner.resolve_challenges(planned)
    has_credentials = all(services.dns_solvers.can_validate(name, migration.owner) for name in proposed.names)
    fix = services.features.migrations.planner.explain_missing_dns_challenge(planned)
    if fix:
        has_provider = has_credentials or services.certificates.request_choices.list_usable_providers()
        return "DNS-01", "" if has_provider else fix
    if provider == AUTO and not has_credentials:
        return "DNS-01", f"the names need DNS-01: {DNS_CREDENTIALS_ADVICE}"
    if responder and has_credentials:
        return "DNS-01, unless HTTP-01 challenges already reach the server", ""
    if responder and set(proposed.names).issubset(migration.missing_names):
        fix = "HTTP-01 can't validate names that are missing from DNS: add their DNS records, or DNS credentials"
    return describe_challenge(provider, responder), fix
