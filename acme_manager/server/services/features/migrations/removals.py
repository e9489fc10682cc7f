"""Ends a host's access to the certificates that the host has stopped installing, and deletes unused certificates."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from http import HTTPStatus

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError, Conflict, OutcomeUnknown
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.audit.actions import DELETE_ACTION, RESTORE_ACTION
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.hosts.sync import ExaminedRemoval
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificate_store.archive import compute_deletion_id
from acme_manager.server.services.certificates.deletion import DeletionService
from acme_manager.server.services.certificates.restoration import RestorationService
from acme_manager.server.services.features.migrations.record import Migration
from acme_manager.server.services.features.migrations.rights import MigrationRights, require_confirmer
from acme_manager.server.services.features.migrations.sync_record import Removal
from acme_manager.server.services.features.migrations.sync_rules import SyncingHost, SyncRules
from acme_manager.server.services.hosts.access.enrollment import EnrollingHost, HostEnrollment
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SyncRemovals:
    """Carries out and undoes the removals of a sync, on the leader. The caller locks and stores the migration."""

    deps: NodeDeps
    rights: MigrationRights
    rules: SyncRules
    enrollment: HostEnrollment
    tokens: Tokens
    deletion: DeletionService
    restoration: RestorationService
    audit: AuditLog

    async def examine(self, host: SyncingHost, uid: str) -> ExaminedRemoval:
        """Return what a removal would do. Reveals nothing about a certificate that the host isn't bound to."""
        binding = host.find_binding(uid)
        if binding is None:
            return ExaminedRemoval(certificate_key="", keep_reason="no install command has given it to this host")
        certificate = self.rules.find_installed(host, uid)
        if certificate is None:
            return ExaminedRemoval(certificate_key=binding.key)
        keep_reason = await self.rules.explain_uncovered_change(host, certificate, ())
        is_abandoned = bool(keep_reason) and not await self.rules.list_other_holders(host, certificate, ())
        revokes = not keep_reason and await self.deletion.revokes_by_default(certificate)
        return ExaminedRemoval(
            certificate_key=certificate.key, keep_reason=keep_reason, is_abandoned=is_abandoned, revokes=revokes
        )

    def plan(self, host: SyncingHost, uid: str) -> Removal:
        """Return a removal with what its undo needs. Store the removal before `carry_out`."""
        binding = host.find_binding(uid)
        certificate = self.rules.find_installed(host, uid)
        if binding is None or certificate is None:
            return Removal(uid=uid)
        return Removal(
            uid=uid,
            binding=replace(binding, key=certificate.key),
            fingerprint=certificate.fingerprint,
            deletion_id=compute_deletion_id(certificate),
        )

    async def carry_out(self, migration: Migration, enrolled: EnrollingHost) -> Migration:
        """Delete the unused certificates, and end the host's access. Raises storage errors, and can be repeated."""
        pending = [removal for removal in migration.removals if not removal.is_done]
        for removal in pending:
            try:
                is_deleted = await self._delete_if_unused(migration, removal)
            except OutcomeUnknown:
                raise
            except AcmeManagerError as error:
                is_deleted = False
                migration = migration.with_warning(f"{_get_title(removal)} was not deleted: {error}")
            deletion_id = removal.deletion_id if is_deleted else ""
            migration = migration.with_removal(replace(removal, deletion_id=deletion_id, is_done=True))
        try:
            await self.enrollment.release_certificates(enrolled, {removal.uid for removal in pending})
        except Conflict as error:
            migration = migration.with_warning(f"the host keeps its access to the removed certificates: {error}")
        return migration

    async def _delete_if_unused(self, migration: Migration, removal: Removal) -> bool:
        """Return True if the certificate is gone."""
        if removal.binding is None:
            return False
        host = self.rights.get_host(migration)
        certificate = self.rules.find_installed(host, removal.uid)
        if certificate is None:  # an interrupted request has got further
            return not self.deps.state.uid_index.find_prepared(removal.uid)
        if await self.rules.explain_uncovered_change(host, certificate, ()):
            return False
        if certificate.fingerprint != removal.fingerprint:
            raise Conflict("it has just been renewed. Delete the certificate on the server")
        actor = require_confirmer(migration)
        await self.deletion.delete(
            certificate.id,
            revoke=await self.deletion.revokes_by_default(certificate),
            versions={certificate.version},
            actor=actor.actor,
            purpose=actor.actor_purpose,
        )
        self._audit(migration, DELETE_ACTION, certificate, f"no longer used by {migration.host}")
        return True

    async def undo(self, migration: Migration, keys: Collection[str]) -> Migration:
        """Restore the certificates, and the host's access to them. A failure becomes a warning."""
        for removal in migration.removals:
            if removal.key not in keys or removal.is_undone:
                continue
            try:
                await self._undo_removal(migration, removal)
            except OutcomeUnknown:
                raise
            except AcmeManagerError as error:
                self._audit_failed_undo(migration, removal, error)
                migration = migration.with_warning(
                    f"the host doesn't get {_get_title(removal)} back: {error}. For a new certificate, run "
                    f"'{SYNC_COMMAND}'"
                )
            else:
                migration = migration.with_removal(replace(removal, is_undone=True))
        return migration

    async def _undo_removal(self, migration: Migration, removal: Removal) -> None:
        binding = removal.binding
        if binding is None:
            raise Conflict("the host had no access to that certificate")
        require_confirmer(migration)
        certificate = _find_of_owner(self.deps.state.uid_index.find_prepared(removal.uid), migration.owner)
        if certificate is None and not removal.deletion_id:
            raise Conflict("that certificate was deleted or transferred")
        if certificate is None:
            certificate = await self._restore(migration, CertificateId.from_key(binding.key), removal.deletion_id)
        if certificate.fingerprint != removal.fingerprint:  # the host gets no key that it has never had
            raise Conflict("that certificate has got a new version since the removal")
        if certificate.key != binding.key:
            binding = replace(binding, key=certificate.key, former_key=binding.key, granted_as=binding.granted_id)
        restored_binding = replace(binding, uid=certificate.ref.uid)
        await self.tokens.change_keeping_secret(
            migration.token_id, lambda token: token.with_bindings((*token.bindings, restored_binding))
        )

    async def _restore(self, migration: Migration, certificate_id: CertificateId, deletion_id: str) -> Certificate:
        caller = self.rights.get_caller(migration)
        deleted = await self.restoration.find_selected(certificate_id, caller, deletion_id=deletion_id, new_name="")
        if self.deps.state.serials.look_up(deleted).is_revoked:  # a restore would order a version that no host gets
            raise Conflict("that certificate was revoked")
        restored = await self.restoration.restore(certificate_id, caller, deletion_id=deletion_id)
        self._audit(migration, RESTORE_ACTION, restored.certificate, f"used again by {migration.host}")
        return restored.certificate

    def _audit_failed_undo(self, migration: Migration, removal: Removal, error: AcmeManagerError) -> None:
        self.audit.record_action(
            actor=migration.creator.actor,
            purpose=migration.creator.actor_purpose,
            action=RESTORE_ACTION,
            owner=migration.owner,
            subject=CertificateId.from_key(removal.binding.key) if removal.binding else migration.audit_subject,
            status=HTTPStatus.CONFLICT.value,
            error=str(error),
            detail=f"for the sites of {migration.host}",
        )

    def _audit(self, migration: Migration, action: str, certificate: Certificate, detail: str) -> None:
        actor = require_confirmer(migration)
        self.audit.record_action(
            actor=actor.actor,
            purpose=actor.actor_purpose,
            action=action,
            subject=certificate,
            status=HTTPStatus.OK.value,
            detail=detail,
        )


def _find_of_owner(certificates: Sequence[Certificate], owner: str) -> Certificate | None:
    return next((certificate for certificate in certificates if certificate.owner == owner), None)


def _get_title(removal: Removal) -> str:
    return shorten_id(removal.binding.key) if removal.binding else f"the certificate with the UID {removal.uid}"
