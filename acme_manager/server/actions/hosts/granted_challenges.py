"""Chooses how the CA validates a certificate that a host gets with its permission."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from acme_manager.common.config.model import AUTO
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.domain.hosts.migration import ProposedCertificate
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.request_defaults import complete_request
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.features.migrations.record import Migration, Selection
from acme_manager.server.services.features.migrations.sync_rules import SyncingHost
from acme_manager.server.services.hosts.access.name_grants import Coverage

_MAX_CONCURRENT_CHOICES = 16


async def choose_dns_challenge(
    host: SyncingHost, draft: Migration, proposed: ProposedCertificate, coverages: Mapping[str, Coverage]
) -> str:
    """Return the DNS provider for a certificate; empty for HTTP-01, or for a private CA. Raises AccessDenied.

    Only a certificate whose names are all granted gets DNS-01. It keeps to HTTP-01 if that is known to work: its names
    have just reached the host, or it has all of them already.
    """
    services = current_services()
    names = proposed.names
    planned = services.features.migrations.planner.build_planned(draft, proposed)
    planned = replace(planned, domain=names[0], san=",".join(names[1:]))
    config = services.settings.issuers.get(planned.issuer)
    is_granted = all(coverages[name].is_covered for name in names)
    if config is None or not is_granted or services.issuers.is_private_ca(planned.issuer):
        return ""
    if planned.dns_challenge or config.dns_challenge:
        return planned.dns_challenge or config.dns_challenge
    has_wildcard = any(identifier.wildcard for identifier in planned.identifiers)
    if not has_wildcard:
        is_verified = not services.hosts.name_verifier.list_unverified(host.token.id, names)
        changed = draft.find_changed(proposed.changed_uid)
        adds_no_name = changed is not None and set(names).issubset(changed.names)
        if is_verified or (adds_no_name and services.issuers.uses_builtin_http01(planned)):
            return ""
    if await services.dns_solvers.look_up_delegations(planned.identifiers, planned.owner):
        return AUTO
    if not has_wildcard:
        return ""
    caller = services.hosts.sync_permissions.get_acting_token(host.token)
    params = CertificateParams(issuer=planned.issuer, domain=planned.domain, san=planned.san)
    params, _ = await complete_request(Viewer.from_token(caller), caller, params)
    return params.dns_challenge


async def decide_draft_grants(host: SyncingHost, draft: Migration) -> Mapping[str, Coverage]:
    """Return what the host's grants cover of all the names that a sync proposes."""
    assert draft.sync is not None
    names = [name for proposed in draft.proposal.certificates for name in proposed.names]
    issued_names = {name for changed in draft.sync.changed for name in changed.names}
    return await current_services().features.migrations.sync_rules.decide_grants(host, names, issued_names)


async def add_challenges(host: SyncingHost, migration: Migration) -> Migration:
    """Return a sync that uses the host's permission, with the challenge of each selection. Raises AccessDenied."""
    coverages = await decide_draft_grants(host, migration)
    is_private_ca = current_services().issuers.is_private_ca(migration.issuer)

    async def add_challenge(selection: Selection) -> Selection:
        provider = await choose_dns_challenge(host, migration, migration.get_proposed(selection.key), coverages)
        return replace(selection, dns_challenge=provider, needs_no_challenge=is_private_ca)

    selections = await map_concurrently(add_challenge, migration.selections, max_concurrency=_MAX_CONCURRENT_CHOICES)
    return migration.with_selections(selections)
