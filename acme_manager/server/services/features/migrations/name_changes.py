"""Gives a host's certificate other names. The certificate keeps its UID, and therefore its bindings."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from http import HTTPStatus

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import (
    AcmeManagerError,
    ApprovalRequired,
    Conflict,
    MissingScope,
)
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, CertificateParams
from acme_manager.domain.certificates.names import domain_to_file_name
from acme_manager.domain.hosts.migration import OrderState
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.deletion import DeletionService
from acme_manager.server.services.certificates.new_certificates import certificate_id_from_params
from acme_manager.server.services.features.migrations.attempts import (
    finish_or_dismiss,
    require_names_present,
    require_no_dns_fault,
)
from acme_manager.server.services.features.migrations.planner import MigrationPlanner
from acme_manager.server.services.features.migrations.record import (
    Migration,
    Selection,
    list_certificate_names,
    with_further_names,
)
from acme_manager.server.services.features.migrations.rights import MigrationRights, require_confirmer
from acme_manager.server.services.features.migrations.sync_rules import SyncRules
from acme_manager.server.services.orders.omitted_names import OmittedNames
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
    deletion: DeletionService
    preflight: PreflightChecker
    audit: AuditLog
    omitted_names: OmittedNames

    async def apply(self, migration: Migration, selection: Selection, *, probes_names: bool) -> Selection:
        """Give a certificate the selection's names, and return the issued selection. Raises AcmeManagerError."""
        changed = migration.get_changed(selection.changed_uid)
        current = self._get_certificate(migration, selection)
        if not _has_names(current, selection.names):  # or else a former leader or a person has made the change
            params = migration.build_update(selection, current)
            uses_dns = bool(params.dns_challenge)
            await self._change(
                migration, current, changed.names, params, selection.names, uses_dns=uses_dns, probes_names=probes_names
            )
            selection = replace(selection, has_changed_names=True)
        return replace(selection, order=OrderState.ISSUED, issued_uid=changed.uid)

    async def undo(self, migration: Migration, selection: Selection) -> None:
        """Give a certificate its previous names and challenge back. Raises AcmeManagerError.

        The undo of a switch to HTTP-01 needs no grant: the host gets only what it had, and removes its route.
        """
        changed = migration.get_changed(selection.changed_uid)
        current = self._get_certificate(migration, selection)
        names_to_verify = []
        if self.deps.clock.now() - migration.last_step_at > _UNVERIFIED_UNDO_PERIOD:
            names_to_verify = [name for name in changed.names if name not in selection.names]
        if not _has_names(current, changed.names):
            params = migration.build_undo(selection, current)
            await self._change(
                migration,
                current,
                selection.names,
                params,
                names_to_verify,
                uses_dns=bool(params.dns_challenge and selection.dns_challenge),
                original_name=CertificateId.from_key(changed.key).name,
            )

    def _get_certificate(self, migration: Migration, selection: Selection) -> Certificate:
        return self.rules.get_changeable(self.rights.get_host(migration), selection.changed_uid)

    async def _change(
        self,
        migration: Migration,
        current: Certificate,
        expected_names: Sequence[str],
        params: CertificateParams,
        names_to_verify: Sequence[str],
        *,
        uses_dns: bool,
        probes_names: bool = False,
        original_name: str = "",
    ) -> None:
        if not _has_names(current, expected_names):
            raise Conflict(f"{shorten_id(current.key)} has got other names in the meantime: {migration.restart_advice}")
        dispensable_names = self.omitted_names.list_dispensable_names(current, _list_names(params))
        names_to_verify = [name for name in names_to_verify if name not in dispensable_names]
        authorize = partial(self._authorize, migration, current, params, names_to_verify, uses_dns=uses_dns)
        caller = await authorize()
        with suppress(ApprovalRequired):  # the edit requests the approval
            self.authorization.authorize_certificate(caller, with_further_names(current, _list_names(params)))
            ordered = attrs.evolve(params, move_to=current.moved_to)
            await require_no_dns_fault(self.preflight, caller, ordered, dispensable_names)
            if probes_names:
                await require_names_present(self.preflight, caller, ordered, dispensable_names)
        caller = await authorize()  # the DNS checks take a while
        name = self._choose_name(migration, caller, current, params.domain, original_name)
        await self._order(migration, caller, current, attrs.evolve(params, name=name))

    async def _authorize(
        self,
        migration: Migration,
        current: Certificate,
        params: CertificateParams,
        names_to_verify: Sequence[str],
        *,
        uses_dns: bool,
    ) -> Token:
        """Return the rights with which the change is made. Raises AccessDenied, Conflict."""
        host = self.rights.get_host(migration)
        names = _list_names(params)
        await self.rules.require_droppable(host, current, names)
        if migration.uses_permission:
            await self.rules.require_covered_change(host, current, names, names_to_verify, uses_dns=uses_dns)
        caller = self.rights.get_caller(migration)
        if not Scope.UPDATE.is_granted_by(caller.scope):
            raise MissingScope(Scope.UPDATE)
        return caller

    def _choose_name(
        self, migration: Migration, caller: Token, current: Certificate, primary_name: str, original_name: str
    ) -> str:
        """Return the name of a new certificate for a primary name, unless a person has chosen the current name.

        An undo prefers `original_name`. Without a name, the issuer and the primary name are the ID.
        """
        current_primary_name = list_certificate_names(current)[0]
        if primary_name == current_primary_name:
            return current.name
        stem, _, number = current.name.rpartition("-")
        if current.name and not (number.isdigit() and stem == domain_to_file_name(current_primary_name)):
            return current.name
        renamed = replace(current, domain=primary_name, name=original_name)
        if not self.planner.is_id_unused(migration, renamed.id, own_uid=current.ref.uid):
            renamed = replace(renamed, name=self.planner.find_unused_name(migration, primary_name).name)
        if current.name and not self._can_get_id(caller, current, renamed):
            return current.name  # a certificate with a name works with any primary name
        return renamed.name

    def _can_get_id(self, caller: Token, current: Certificate, renamed: Certificate) -> bool:
        try:
            self.certificates.check_new_id(caller, current, renamed)
        except AcmeManagerError:
            return False
        return True

    async def _order(
        self, migration: Migration, caller: Token, current: Certificate, params: CertificateParams
    ) -> None:
        """Edit a certificate. `require_droppable` has shown that only the requesting host can use a dropped name."""
        summaries: list[str] = []
        certificate_id = await self.certificates.begin_update(
            caller,
            params,
            versions={current.version},
            on_changes=summaries.append,
            allow_in_use=True,
            moved_from=current.id,
        )
        await finish_or_dismiss(self.deps.jobs, self.deletion, certificate_id)
        confirmer = require_confirmer(migration)
        self.audit.record_action(
            actor=confirmer.actor,
            purpose=confirmer.actor_purpose,
            action="certificate.update",
            subject=certificate_id_from_params(caller, params),
            status=HTTPStatus.OK.value,
            detail="; ".join([*summaries, f"for the sites of {migration.host}"]),
        )


def _list_names(params: CertificateParams) -> Sequence[str]:
    return [params.domain, *split_comma_list(params.san)]


def _has_names(certificate: Certificate, names: Sequence[str]) -> bool:
    return set(list_certificate_names(certificate)) == set(names)
