"""Says what a host's new key for the names of an existing certificate means, before anything is ordered."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.hosts.migration import ProposedCertificate
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.features.migrations.planner import explain_unconfirmable_pin
from acme_manager.server.services.features.migrations.record import Migration


def list_command_warnings(migration: Migration) -> Iterator[str]:
    """Yield what becomes of the existing certificates whose names an install command confirms in advance."""
    pinned_uids = {sibling.uid for sibling in migration.siblings if sibling.is_pinned}
    for reused in migration.reusable:
        title = shorten_id(reused.key)
        if not reused.has_host_key:
            yield f"The host receives the existing key of {title}, unless the site has another key type."
        elif reused.uid not in pinned_uids:
            yield f"The host takes over {title} with a new key, unless the site has another key type."
    for sibling in migration.siblings:
        if sibling.is_pinned:
            yield f"Not confirmed, because {explain_unconfirmable_pin(sibling.names)}."


def list_split_warnings(migration: Migration) -> Iterator[str]:
    """Yield what to do with each certificate that has covered several sites of a rebuilt host."""
    for split in current_services().features.migrations.planner.list_abandoned_splits(migration):
        advice = "Once the sites have their own certificates, delete that certificate."
        if not split.is_pinned:  # which no command can confirm in advance
            options = shlex.join(
                ["--owner", migration.owner, "--issuer", split.issuer, "--domain", ",".join(split.names)]
            )
            advice += (
                " To keep it instead, leave these sites out, and give the host another install command from "
                f"`acme-manager host add {options}`."
            )
        title = shorten_id(split.key)
        yield f"The host doesn't take over {title}, because that certificate covers several sites. {advice}"


def list_order_warnings(migration: Migration, proposed: ProposedCertificate) -> Iterator[str]:
    """Yield the warnings about a new certificate, or about the new key for a certificate that the host takes over."""
    services = current_services()
    reused = migration.find_reused(proposed)
    if proposed.changed_uid or (reused and not reused.has_host_key):
        return
    identifiers = map(parse_identifier, proposed.names)
    limit_warning = services.limits.budgets.describe_near_duplicate_limit(migration.issuer, identifiers)
    if limit_warning:
        yield limit_warning
    sibling = migration.find_sibling(proposed)
    if sibling is None or reused:
        return
    title = shorten_id(sibling.key)
    if sibling.issuer != migration.issuer:
        yield f"{title} has the same names, but the issuer '{sibling.issuer}'."
        return
    current = services.features.migrations.planner.find_current(sibling)
    if current and sibling.host == migration.host and current.key_token != migration.token_id:
        yield (
            f"An earlier token of {sibling.host} is still valid, and holds the key of {title}. If this host was "
            f"rebuilt, run `acme-manager token revoke {shlex.quote(current.key_token)}` before you confirm. The host "
            "then takes over that certificate with its UID, instead of getting a second certificate."
        )
