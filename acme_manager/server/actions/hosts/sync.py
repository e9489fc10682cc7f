"""Turns what an enrolled host sends with `acme-manager-client sync` into a host migration."""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from acme_manager.common.errors import AccessDenied, Conflict, InvalidRequest
from acme_manager.domain.access.grants import matches_grant
from acme_manager.domain.access.restrictions import build_administrator_token
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.access.token import Scope, Token, hash_secret, secret_matches_hash
from acme_manager.domain.hosts.migration import HostProposal
from acme_manager.domain.hosts.sync import SyncParams
from acme_manager.server.actions.hosts.granted_challenges import add_challenges
from acme_manager.server.actions.hosts.migrations import describe_for_audit, is_same_proposal
from acme_manager.server.http_server.requests.request import current_request, current_services, describe_client_address
from acme_manager.server.services.access.install_commands import InstallCommandCreator
from acme_manager.server.services.features.migrations.record import (
    CONFIRMATION_LIFETIME,
    PROPOSAL_LIFETIME,
    Migration,
    list_certificate_names,
)
from acme_manager.server.services.features.migrations.sync_record import ChangedCertificate, SyncDetails
from acme_manager.server.services.features.migrations.sync_rules import SyncingHost
from acme_manager.server.services.features.migrations.validation import normalize_sync_request
from acme_manager.server.services.hosts.access.enrollment import EnrollingHost

PINNED_KEY_REASON = "clients may have pinned the current key, and this host gets a new key"
_GRANT_ID_BYTES = 16


def require_enrolled_token(token: Token) -> None:
    """Raise AccessDenied for a token that a person has created: nothing shows that only one host has that token."""
    if not token.rules.is_enrolled or Scope.READ not in token.scope:
        raise AccessDenied(
            "sync needs the token from an install command, and a person has created or limited this token: create an "
            "install command with 'acme-manager host add', and run it on a host without a token"
        )


def build_draft(host: SyncingHost, proposal: HostProposal) -> Migration:
    """Return a host's sync as an unconfirmed migration without an ID."""
    services = current_services()
    token = host.token
    now = services.clock.now()
    uids = filter(None, (proposed.changed_uid for proposed in proposal.certificates))
    changed = tuple(
        ChangedCertificate(
            uid=certificate.ref.uid,
            key=certificate.key,
            names=list_certificate_names(certificate),
            dns_challenge=certificate.dns_challenge,
            http_challenge=certificate.http_challenge,
        )
        for certificate in (services.features.migrations.sync_rules.find_installed(host, uid) for uid in uids)
        if certificate is not None
    )
    return Migration(
        id="",
        owner=token.username,
        issuer=_choose_issuer(token, proposal),
        expires_at=now + PROPOSAL_LIFETIME,
        has_team=services.state.teams.get(token.username) is not None,
        uses_server_keys=token.uses_server_keys,
        host=host.name,
        proposal=proposal,
        creator_fields=InstallCommandCreator(
            actor=f"token {token.id}", actor_purpose=token.actor_label
        ).to_record_fields(),
        token_id=token.id,
        sync=SyncDetails(grant_id=secrets.token_hex(_GRANT_ID_BYTES), created_at=now, changed=changed),
    )


def _choose_issuer(token: Token, proposal: HostProposal) -> str:
    """Return the permission's issuer, else the most frequent issuer of the host's certificates, else the default."""
    services = current_services()
    certificates = filter(None, map(services.state.certificates.get, token.certificates))
    counts = Counter(certificate.next_issuer for certificate in certificates)
    candidates = [
        _find_permitted_issuer(token.sync_permission, proposal),
        *(issuer for issuer, _ in counts.most_common()),
        services.settings.chosen_default_issuer,
        *sorted(services.settings.issuers, key=services.issuers.is_private_ca),
    ]
    usable = [
        issuer
        for issuer in candidates
        if issuer in services.settings.issuers and not services.issuers.is_manual(issuer)
    ]
    administrator = build_administrator_token(token.username)
    may_use = services.certificates.authorization.may_use_issuer
    return next((issuer for issuer in usable if may_use(administrator, issuer)), usable[0] if usable else "")


def _find_permitted_issuer(permission: SyncPermission | None, proposal: HostProposal) -> str:
    """Return a permission's issuer, unless the permission is only for other names, such as a private CA's zone."""
    if permission is None:
        return ""
    names = (name for proposed in proposal.certificates for name in proposed.names)
    applies = not permission.only_grants or any(matches_grant(permission, name) for name in names)
    return permission.issuer if applies else ""


async def submit_sync(enrolled: EnrollingHost, params: SyncParams) -> Migration:
    """As the leader, store a host's sync, and carry out its removals. The request can be repeated.

    Raises AccessDenied, Conflict, InvalidRequest, RateLimited and storage errors.
    """
    services = current_services()
    migrations = services.features.migrations
    assert enrolled.token is not None
    if enrolled.is_cloned or not enrolled.has_own_token:
        raise Conflict(
            f"another host or a clone of this host may use the token {enrolled.token.id}. After cloning, run a new "
            "install command on each clone, which gives the clone its own token. After a rename, run no install "
            "command: once the Hosts page lists the new name, remove the old name with `acme-manager host remove "
            "OLD_NAME`. If only this host's machine ID has changed, run a new install command on this host"
        )
    proposal, removed_uids = normalize_sync_request(params.proposal, params.removed_uids)
    if not (proposal.certificates or removed_uids):
        raise InvalidRequest("the request has no certificate and no removal: send only changes", "proposal")
    if removed_uids and not params.uses_permission:
        raise InvalidRequest("a person confirms no removal: send 'removed_uids' with 'uses_permission'", "removed_uids")
    await services.certificates.actions.wait_until_all_current()
    async with migrations.store.lock_new(params.id, enrolled.token.id) as stored:
        if stored is None:
            host = SyncingHost(enrolled.name, services.access.tokens.get_token(enrolled.token.id))
            migration = replace(
                build_draft(host, proposal),
                id=params.id,
                machine_id=enrolled.machine_id,
                source=describe_client_address(),
                secret_hash=hash_secret(params.secret),
            )
            _describe_request(migration, removed_uids, is_automatic=params.is_automatic)
            await migrations.store.make_room_for_sync(host.token.id)
            if params.uses_permission:
                migration = await _confirm_with_permission(migration, host, removed_uids)
                if params.is_automatic:
                    migrations.automatic_budget.admit(migration)
            else:
                migration = await _prepare_for_person(migration, host)
                if params.is_automatic:
                    migration = _keep_open(migration)
            await migrations.store.save_new(migration)
        else:
            _require_same_request(stored, enrolled.token, params, proposal, removed_uids)
            _describe_request(stored, removed_uids, is_automatic=params.is_automatic)
            migration = stored
        if not all(removal.is_done for removal in migration.removals):
            migration = await migrations.store.save(await migrations.removals.carry_out(migration, enrolled))
    if not params.uses_permission:
        await migrations.store.decline_earlier_sync_proposals(migration)
    return migration


def _keep_open(migration: Migration) -> Migration:
    """Return a proposal that expires only once the host stops waiting. Automatic sync would repeat an expired one."""
    assert migration.sync is not None
    return replace(migration, sync=replace(migration.sync, stays_open=True))


def _describe_request(migration: Migration, removed_uids: Sequence[str], *, is_automatic: bool) -> None:
    name_lists = [proposed.names for proposed in migration.proposal.certificates]
    details = [describe_for_audit(migration, name_lists), *(f"removed {uid}" for uid in removed_uids)]
    current_request().audit_detail = "; ".join(["automatic", *details] if is_automatic else details)


def _require_same_request(
    stored: Migration, token: Token, params: SyncParams, proposal: HostProposal, removed_uids: Sequence[str]
) -> None:
    is_own = stored.sync and stored.token_id == token.id and secret_matches_hash(params.secret, stored.secret_hash)
    is_same = (
        is_same_proposal(stored.proposal, proposal)
        and params.uses_permission == stored.uses_permission
        and list(removed_uids) == [removal.uid for removal in stored.removals]
    )
    if not (is_own and is_same):
        raise Conflict("another request has this 'id': send a new random ID")


async def _confirm_with_permission(migration: Migration, host: SyncingHost, removed_uids: Sequence[str]) -> Migration:
    """Return the migration with every certificate selected. Each order checks that the permission covers it.

    A host needs no permission to give up its access, and the server then keeps the certificates.
    """
    services = current_services()
    migrations = services.features.migrations
    assert migration.sync is not None
    removals = tuple(migrations.removals.plan(host, uid) for uid in removed_uids)
    migration = replace(
        migration,
        confirmer_fields=migration.creator_fields,
        expires_at=migration.sync.created_at + CONFIRMATION_LIFETIME,
        sync=replace(migration.sync, uses_permission=True, removals=removals),
    )
    if not migration.proposal.certificates:
        return migration
    migrations.rights.get_caller(migration)
    for proposed in migration.proposal.certificates:
        if proposed.changed_uid:
            migrations.sync_rules.get_changeable(host, proposed.changed_uid)
    migration = await _add_uncollected(migration, host)
    for proposed in migration.proposal.certificates:
        if migrations.planner.replaces_pinned_key(migration, proposed):
            raise AccessDenied(f"a person has to confirm {proposed.names[0]}, because {PINNED_KEY_REASON}")
    keys = [proposed.key for proposed in migration.proposal.certificates]
    return await add_challenges(host, migrations.planner.select(migration, keys, ()))


async def _add_uncollected(migration: Migration, host: SyncingHost) -> Migration:
    """Add the only existing certificates that a permission gives: those that the host has ordered, but not got."""
    services = current_services()
    migrations = services.features.migrations
    name_lists = [proposed.names for proposed in migration.proposal.certificates if not proposed.changed_uid]
    migration = await migrations.planner.add_existing(migration, name_lists)
    candidates = migration.reusable
    certificates = filter(None, (services.state.certificates.get(candidate.key) for candidate in candidates))
    uids = {certificate.ref.uid for certificate in await migrations.sync_rules.list_uncollected(host, certificates)}
    return replace(migration, reusable=tuple(candidate for candidate in candidates if candidate.uid in uids))


async def _prepare_for_person(migration: Migration, host: SyncingHost) -> Migration:
    migrations = current_services().features.migrations
    for proposed in migration.proposal.certificates:
        if proposed.changed_uid:
            certificate = migrations.sync_rules.get_changeable(host, proposed.changed_uid)
            await migrations.sync_rules.require_droppable(host, certificate, proposed.names)
    examined = await migrations.planner.examine_proposal(migration)
    issuer = _find_issuer_of_siblings(examined)
    if issuer in {"", migration.issuer}:
        return examined
    return await migrations.planner.examine_proposal(replace(migration, issuer=issuer))


def _find_issuer_of_siblings(migration: Migration) -> str:
    """Return the issuer with which other hosts already serve all new certificates; empty if there is none."""
    new_certificates = (proposed for proposed in migration.proposal.certificates if not proposed.changed_uid)
    issuers = {sibling.issuer if sibling else "" for sibling in map(migration.find_sibling, new_certificates)}
    issuer = issuers.pop() if len(issuers) == 1 else ""
    return issuer if issuer in current_services().settings.issuers else ""
