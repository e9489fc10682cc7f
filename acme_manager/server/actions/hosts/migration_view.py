"""Describes a host migration for the person who decides, in the API and the web UI."""

from __future__ import annotations

from datetime import datetime

import msgspec
from msgspec.structs import replace

from acme_manager.domain.hosts.migration import (
    NO_CERTIFICATE_REASON,
    STOP_OLD_CLIENT_COMMAND,
    MigrationState,
    OrderState,
    ProposedCertificate,
    SwitchOutcome,
)
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.server.actions.hosts.migration_defaults import find_unselected_reasons, predict_challenge
from acme_manager.server.actions.hosts.migration_warnings import (
    list_command_warnings,
    list_order_warnings,
    list_split_warnings,
)
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.features.migrations.record import Migration

_RETRY_COMMAND = "sudo acme-manager-client setup --retry"
_STATUS_LABELS = {
    OrderState.NOT_ORDERED: "Waiting for the host",
    OrderState.ORDERING: "Ordering",
    OrderState.AWAITING_APPROVAL: "Awaiting approval",
    OrderState.ISSUED: "Deploying",
    OrderState.FAILED: "Order failed",
    SwitchOutcome.MIGRATED: "Deployed",
    SwitchOutcome.MANUAL_STEP: "Manual step needed",
    SwitchOutcome.NOT_MIGRATED: "Not deployed",
    SwitchOutcome.UNDONE: "Undone",
}
_MIGRATION_STATUS_LABELS = _STATUS_LABELS | {
    SwitchOutcome.MIGRATED: "Migrated",
    SwitchOutcome.NOT_MIGRATED: "Not migrated",
}


class MigrationCertificateResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A proposed certificate. `used_by`, `old_client`, `stops` and most reasons are the host's own claims.

    - `selected`: the default before the confirmation, and the decision afterwards.
    - `is_plain_site`: true if the site has no certificate for these names.
    - `missing_names`: the names that are missing from DNS.
    - `challenge`: how the CA would validate the names; empty after the decision, or if nothing is validated.
    - `obstacle`: why the certificate can't be selected.
    - `reuses`: the ID of the managed certificate whose existing key the host receives, unless names are dropped.
    - `takes_over`: the ID of the certificate that is reissued for a new key of this host, unless names are dropped.
    - `sibling`: the ID of a certificate with the same names, whose key stays on another host. This host gets its own
      certificate, with the same settings.
    - `key_location`: where the private key will be: `host` or `server`.
    - `tlsa_record`: the TLSA record of the host's new key, if the key is pinned.
    - `changes`: the ID of the host's certificate that gains `added_names` and loses `dropped_names`, after a `sync`.
    - `certificate_id`: the ID of the issued certificate.
    - `status`: `order` and `outcome` as a label. `detail` has the reason and the fix.
    """

    key: str
    names: tuple[str, ...]
    key_type: str
    used_by: tuple[str, ...]
    old_client: str
    stops: tuple[str, ...]
    unselected_reason: str
    selected: bool
    is_plain_site: bool
    missing_names: tuple[str, ...]
    challenge: str
    obstacle: str
    reuses: str
    takes_over: str = ""
    sibling: str = ""
    key_location: str = ""
    tlsa_record: str = ""
    changes: str = ""
    added_names: tuple[str, ...] = ()
    dropped_names: tuple[str, ...] = ()
    certificate_id: str = ""
    order: OrderState = OrderState.NOT_ORDERED
    outcome: SwitchOutcome | None = None
    status: str = "Not selected"
    detail: str = ""


class MigrationResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A host migration, which can be continued until `expires_at`.

    - `is_sync`: true if an enrolled host has sent the proposal with `acme-manager-client sync`.
    - `is_migration`: true if a certificate replaces that of another ACME client, or another trusted certificate.
    - `source`: the address from which the proposal came.
    - `searched`: where the host has searched for other users of the current certificates' files.
    - `notes`: other changes that the host will make.
    - `warnings`: about a staging CA, the team's limits, approvals, and the names that were given in advance.
    - `allow_sync`: true if the host also gets the permission to get certificates for the names that it answers for.
    - `server_keys`: true if the server generates the keys of all the host's certificates.
    - `key_note`: a sentence that says where the private keys will be.
    - `retry_command`: the command with which the host continues after an interruption, a fix or an approval.
    - `end_reason`: why the state is `ended`.
    - `decline_message`: what the state `declined` means for the host, and how to start again.
    - `stop_command`: the command for the host, if the migration has left a migrated certificate's old client running.
    """

    id: str
    state: MigrationState
    owner: str
    issuer: str
    allow_sync: bool
    server_keys: bool
    staging: bool
    expires_at: datetime
    given_names: tuple[tuple[str, ...], ...]
    host: str
    source: str
    created_by: str
    confirmed_by: str
    end_reason: str
    certificates: list[MigrationCertificateResponse]
    searched: tuple[str, ...]
    notes: tuple[str, ...]
    warnings: list[str]
    stop_command: str
    is_sync: bool
    is_migration: bool
    decline_message: str
    retry_command: str
    key_note: str


def describe_migration(migration: Migration) -> MigrationResponse:
    """Return a migration without its credentials."""
    planner = current_services().features.migrations.planner
    is_staging = planner.is_staging(migration)
    end_reason = current_services().features.migrations.rights.explain_early_end(migration)
    state = current_services().features.migrations.rights.determine_state(migration)
    warnings = [] if migration.is_replaced else list(migration.warnings)  # `decline_message` says the same
    reasons = {proposed.key: proposed.unselected_reason for proposed in migration.proposal.certificates}
    if state is MigrationState.PROPOSED:
        migration = planner.add_takeovers(migration)
        reasons = find_unselected_reasons(migration)
        warnings += list_split_warnings(migration)
        for proposed in migration.proposal.certificates:
            warnings += list_order_warnings(migration, proposed)
        refusals = (planner.predict_refusal(migration, proposed) for proposed in migration.proposal.certificates)
        warnings += filter(None, refusals)
    if is_staging:
        warnings.append(f"The issuer '{migration.issuer}' uses a staging CA, whose certificates no browser trusts.")
    if not migration.host:
        warnings += list_command_warnings(migration)
    certificates = [
        _add_name_changes(
            migration, proposed, _describe_certificate(migration, proposed, state, reasons.get(proposed.key, ""))
        )
        for proposed in migration.proposal.certificates
    ]
    return MigrationResponse(
        id=migration.id,
        state=state,
        owner=migration.owner,
        issuer=migration.issuer,
        allow_sync=migration.sync_permission is not None and not migration.sync_permission.only_grants,
        server_keys=migration.uses_server_keys,
        staging=is_staging,
        expires_at=migration.expires_at.replace(microsecond=0),
        given_names=migration.given_names,
        host=migration.host,
        source=migration.source,
        created_by=migration.creator.origin.creator,
        end_reason=end_reason,
        confirmed_by=migration.confirmer.origin.creator if migration.confirmer else "",
        certificates=certificates,
        searched=migration.proposal.searched,
        notes=migration.proposal.notes,
        warnings=warnings,
        stop_command=STOP_OLD_CLIENT_COMMAND if any(map(_keeps_old_client, certificates)) else "",
        is_sync=migration.sync is not None,
        is_migration=migration.replaces_certificates,
        decline_message=_describe_decline(migration),
        retry_command=SYNC_COMMAND if migration.sync else _RETRY_COMMAND,
        key_note=_describe_key_locations(migration, certificates),
    )


def _describe_key_locations(migration: Migration, certificates: list[MigrationCertificateResponse]) -> str:
    locations = {certificate.key_location for certificate in certificates}
    has_server_keys = current_services().settings.common.server_managed_keys
    if locations == {"server"} or (not locations and migration.uses_server_keys and has_server_keys):
        return "The private keys will be stored on the server."
    if locations == {"host"} or not (locations or has_server_keys):
        return "The private keys stay on the host."
    return "The private keys stay on the host, except those of wildcards and of certificates that the server shares."


def _describe_decline(migration: Migration) -> str:
    if not migration.is_declined:
        return ""
    if not migration.host:
        return "The install command was cancelled."
    if migration.is_replaced:
        return "The host has replaced this proposal with a newer request. Nothing has to be decided here."
    restart = f"To start again, {migration.restart_advice}."
    if migration.confirmer_fields:
        return f"The confirmation was withdrawn. The host keeps the certificates that it already has. {restart}"
    if migration.sync:
        restart = f"To propose a site again, run `{SYNC_COMMAND} NAME` on the host."
    return f"The proposal was declined. The host's sites stay as they are. {restart}"


def _keeps_old_client(certificate: MigrationCertificateResponse) -> bool:
    """Return True for a migrated certificate whose host has announced no stop."""
    return certificate.outcome is SwitchOutcome.MIGRATED and bool(certificate.old_client) and not certificate.stops


def _add_name_changes(
    migration: Migration, proposed: ProposedCertificate, response: MigrationCertificateResponse
) -> MigrationCertificateResponse:
    changed = migration.find_changed(proposed.changed_uid)
    if changed is None:
        return response
    return replace(
        response,
        changes=changed.key,
        added_names=tuple(name for name in response.names if name not in changed.names),
        dropped_names=tuple(name for name in changed.names if name not in response.names),
    )


def _describe_certificate(
    migration: Migration, proposed: ProposedCertificate, state: MigrationState, unselected_reason: str
) -> MigrationCertificateResponse:
    planner = current_services().features.migrations.planner
    obstacle = planner.describe_obstacle(migration, proposed)
    reused = migration.find_reused(proposed)
    sibling = migration.find_sibling(proposed)
    challenge = ""
    if state is MigrationState.PROPOSED and (reused is None or reused.has_host_key):
        challenge, _ = predict_challenge(migration, proposed)
    response = MigrationCertificateResponse(
        key=proposed.key,
        names=proposed.names,
        key_type=planner.choose_key_type(migration, proposed),
        used_by=proposed.used_by,
        old_client=proposed.old_client,
        stops=proposed.stops,
        unselected_reason=unselected_reason,
        selected=state is MigrationState.PROPOSED and not (obstacle or unselected_reason),
        is_plain_site=NO_CERTIFICATE_REASON in proposed.unselected_reason,
        missing_names=tuple(name for name in proposed.names if name in migration.missing_names),
        challenge=challenge,
        obstacle=obstacle,
        reuses=reused.key if reused and not reused.has_host_key else "",
        takes_over=reused.key if reused and reused.has_host_key else "",
        sibling=sibling.key if sibling and not reused else "",
        key_location="host" if planner.has_host_key(migration, proposed) else "server",
        tlsa_record=planner.build_tlsa_record(migration, proposed),
    )
    selection = next((selection for selection in migration.selections if selection.key == proposed.key), None)
    if selection is None:
        return response
    certificate = current_services().features.migrations.rights.find_certificate(migration, selection)
    certificate_key = certificate.key if certificate else selection.certificate_key
    progress = selection.outcome if selection.outcome and not selection.error else selection.order
    if state in {MigrationState.ENDED, MigrationState.DECLINED} and selection.outcome is None:
        status = "Stopped"
    else:
        status = (_MIGRATION_STATUS_LABELS if proposed.is_migration else _STATUS_LABELS)[progress]
    if not selection.changed_uid:  # a dropped name can change the location
        response = replace(response, key_location="host" if selection.has_host_key else "server")
    return replace(
        response,
        names=selection.names,
        selected=True,
        reuses=certificate_key if selection.reused_uid and not selection.has_host_key else "",
        takes_over=certificate_key if selection.reused_uid and selection.has_host_key else "",
        certificate_id=certificate.key if certificate and selection.order is OrderState.ISSUED else "",
        order=selection.order,
        outcome=selection.outcome,
        status=status,
        detail=selection.error or selection.detail,
    )
