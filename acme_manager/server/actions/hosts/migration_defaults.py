"""Predicts the challenge of a proposed certificate, and explains why a certificate is not selected by default."""

from __future__ import annotations

from acme_manager.common.config.model import AUTO
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.hosts.migration import NO_CERTIFICATE_REASON, ProposedCertificate
from acme_manager.domain.orders.http_challenge import describe_challenge
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.features.migrations.planner import DNS_CREDENTIALS_ADVICE
from acme_manager.server.services.features.migrations.record import Migration

_PINNED_KEY_REASON = (
    "the current key is pinned, and the host gets a new key: first publish the new TLSA record beside the current "
    "record, or update your pins"
)


def find_unselected_reasons(migration: Migration) -> dict[str, str]:
    """Return by key why certificates are not selected by default, for every interface.

    A plain HTTP site is left to `sync`, unless the site takes over a certificate, as after a rebuild, or no other
    certificate is selected: an enrollment needs a certificate.
    """
    planner = current_services().features.migrations.planner
    certificates = migration.proposal.certificates
    reasons = {proposed.key: _list_reasons(migration, proposed) for proposed in certificates}
    has_selected = any(
        not (reasons[proposed.key] or planner.describe_obstacle(migration, proposed)) for proposed in certificates
    )
    for proposed in certificates:
        reused = migration.find_reused(proposed)
        is_taken_over = reused is not None and reused.has_host_key
        if reasons[proposed.key] == [NO_CERTIFICATE_REASON] and (is_taken_over or not has_selected):
            del reasons[proposed.key]
    return {key: "; ".join(texts) for key, texts in reasons.items() if texts}


def _list_reasons(migration: Migration, proposed: ProposedCertificate) -> list[str]:
    """Return the stored reasons, a pinned key, and why no challenge can validate the names at present."""
    planner = current_services().features.migrations.planner
    reasons = [proposed.unselected_reason]
    if planner.replaces_pinned_key(migration, proposed):
        reasons.append(_PINNED_KEY_REASON)
    reasons += [
        f"clients may have pinned the key of {shorten_id(split.key)}, and the site gets a new key"
        for split in planner.list_abandoned_splits(migration)
        if split.is_pinned and not set(split.names).isdisjoint(proposed.names)
    ]
    if not (migration.find_reused(proposed) or migration.uses_permission):
        _, fix = predict_challenge(migration, proposed)
        reasons.append(fix)
    return list(filter(None, reasons))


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
