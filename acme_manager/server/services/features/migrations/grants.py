"""Gives the host of a migration its certificates, and takes back what the host doesn't use."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import Conflict, InvalidRequest, IssuanceFailed, IssuerUnavailable
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.access.binding import BindingGrant, CertificateBinding
from acme_manager.domain.access.origin import INSTALL_COMMAND_PARENT
from acme_manager.domain.access.token import Token
from acme_manager.domain.audit.entries import SYSTEM_ACTOR
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.migration import OrderState, SwitchOutcome, SwitchResult
from acme_manager.domain.relations import Relation
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.audit.change import record_system_change
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificates.deletion import DeletionService
from acme_manager.server.services.certificates.host_keys import HostKeyActions
from acme_manager.server.services.features.migrations.orders import MigrationOrders
from acme_manager.server.services.features.migrations.record import Migration, Selection
from acme_manager.server.services.features.migrations.removals import SyncRemovals
from acme_manager.server.services.features.migrations.rights import MigrationRights, require_confirmer
from acme_manager.server.services.features.migrations.store import MigrationStore
from acme_manager.server.services.features.migrations.sync_rules import SyncRules
from acme_manager.server.services.features.migrations.validation import clean_host_lines
from acme_manager.server.services.hosts.access.enrollment import EnrollingHost, HostEnrollment
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.impact.model import DependentKind
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class MigrationGrants:
    """Changes the token of a migration's host. Runs on the leader, and every request can be repeated.

    The token's bindings record which selections need them. See docs/internals/identities.md.
    """

    deps: NodeDeps
    store: MigrationStore
    rights: MigrationRights
    orders: MigrationOrders
    sync_rules: SyncRules
    removals: SyncRemovals
    host_keys: HostKeyActions
    enrollment: HostEnrollment
    tokens: Tokens
    deletion: DeletionService
    impact: ImpactAnalyzer
    audit: AuditLog

    async def grant_issued(self, migration_id: str, host: EnrollingHost) -> tuple[Token, str]:
        """Let the host read the issued certificates. Return its token, and the bearer value if that is new.

        Raises AccessDenied, Conflict and storage errors.
        """
        async with self.store.lock(migration_id) as migration, self.tokens.track_change():
            if migration.sync:
                token = await self._grant_to_syncing_host(migration, host)
                return await self._redirect_entries(migration, token), ""
            issued = self._find_authorized_certificates(migration)
            if not (issued or migration.only_enrolls):
                raise Conflict("the host gets no token, because none of its certificates is issued: repeat the orders")
            token, bearer = await self._grant_to_enrolling_host(migration, host, issued)
            if migration.uses_server_keys and not token.uses_server_keys:
                token = await self.tokens.set_uses_server_keys(token.id, uses_server_keys=True)
            for certificate in _list_distinct(issued.values()):
                if certificate.key_token == migration.key_token:
                    await self.host_keys.assign_token(certificate, token.id)
            return await self._redirect_entries(migration, token), bearer

    async def _redirect_entries(self, migration: Migration, token: Token) -> Token:
        """Give each entry that installs a certificate with another token's key the host's own certificate instead.

        The agent follows `granted_as` as after a rename, so the entry keeps its files, sites and services.
        """
        entry_ids_by_uid = {}
        replaced_uids = set()
        bindings = {binding.uid: binding for binding in token.bindings}
        for selection in migration.selections:
            replaced_uid = migration.get_proposed(selection.key).replaced_uid
            is_new = selection.issued_uid in bindings and selection.outcome is None
            if not (is_new and replaced_uid) or replaced_uid == selection.issued_uid:
                continue
            for replaced in self.deps.state.uid_index.find_prepared(replaced_uid):
                is_foreign = replaced.key_token not in {"", token.id}
                if is_foreign and replaced.owner == migration.owner and not bindings[selection.issued_uid].granted_as:
                    former = bindings.get(replaced_uid) or CertificateBinding(key=replaced.key, uid=replaced_uid)
                    entry_ids_by_uid[selection.issued_uid] = former.granted_id
                    replaced_uids.add(replaced_uid)

        def redirect(binding: CertificateBinding) -> CertificateBinding | None:
            if binding.uid in replaced_uids:
                return None
            return replace(binding, granted_as=entry_ids_by_uid.get(binding.uid, binding.granted_as))

        if not replaced_uids:
            return token
        await self.tokens.change_grants(token.id, redirect)
        return self.tokens.get_token(token.id)

    async def _grant_to_enrolling_host(
        self, migration: Migration, host: EnrollingHost, issued: Mapping[Selection, Certificate]
    ) -> tuple[Token, str]:
        known_token = self.deps.state.tokens.get(migration.token_id)
        sent_id = host.token.id if host.token else ""
        if known_token is not None and _is_created_by(migration, known_token):
            bearer = ""
            if sent_id != known_token.id:
                known_token, bearer = await self._replace_lost_secret(known_token)
            return await self._extend_token(migration, EnrollingHost(host.name, known_token), issued), bearer
        if known_token is not None and sent_id != known_token.id:
            raise _build_other_token_error(known_token)
        if host.needs_new_token(migration.owner):
            return await self._create_token(migration, host, issued)
        return await self._extend_token(migration, host, issued), ""

    async def _grant_to_syncing_host(self, migration: Migration, host: EnrollingHost) -> Token:
        """Extend the token that has submitted a sync. That token already reads the changed certificates."""
        syncing_host = self.rights.get_host(migration)
        token = syncing_host.token
        if host.token is None or host.token.id != token.id:
            raise _build_other_token_error(token)
        if all(selection.changed_uid for selection in migration.selections):
            return token
        issued = self._find_authorized_certificates(migration)
        if migration.uses_permission:  # a permission gives no key that something else has got since the order
            issued = {
                selection: certificate
                for selection, certificate in issued.items()
                if not await self.sync_rules.list_other_holders(syncing_host, certificate, selection.names)
            }
        return await self._extend_token(migration, attrs.evolve(host, token=token), issued)

    def _find_authorized_certificates(self, migration: Migration) -> dict[Selection, Certificate]:
        self.rights.get_caller(migration)
        issued = {}
        for selection in migration.selections:
            certificate = self.rights.find_certificate(migration, selection)
            if certificate is not None and selection.order is OrderState.ISSUED and not selection.changed_uid:
                self.rights.authorize_key(migration, certificate)
                issued[selection] = certificate
        return issued

    async def _create_token(
        self, migration: Migration, host: EnrollingHost, issued: Mapping[Selection, Certificate]
    ) -> tuple[Token, str]:
        origin = migration.creator.origin
        confirmer = require_confirmer(migration).origin
        certificates = _list_distinct(issued.values())
        added = {selection: certificate for selection, certificate in issued.items() if not host.can_read(certificate)}
        grants_by_uid = _build_grants_by_uid(migration, added)
        new_token = self.enrollment.creating_host_token(host, migration.owner, certificates, origin, migration.id)
        async with new_token as (token, bearer):
            if confirmer.creator != origin.creator:  # either person may have run the command
                await self.tokens.grant_certificates(token.id, certificates, confirmer)
            await self.tokens.change_grants(
                token.id, lambda binding: binding.with_grants(grants_by_uid.get(binding.uid, ()))
            )
            await self.store.save(replace(migration, token_id=token.id))
        return token, bearer

    async def _replace_lost_secret(self, token: Token) -> tuple[Token, str]:
        """Give a token a new secret, unless a host's report shows that the first secret has arrived."""
        if self.deps.references.follow(Relation.HOST_REPORTS_WITH_TOKEN).get_keys(token.id):
            raise _build_other_token_error(token)
        return await self.tokens.rotate_secret(token.id, origin=token.origin)

    async def _extend_token(
        self, migration: Migration, host: EnrollingHost, issued: Mapping[Selection, Certificate]
    ) -> Token:
        assert host.token is not None
        # The host has had each certificate with a result. If that access is gone, a person has removed it.
        pending = {selection: certificate for selection, certificate in issued.items() if selection.outcome is None}
        missing = {
            selection: certificate
            for selection, certificate in pending.items()
            if self.enrollment.needs_grant(host, certificate)
        }
        if not migration.sync:
            await self.store.save(replace(migration, token_id=host.token.id))
        grants_by_uid = _build_grants_by_uid(migration, pending)
        await self.tokens.add_further_grants(host.token.id, grants_by_uid)
        if not missing:
            return host.token
        origins = [] if migration.sync else [migration.creator.origin]
        if not migration.uses_permission:
            origins.append(require_confirmer(migration).origin)
        certificates = _list_distinct(missing.values())
        return await self.tokens.grant_certificates(host.token.id, certificates, *origins, grants_by_uid=grants_by_uid)

    async def record_results(
        self, migration_id: str, results: Sequence[SwitchResult]
    ) -> tuple[Migration, Token | None]:
        """Store the host's results, and clean up. Also return the created token if it has no certificate left.

        Raises AccessDenied, Conflict, InvalidRequest and storage errors.
        """
        async with self.store.lock(migration_id) as stored:
            self.rights.require_unrevoked_host(stored)
            removal_keys = {removal.key for removal in stored.removals}
            reported = [self._apply_result(stored, result) for result in results if result.key not in removal_keys]
            migration = stored.with_selections(reported)
            abandoned = [
                selection
                for selection in migration.selections
                if selection.is_abandoned and selection in reported and not selection.changed_uid
            ]
            if abandoned and migration.token_id:
                await self._withdraw_grants(migration, abandoned)
            if migration.sync and any(result.outcome == SwitchOutcome.UNDONE for result in results):
                migration = replace(migration, warnings=())  # of an earlier attempt
            for selection in await self._follow_name_changes(migration, abandoned):
                migration = await self._delete_unused_certificate(migration, selection)
            if migration.sync:
                return await self._undo_and_save_sync(migration, results), None
            token = self.deps.state.tokens.get(migration.token_id)
            is_in_use = not all(selection.is_abandoned for selection in migration.selections)
            if is_in_use or token is None or not _is_created_by(migration, token) or self._has_certificates(token):
                return await self.store.save(migration), None
            is_declined = migration.is_declined or migration.only_enrolls  # an undone enrollment can't be repeated
            return await self.store.save(replace(migration, token_id="", is_declined=is_declined)), token

    async def _undo_and_save_sync(self, migration: Migration, results: Sequence[SwitchResult]) -> Migration:
        """Undo removals, store the migration, and start undoing changes.

        A changed certificate that the host reports as `not_migrated` keeps its names, because sites may serve it.
        """
        undone_keys = {result.key for result in results if result.outcome == SwitchOutcome.UNDONE}
        migration = await self.removals.undo(migration, undone_keys)
        undone_changes = [
            replace(selection, order=OrderState.ORDERING, error="")
            for selection in migration.selections
            if selection.key in undone_keys and selection.has_changed_names
        ]
        migration = await self.store.save(migration.with_selections(undone_changes))
        if undone_changes:
            self.orders.start_undoing(migration, undone_changes)
        return migration

    def _apply_result(self, migration: Migration, result: SwitchResult) -> Selection:
        if result.outcome not in set(SwitchOutcome):
            raise InvalidRequest(f"'outcome' must be one of {', '.join(SwitchOutcome)}", "results")
        selection = migration.get_selection(result.key)
        is_repeated_undo = selection.changed_uid and selection.outcome == result.outcome == SwitchOutcome.UNDONE
        if not is_repeated_undo:
            self.orders.require_ended(migration, selection)
        selection = replace(selection, outcome=SwitchOutcome(result.outcome), detail=clean_host_lines(result.detail))
        if not selection.is_abandoned and selection.order is not OrderState.ISSUED:
            raise InvalidRequest(f"the certificate '{result.key}' is not issued: report 'not_migrated'", "results")
        if selection.outcome in {SwitchOutcome.MIGRATED, SwitchOutcome.UNDONE}:
            selection = replace(selection, is_used_up=True)
        if selection.is_abandoned and selection.order in {OrderState.ORDERING, OrderState.ISSUED}:
            return replace(selection, order=OrderState.NOT_ORDERED)
        return selection

    def _has_certificates(self, token: Token) -> bool:
        return not token.is_limited_to_bindings or any(map(self.deps.state.certificates.get, token.certificates))

    async def _withdraw_grants(self, migration: Migration, abandoned: Sequence[Selection]) -> None:
        """Withdraw the grants of abandoned selections, which removes the bindings that no other command needs."""

        def withdraw(binding: CertificateBinding) -> CertificateBinding | None:
            for selection in abandoned:
                is_undone = selection.outcome is SwitchOutcome.UNDONE
                remaining = binding.withdraw_grant(migration.build_grant(selection), is_undone=is_undone)
                if remaining is None:
                    return None
                binding = remaining
            return binding

        await self.tokens.change_grants(migration.token_id, withdraw)

    async def _follow_name_changes(self, migration: Migration, abandoned: Sequence[Selection]) -> Sequence[Selection]:
        """Return the selections with the names that the host's later syncs have given their undone certificates.

        An undo doesn't revert such a change if it removes the certificate too. A person's edit is not followed.
        """
        names_by_uid = {
            selection.issued_uid: selection.names
            for selection in abandoned
            if selection.outcome is SwitchOutcome.UNDONE
            and self.rights.find_issued(migration, selection)
            and not self.rights.find_certificate(migration, selection)
        }
        if not (names_by_uid and migration.token_id):
            return abandoned
        for sync in await self.store.read_listed(await self.store.list_syncs(migration.token_id)):
            for change in sync.selections:
                uid = change.changed_uid
                is_relevant = change.has_changed_names and uid in names_by_uid
                if is_relevant and set(sync.get_changed(uid).names) == set(names_by_uid[uid]):
                    names_by_uid[uid] = change.names
        return [
            replace(selection, names=names_by_uid.get(selection.issued_uid, selection.names)) for selection in abandoned
        ]

    async def _delete_unused_certificate(self, migration: Migration, selection: Selection) -> Migration:
        """Delete an ordered certificate that nothing else uses: without the host's route, its renewals would fail.

        A failed revocation becomes a warning of the returned migration, so that no CA holds back an undo.
        """
        certificate = self.rights.find_certificate(migration, selection)
        is_from_others = selection.reused_uid and not migration.uses_permission
        if certificate is None or is_from_others or await self._has_other_users(migration, certificate):
            return migration
        revoke = await self.deletion.revokes_by_default(certificate)
        try:
            with record_system_change(self.audit, "certificate.delete", certificate, f"not in use on {migration.host}"):
                await self.deletion.delete(certificate.id, revoke=revoke, actor=SYSTEM_ACTOR)
        except (IssuerUnavailable, IssuanceFailed) as error:
            return migration.with_warning(f"{shorten_id(certificate.key)} was not deleted: {error}")
        return migration

    async def _has_other_users(self, migration: Migration, certificate: Certificate) -> bool:
        """Return True if another selection, token, host or client has the certificate.

        Planned uses and endpoints don't count.
        """
        for selection in migration.selections:
            if not selection.is_abandoned and self.rights.find_certificate(migration, selection) == certificate:
                return True
        bound_tokens = await self.deps.references.find_records(
            Relation.TOKEN_BOUND_TO_CERTIFICATE, certificate.ref.uid, self.deps.state.tokens
        )
        if bound_tokens:
            return True
        for holder in await self.impact.list_holders(certificate):
            if holder.kind is DependentKind.HOST:
                is_other = holder.name != migration.host
            else:
                is_other = holder.kind is not DependentKind.ENDPOINT and migration.token_id not in holder.token_ids
            if is_other:
                return True
        return False


def _list_distinct(certificates: Iterable[Certificate]) -> list[Certificate]:
    """Return each certificate once. Identical selections share a certificate."""
    return list({certificate.key: certificate for certificate in certificates}.values())


def _build_grants_by_uid(
    migration: Migration, issued: Mapping[Selection, Certificate]
) -> Mapping[str, Sequence[BindingGrant]]:
    grants_by_uid = defaultdict[str, list[BindingGrant]](list)
    for selection, certificate in issued.items():
        grants_by_uid[certificate.ref.uid].append(migration.build_grant(selection))
    return grants_by_uid


def _is_created_by(migration: Migration, token: Token) -> bool:
    """Return True if the migration has created a token, and no person has replaced its secret."""
    return token.origin.parent == f"{INSTALL_COMMAND_PARENT} {migration.grant_id}"


def _build_other_token_error(token: Token) -> Conflict:
    return Conflict(
        f"the proposal belongs to the token {token.id}, which this host has not sent: create a new install command"
    )
