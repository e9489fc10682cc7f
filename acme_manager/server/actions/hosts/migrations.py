"""Creates install commands without a certificate, accepts the host's proposal, and applies a person's decision."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import AccessDenied, Conflict, InvalidRequest, MissingScope, NotFound
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.access.token import Scope, Token, hash_secret, secret_matches_hash
from acme_manager.domain.certificates.certificate import SERVER_OWNER
from acme_manager.domain.hosts.automatic_sync import AUTOMATIC_SYNC_SETUP_FLAG
from acme_manager.domain.hosts.machine_id import is_same_machine
from acme_manager.domain.hosts.migration import (
    HostProposal,
    MigrationOrderParams,
    MigrationResultParams,
    MigrationState,
    SwitchOutcome,
    SwitchResult,
)
from acme_manager.server.actions.access.owners import check_new_owner, require_default_owner
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.request_defaults import (
    can_choose_issuer_by_name,
    choose_issuer,
    complete_request,
    complete_update,
)
from acme_manager.server.actions.hosts.always_allow import grant_selected_names
from acme_manager.server.actions.hosts.enrollment import describe_creator, identify_releasing_host
from acme_manager.server.actions.hosts.removal import revoke_tokens_and_remove_host
from acme_manager.server.http_server.endpoint import build_install_command
from acme_manager.server.http_server.requests.request import current_request, current_services, describe_client_address
from acme_manager.server.services.access.install_commands import InstallCommandCreator, build_new_host_subject
from acme_manager.server.services.access.invitations import (
    INVITATION_LIFETIME,
    LEAKED_INSTALL_COMMAND_ADVICE,
)
from acme_manager.server.services.certificates.choices import RequestFormChoices
from acme_manager.server.services.features.migrations.record import (
    CONFIRMATION_LIFETIME,
    PROPOSAL_LIFETIME,
    Migration,
    Selection,
)
from acme_manager.server.services.features.migrations.store import UNKNOWN_MIGRATION_MESSAGE
from acme_manager.server.services.features.migrations.validation import normalize_proposal, parse_given_names
from acme_manager.server.services.hosts.access.enrollment import EnrollingHost

_MAX_CONCURRENT_PLANS = 32


@attrs.frozen(kw_only=True)
class MigrationParams:
    """The body of POST `/api/v1/migrations`.

    - `owner`, `issuer`: of all the host's certificates. Each can be omitted if only one choice makes sense.
    - `names`: confirms certificates in advance. Each element has the comma-separated names of one certificate, and
      the host gets no other certificate.
    - `allow_sync`: let the host get further certificates for the names that it answers for, without a confirmation.
    - `automatic_sync`: add `--automatic-sync` to the install command. Implies `allow_sync`.
    - `server_keys`: the server generates the keys of the host's certificates, also in later syncs. Hosts with the
      same names then share their certificates.
    """

    owner: str = ""
    issuer: str = ""
    names: tuple[str, ...] = ()
    allow_sync: bool = False
    automatic_sync: bool = False
    server_keys: bool = False


class MigrationCommand(msgspec.Struct, frozen=True, kw_only=True):
    """A new migration, with its enrollment token and its install command."""

    migration: Migration
    code: InvitationCode
    command: str


async def list_migration_choices(viewer: Viewer, owner: str) -> RequestFormChoices:
    """Return the owners, and the issuers that can issue while a host waits."""
    services = current_services()
    caller = viewer.get_acting_token(owner)
    choices = await services.certificates.request_choices.list_choices(caller, any_owner=viewer.admin)
    issuers = [issuer for issuer in choices.issuers if not services.issuers.is_manual(issuer.name)]
    return replace(choices, issuers=issuers)


async def list_allowed_migration_choices(viewer: Viewer, owner: str) -> RequestFormChoices:
    """Like `list_migration_choices`, but only with the issuers that the owner may use."""
    choices = await list_migration_choices(viewer, owner)
    caller = viewer.get_acting_token(owner)
    authorization = current_services().certificates.authorization
    allowed = [issuer for issuer in choices.issuers if authorization.may_use_issuer(caller, issuer.name)]
    return replace(choices, issuers=allowed)


async def choose_migration_issuer(viewer: Viewer, choices: RequestFormChoices, names: Sequence[str] = ()) -> str:
    """Return the default issuer; empty if that is unclear. Without names, a person reviews the choice later."""
    issuer = await choose_issuer(viewer, names, choices)
    if issuer or names or not can_choose_issuer_by_name(choices.issuers):
        return issuer
    return next(choice.name for choice in choices.issuers if not choice.is_private_ca)


async def create_migration(viewer: Viewer, params: MigrationParams) -> MigrationCommand:
    """Create an install command, on any node. Raises AccessDenied, InvalidRequest, Conflict, RateLimited."""
    services = current_services()
    request = current_request()
    viewer.require_token_manager(viewer.owner)
    owner = params.owner or (require_default_owner() if viewer.admin else viewer.owner)
    require_right_to_order(viewer, owner)
    await services.access.freshness.confirm_team(owner, strict=True)
    check_new_owner(owner)
    if owner == SERVER_OWNER:
        raise InvalidRequest(f"the keys of '{owner}' never leave this server: choose another owner", "owner")
    if params.server_keys and not services.settings.common.server_managed_keys:
        raise InvalidRequest(
            "this server generates no keys (common.server_managed_keys is false): leave the keys on the host",
            "server_keys",
        )
    request.owner = owner
    request.set_audit_subject(build_new_host_subject(owner))
    given_names = parse_given_names(params.names)
    code = InvitationCode.generate()
    command = build_install_command(code, [AUTOMATIC_SYNC_SETUP_FLAG] if params.automatic_sync else [])
    migration = Migration(
        id=code.host_id,
        owner=owner,
        issuer=await _require_issuer(viewer, owner, params.issuer, [name for names in given_names for name in names]),
        expires_at=services.clock.now() + INVITATION_LIFETIME,
        has_team=services.state.teams.get(owner) is not None,
        uses_server_keys=params.server_keys,
        given_names=given_names,
        creator_fields=describe_creator(viewer).to_record_fields(),
    )
    migration = await services.features.migrations.planner.add_existing(migration, given_names)
    request.audit_detail = describe_for_audit(migration, given_names)
    if params.server_keys:
        request.audit_detail += "; server keys"
    if params.allow_sync or params.automatic_sync:
        caller = viewer.get_acting_token(owner)
        permission = services.hosts.sync_permissions.build_permission(caller, migration.issuer, viewer.origin)
        migration = replace(migration, sync_permission=permission)
        request.audit_detail += f"; sync issuer: {permission.issuer}"
    await services.features.migrations.store.create_command(migration)
    return MigrationCommand(migration=migration, code=code, command=command)


def require_right_to_order(viewer: Viewer, owner: str) -> None:
    """Raise AccessDenied unless the viewer may let an owner's hosts order certificates."""
    viewer.require_token_manager(owner)
    if not viewer.has_scope(Scope.CREATE, owner):
        raise MissingScope(Scope.CREATE)


async def _require_issuer(viewer: Viewer, owner: str, requested: str, names: Sequence[str]) -> str:
    choices = await list_allowed_migration_choices(viewer, owner)
    available = [issuer.name for issuer in choices.issuers]
    if not available:
        raise InvalidRequest(
            "there is no issuer that you may use: add an issuer on the Issuers page "
            "(`acme-manager issuer create NAME --ca CA`)",
            "issuer",
        )
    issuer = requested or await choose_migration_issuer(viewer, choices, names)
    if issuer not in available:
        raise InvalidRequest(f"choose the 'issuer' of the host's certificates: {', '.join(available)}", "issuer")
    return issuer


def describe_for_audit(migration: Migration, name_lists: Collection[Sequence[str]]) -> str:
    """Return the detail of an audit entry about these certificates of a migration."""
    return "; ".join([f"migration {migration.id}", f"issuer {migration.issuer}", *map(",".join, name_lists)])


async def examine_draft(migration: Migration, draft: HostProposal | None) -> Migration:
    """Return a migration with the examined draft, and never with a stored proposal. Raises InvalidRequest."""
    if draft is None or migration.host:  # the proposal that follows the draft gets the error about a used command
        return replace(migration, proposal=HostProposal())
    planner = current_services().features.migrations.planner
    return await planner.examine_proposal(replace(migration, proposal=normalize_proposal(draft)))


async def submit_proposal(migration_id: str, host: EnrollingHost, secret: str, proposal: HostProposal) -> Migration:
    """As the leader, store a host's only proposal. Raises InvalidRequest, AccessDenied, Conflict, NotFound."""
    services = current_services()
    request = current_request()
    proposal = normalize_proposal(proposal)
    await services.certificates.actions.wait_until_all_current()
    async with services.features.migrations.store.lock(migration_id) as stored:
        if stored.host:
            _require_same_proposal(stored, secret, proposal)
            request.skip_audit_as_unchanged()
            return stored
        services.features.migrations.rights.require_unrevoked_host(stored)
        migration = replace(
            stored,
            host=host.name,
            machine_id=host.machine_id,
            source=describe_client_address(),
            secret_hash=hash_secret(secret),
            proposal=proposal,
            token_id=host.token.id if host.token else "",
            expires_at=services.clock.now() + PROPOSAL_LIFETIME,
        )
        request.audit_detail = describe_for_audit(migration, [proposed.names for proposed in proposal.certificates])
        invitation = await services.access.invitations.get_invitation(migration_id)
        if migration.only_enrolls:
            _require_enrollable_without_certificate(migration, host)
        else:
            _require_extensible_token(migration, host)
        migration = await services.features.migrations.planner.examine_proposal(migration)
        if migration.given_names:
            migration = services.features.migrations.planner.select_given_names(migration)
            migration = await _complete_confirmation(migration, migration.creator)
        return await services.features.migrations.store.save_proposal(migration, invitation)


def _require_same_proposal(migration: Migration, secret: str, proposal: HostProposal) -> None:
    if not secret_matches_hash(secret, migration.secret_hash):
        raise Conflict(
            f"the install command works only once, and '{migration.host}' has used it from {migration.source}: create "
            f"a new install command. To stop that host, run 'acme-manager host decline {migration.id}'. "
            f"{LEAKED_INSTALL_COMMAND_ADVICE}"
        )
    if not is_same_proposal(migration.proposal, proposal):
        raise Conflict("a submitted proposal can't be changed: create a new install command")


def is_same_proposal(stored: HostProposal, repeated: HostProposal) -> bool:
    """Return True if a host has repeated a stored proposal."""
    return _remove_reasons(stored) == _remove_reasons(repeated)


def _remove_reasons(proposal: HostProposal) -> HostProposal:
    """Return a proposal without the fields that the server's examination changes."""
    certificates = (attrs.evolve(proposed, unselected_reason="", current_ca=None) for proposed in proposal.certificates)
    return attrs.evolve(proposal, certificates=tuple(certificates))


def _require_enrollable_without_certificate(migration: Migration, host: EnrollingHost) -> None:
    """Raise Conflict if the host's existing token has another owner."""
    if host.token is not None and host.token.username != migration.owner:
        raise Conflict(
            f"this host's agent is enrolled for '{host.token.username}', and an agent can have only one owner: first "
            "run 'acme-manager host remove HOST --revoke-tokens'"
        )


def _require_extensible_token(migration: Migration, host: EnrollingHost) -> None:
    """Raise Conflict before anything is ordered if the host's existing token could read none of the certificates."""
    planned = [migration.build_planned_certificate(proposed.names) for proposed in migration.proposal.certificates]
    if not host.needs_new_token(migration.owner):
        current_services().hosts.enrollment.needs_grant(host, next(filter(host.can_read, planned), planned[0]))


async def _complete_confirmation(migration: Migration, confirmer: InstallCommandCreator) -> Migration:
    """Return a migration as confirmed, with the challenges that the person's own requests would get."""
    services = current_services()
    migration = replace(
        migration,
        confirmer_fields=confirmer.to_record_fields(),
        expires_at=services.clock.now() + CONFIRMATION_LIFETIME,
    )
    return await _choose_challenges(migration, migration.selections)


async def start_orders(params: MigrationOrderParams) -> Migration:
    """As the leader, start a host's orders. A failed order can use DNS credentials that were added since."""
    migrations = current_services().features.migrations
    async with migrations.store.lock(params.id) as stored:
        failed = [selection for selection in stored.selections if selection.key in params.keys and selection.error]
        if failed and not stored.uses_permission:
            await migrations.store.save(await _choose_challenges(stored, failed))
    probes_names = params.probes_names and not stored.uses_permission  # a permission has its own verification
    return await migrations.orders.start(params.id, params.keys, params.csrs, probes_names=probes_names)


async def _choose_challenges(migration: Migration, selections: Sequence[Selection]) -> Migration:
    services = current_services()
    caller = services.features.migrations.rights.get_caller(migration)

    async def choose_challenge(selection: Selection) -> Selection:
        if selection.changed_uid:
            return await _choose_challenge_of_change(migration, selection, caller)
        params = migration.build_request(selection)
        reused = services.features.migrations.rights.find_certificate(migration, selection)
        if reused is None:
            params, _ = await complete_request(Viewer.from_token(caller), caller, params)
        else:  # its renewals need a route too
            params = attrs.evolve(params, dns_challenge=reused.dns_challenge, http_challenge=reused.http_challenge)
        route_names = await services.features.migrations.planner.list_route_names(caller, params)
        return replace(selection, dns_challenge=params.dns_challenge, route_names=tuple(route_names))

    completed = await map_concurrently(choose_challenge, selections, max_concurrency=_MAX_CONCURRENT_PLANS)
    return migration.with_selections(completed)


async def _choose_challenge_of_change(migration: Migration, selection: Selection, caller: Token) -> Selection:
    migrations = current_services().features.migrations
    current = migrations.rights.find_issued(migration, selection)
    if current is None:  # the order reports the error
        return selection
    params = migration.build_update(replace(selection, dns_challenge=""), current)
    params, _ = await complete_update(Viewer.from_token(caller), caller, params, current)
    route_names = await migrations.planner.list_route_names(caller, params)
    return replace(selection, dns_challenge=params.dns_challenge, route_names=tuple(route_names))


async def reject_results_of_clone(migration: Migration, params: MigrationResultParams) -> None:
    """Raise AccessDenied if results could take something from another machine. A clone has the migration's secret too.

    The machine that has sent the proposal can always finish its command, which takes nothing that a clone has had.
    """
    services = current_services()
    token = services.state.tokens.get(migration.token_id)
    if token is None or not token.rules.is_enrolled:
        return
    can_compare_ids = bool(params.machine_id and migration.machine_id)
    has_other_id = can_compare_ids and not is_same_machine(params.machine_id, migration.machine_id)
    is_proposer = params.host in {"", migration.host} and not has_other_id
    if is_proposer and all(result.outcome != SwitchOutcome.UNDONE for result in params.results):
        return
    await services.hosts.changes.load_reports()
    name = params.host or services.orders.key_holders.find_host_name(token.id)
    host = await identify_releasing_host(name, params.machine_id or migration.machine_id, token)
    if host.is_cloned or has_other_id:
        raise AccessDenied(
            f"nothing was changed on the server, because another host or a clone of this host may use the token "
            f"{token.id}. Edit or delete the certificates on the server, unless another host uses them"
        )


async def record_host_results(migration_id: str, results: Sequence[SwitchResult]) -> Migration:
    """As the leader, store a host's results. A new host that has migrated nothing is removed again."""
    migrations = current_services().features.migrations
    migration, unused_token = await migrations.grants.record_results(migration_id, results)
    if migration.uses_permission:  # which a person may have granted instead of confirming a proposal
        for proposal in await migrations.waiting.list_of_host(migration.owner, migration.host):
            await migrations.store.decline_fulfilled_proposal(proposal.migration.id, migration)
    if unused_token is not None:
        await revoke_tokens_and_remove_host(migration.host, [unused_token], revoke_shared_tokens=True)
    return migration


async def get_migration(viewer: Viewer, migration_id: str) -> Migration:
    """Return a migration that the viewer may see. Raises AccessDenied, NotFound and storage errors."""
    if not viewer.is_admin_or_auditor:
        viewer.require_token_manager(viewer.owner)
    await current_services().access.freshness.catch_up_with_storage()
    migration = await current_services().features.migrations.store.get(migration_id)
    if not viewer.can_see_owner(migration.owner):
        raise NotFound(UNKNOWN_MIGRATION_MESSAGE)
    if migration.token_id:  # a new token that has not reached this node yet would look revoked
        await current_services().access.freshness.confirm_token(migration.token_id)
    return migration


async def list_open_migrations(viewer: Viewer) -> list[Migration]:
    """Return the visible migrations that wait for a decision, then the confirmed migrations. Raises AccessDenied."""
    if not viewer.is_admin_or_auditor:
        viewer.require_token_manager(viewer.owner)
    migrations = current_services().features.migrations
    summaries = await migrations.store.list_summaries()
    candidates = [summary for summary in summaries if viewer.can_see_owner(summary.owner) and not summary.is_closed]
    open_migrations = [
        migration
        for migration in await migrations.store.read_listed(candidates)
        if migrations.rights.determine_state(migration) in {MigrationState.PROPOSED, MigrationState.CONFIRMED}
    ]
    return sorted(open_migrations, key=lambda migration: (bool(migration.confirmer_fields), migration.sort_key))


async def _authorize_decision(viewer: Viewer, migration_id: str) -> None:
    viewer.require_token_manager(viewer.owner)
    migration = await get_migration(viewer, migration_id)
    request = current_request()
    request.owner = migration.owner
    request.set_audit_subject(migration.audit_subject)
    require_right_to_order(viewer, migration.owner)


async def confirm_migration(
    viewer: Viewer,
    migration_id: str,
    keys: Sequence[str],
    dropped_names: Collection[str],
    issuer: str = "",
    *,
    always_allow: bool = False,
) -> Migration:
    """As the leader, confirm proposed certificates. Raises AccessDenied, NotFound, Conflict, InvalidRequest.

    With another `issuer`, the host gets no existing certificate, because the person has not seen that issuer's.
    With `always_allow`, the host also gets a grant for the confirmed names.
    """
    services = current_services()
    await _authorize_decision(viewer, migration_id)
    await services.certificates.actions.wait_until_all_current()
    async with services.features.migrations.store.lock(migration_id) as stored:
        if stored.state is MigrationState.WAITING_FOR_HOST:
            raise Conflict("there is no proposal yet: run the install command on the host first")
        if stored.state is not MigrationState.PROPOSED:
            decision = "declined" if stored.is_declined else "confirmed"
            raise Conflict(f"the proposal is already {decision}: for other certificates, {stored.restart_advice}")
        services.features.migrations.rights.require_unrevoked_host(stored)
        migration = services.features.migrations.planner.add_takeovers(stored)
        if issuer not in {"", stored.issuer}:
            if not stored.sync:
                raise InvalidRequest("an install command has a fixed issuer: create a new install command", "issuer")
            migration = replace(stored, issuer=await _require_issuer(viewer, stored.owner, issuer, ()), reusable=())
        migration = services.features.migrations.planner.select(migration, keys, dropped_names)
        name_lists = [selection.names for selection in migration.selections]
        current_request().audit_detail = describe_for_audit(migration, name_lists)
        migration = await _complete_confirmation(migration, describe_creator(viewer))
        await services.features.migrations.planner.require_missing_names_dropped(migration)
        if always_allow:
            migration = await grant_selected_names(viewer, migration)
        migration = await services.features.migrations.store.save(migration)
    if not stored.sync:
        await services.features.migrations.store.decline_earlier_install_proposals(stored)
    return migration


async def decline_migration(viewer: Viewer, migration_id: str) -> Migration:
    """As the leader, end a migration in any state. The host keeps what it has. Raises AccessDenied, NotFound."""
    services = current_services()
    request = current_request()
    await _authorize_decision(viewer, migration_id)
    async with services.features.migrations.store.lock(migration_id) as stored:
        request.audit_detail = describe_for_audit(stored, ())
        declined = replace(stored, is_declined=True)
        if stored.host:
            return await services.features.migrations.store.save(declined)
        await services.access.invitations.cancel_invitation(migration_id, request.actor_display_name)
        return declined


async def require_usable_command(migration: Migration) -> None:
    """Raise Conflict or AccessDenied if an unused install command was cancelled, or its creator has lost access."""
    if migration.host:
        return
    if migration.is_declined:
        raise Conflict("the install command was cancelled: create a new install command")
    current_services().access.install_commands.require_right_to_enroll(migration.creator)
