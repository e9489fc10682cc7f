"""Gives a host's certificate other names. The certificate keeps its UID, and therefore its bindings."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from http import HTTPStatus

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import (
    AccessDenied,
    AcmeManagerError,
    ApprovalRequired,
    Conflict,
    MissingScope,
    OutcomeUnknown,
)
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.audit.actions import RENAME_ACTION
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, CertificateParams
from acme_manager.domain.certificates.names import domain_to_file_name
from acme_manager.domain.hosts.migration import OrderState
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.deletion import DeletionService
from acme_manager.server.services.certificates.moves import CertificateMoves
from acme_manager.server.services.features.migrations.attempts import finish_or_dismiss, require_no_dns_fault
from acme_manager.server.services.features.migrations.planner import MigrationPlanner
from acme_manager.server.services.features.migrations.record import (
    Migration,
    Selection,
    list_certificate_names,
    with_further_names,
)
from acme_manager.server.services.features.migrations.rights import MigrationRights, require_confirmer
from acme_manager.server.services.features.migrations.sync_rules import SyncRules
from acme_manager.server.services.preflight.check import PreflightChecker
from acme_manager.server.services.runtime.dependencies import NodeDeps

# A host has no site for a name that it has dropped. An early undo gives the host no more than it could have kept.
_UNVERIFIED_UNDO_PERIOD = timedelta(hours=1)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class NameChanges:
    """Edits certificates for `sync`, on the leader. A failed change leaves the certificate as it was."""

    deps: NodeDeps
    rights: MigrationRights
    rules: SyncRules
    planner: MigrationPlanner
    certificates: CertificateService
    authorization: CertificateAuthorizer
    moves: CertificateMoves
    deletion: DeletionService
    preflight: PreflightChecker
    audit: AuditLog

    async def apply(self, migration: Migration, selection: Selection) -> Selection:
        """Give a certificate the selection's names, and return the issued selection. Raises AcmeManagerError."""
        changed = migration.get_changed(selection.changed_uid)
        current = self._get_certificate(migration, selection)
        if not _has_names(current, selection.names):  # or else a former leader or a person has made the change
            params = migration.build_update(selection, current)
            await self._change(migration, current, changed.names, params, selection.names)
            selection = replace(selection, has_changed_names=True)
        await self._rename_after_primary_name(migration, selection)
        return replace(selection, order=OrderState.ISSUED, issued_uid=changed.uid)

    async def undo(self, migration: Migration, selection: Selection) -> None:
        """Give a certificate its previous names back. Raises AcmeManagerError."""
        changed = migration.get_changed(selection.changed_uid)
        current = self._get_certificate(migration, selection)
        names_to_verify = []
        if self.deps.clock.now() - migration.last_step_at > _UNVERIFIED_UNDO_PERIOD:
            names_to_verify = [name for name in changed.names if name not in selection.names]
        if not _has_names(current, changed.names):
            params = migration.build_undo(selection, current)
            await self._change(migration, current, selection.names, params, names_to_verify)
        await self._rename_after_primary_name(migration, selection)

    def _get_certificate(self, migration: Migration, selection: Selection) -> Certificate:
        return self.rules.get_changeable(self.rights.get_host(migration), selection.changed_uid)

    async def _change(
        self,
        migration: Migration,
        current: Certificate,
        expected_names: Sequence[str],
        params: CertificateParams,
        names_to_verify: Sequence[str],
    ) -> None:
        if not _has_names(current, expected_names):
            raise Conflict(f"{shorten_id(current.key)} has got other names in the meantime: {migration.restart_advice}")
        names = [params.domain, *split_comma_list(params.san)]
        caller = await self._authorize(migration, current, names, names_to_verify)
        with suppress(ApprovalRequired):  # the edit requests the approval
            self.authorization.authorize_certificate(caller, with_further_names(current, names))
            await require_no_dns_fault(self.preflight, caller, attrs.evolve(params, move_to=current.moved_to))
        caller = await self._authorize(migration, current, names, names_to_verify)  # the DNS checks take a while
        await self._update(migration, caller, current, params)

    async def _authorize(
        self, migration: Migration, current: Certificate, names: Sequence[str], names_to_verify: Sequence[str]
    ) -> Token:
        """Return the rights with which the change is made. Raises AccessDenied, Conflict."""
        host = self.rights.get_host(migration)
        await self.rules.require_droppable(host, current, names)
        if migration.uses_permission:
            reason = await self.rules.explain_uncovered_change(host, current, names)
            if reason:
                raise AccessDenied(f"a person has to confirm the change, because {reason}")
            self.rules.require_verified(host, names_to_verify)
        caller = self.rights.get_caller(migration)
        if not Scope.UPDATE.is_granted_by(caller.scope):
            raise MissingScope(Scope.UPDATE)
        return caller

    async def _update(
        self, migration: Migration, caller: Token, current: Certificate, params: CertificateParams
    ) -> None:
        if current.name or params.domain == list_certificate_names(current)[0]:
            await self._order(migration, caller, current, params)
            return
        # Without a name, the primary name is part of the ID, and can't be edited.
        named_id = self.planner.find_unused_name(migration, params.domain)
        named = await self._rename(migration, current, named_id)
        try:
            await self._order(migration, caller, named, attrs.evolve(params, name=named.name))
        except OutcomeUnknown:
            raise
        except AcmeManagerError as error:
            failure = error
        else:
            return
        with suppress(AcmeManagerError):  # the certificate also works under its new name
            await self._rename(migration, self.certificates.get_for_change(named.id, None), current.id)
        raise failure

    async def _order(
        self, migration: Migration, caller: Token, current: Certificate, params: CertificateParams
    ) -> None:
        """Edit a certificate. `require_droppable` has shown that only the requesting host can use a dropped name."""
        summaries: list[str] = []
        certificate_id = await self.certificates.begin_update(
            caller, params, versions={current.version}, on_changes=summaries.append, allow_in_use=True
        )
        await finish_or_dismiss(self.deps.jobs, self.deletion, certificate_id)
        confirmer = require_confirmer(migration)
        self.audit.record_action(
            actor=confirmer.actor,
            purpose=confirmer.actor_purpose,
            action="certificate.update",
            subject=certificate_id,
            status=HTTPStatus.OK.value,
            detail="; ".join([*summaries, f"for the sites of {migration.host}"]),
        )

    async def _rename_after_primary_name(self, migration: Migration, selection: Selection) -> None:
        """Give a certificate the ID of a new certificate for its names, unless a person has chosen its name."""
        changed = migration.get_changed(selection.changed_uid)
        if changed.names[0] == selection.names[0]:
            return
        original_id = CertificateId.from_key(changed.key)
        stem, _, number = original_id.name.rpartition("-")
        if original_id.name and not (number.isdigit() and stem == domain_to_file_name(changed.names[0])):
            return
        current = self._get_certificate(migration, selection)
        new_id = CertificateId(current.owner, current.issuer, current.domain)
        if current.domain == changed.names[0]:  # after an undo
            new_id = original_id
        elif current.name == original_id.name and not self.planner.is_id_unused(migration, new_id):
            new_id = self.planner.find_unused_name(migration, current.domain)
        if self.planner.is_id_unused(migration, new_id, own_uid=changed.uid):
            with suppress(AcmeManagerError):  # the names are changed, and the certificate works under any ID
                await self._rename(migration, current, new_id)

    async def _rename(self, migration: Migration, current: Certificate, new_id: CertificateId) -> Certificate:
        renamed = await self.moves.rename(current.id, new_id, versions={current.version}, preview=False)
        confirmer = require_confirmer(migration)
        self.audit.record_move(
            RENAME_ACTION,
            renamed,
            current.id,
            actor=confirmer.actor,
            purpose=confirmer.actor_purpose,
            status=HTTPStatus.OK.value,
        )
        return renamed


def _has_names(certificate: Certificate, names: Sequence[str]) -> bool:
    return set(list_certificate_names(certificate)) == set(names)
