"""Gives a `sync` the certificate of an attempt that the host has rolled back, so that a retry costs no order."""

from __future__ import annotations

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError, OutcomeUnknown
from acme_manager.domain.access.token import Token
from acme_manager.domain.audit.actions import RESTORE_ACTION
from acme_manager.domain.certificates.certificate import Certificate, CertificateParams
from acme_manager.domain.hosts.migration import SwitchOutcome
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.server.services.audit.change import record_system_change
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificate_store.archive import ArchivedCertificate, CertificateArchive
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.restoration import RestorationService
from acme_manager.server.services.features.migrations.record import Migration, Selection, is_ordered_by
from acme_manager.server.services.features.migrations.store import MigrationStore
from acme_manager.server.services.orders.changes import fields_requiring_reissue
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RolledBackCertificates:
    """Runs on the leader. Between the attempts, such a certificate is deleted, so that nothing renews or monitors it.

    The host keeps the files of a rolled-back certificate. If its key is gone anyway, the agent gets a successor.
    A private CA's certificate that can log in as a client was revoked with its deletion, so the retry orders another.
    """

    deps: NodeDeps
    store: MigrationStore
    certificates: CertificateService
    archive: CertificateArchive
    restoration: RestorationService
    audit: AuditLog

    async def restore(
        self, migration: Migration, selection: Selection, caller: Token, params: CertificateParams
    ) -> None:
        """Restore the certificate that an earlier attempt has got for an authorized request, if there is one.

        The certificate gets the request's labels, and so counts as ordered by this sync. Raises OutcomeUnknown. Any
        other error leaves the request to an order, which reports the error if it concerns the order too.
        """
        if migration.sync is None or params.reuse_key:  # a person may have published the hash of the new key
            return
        try:
            archived = await self._find(migration, selection, caller, params)
            if archived is None:
                return
            certificate = archived.stored.certificate
            with record_system_change(self.audit, RESTORE_ACTION, certificate, f"for a retry on {migration.host}"):
                await self.restoration.restore(
                    certificate.id, caller, deletion_id=archived.deletion_id, labels=params.labels
                )
        except OutcomeUnknown:
            raise
        except AcmeManagerError:
            return

    async def _find(
        self, migration: Migration, selection: Selection, caller: Token, params: CertificateParams
    ) -> ArchivedCertificate | None:
        deleted = await self.archive.find(selection.certificate_id)
        if not deleted:
            return None
        certificate = deleted[0].stored.certificate
        requested = self.certificates.validate_request_params(caller, params)
        requested = replace(requested, key_token=migration.key_token if selection.has_host_key else "")
        if fields_requiring_reissue(certificate, requested) or not self._is_as_good_as_new(certificate):
            return None
        return deleted[0] if await self._was_rolled_back(migration, certificate) else None

    def _is_as_good_as_new(self, certificate: Certificate) -> bool:
        """Return True for an unrevoked certificate with all names, a safe key, and most of its lifetime ahead."""
        state = self.deps.state
        validity = get_validity_period(certificate)
        return (
            validity is not None
            and validity.end - self.deps.clock.now() > validity.length / 2
            and not certificate.missing_names
            and not state.serials.look_up(certificate).is_revoked
            and not state.is_key_disclosed(certificate)
        )

    async def _was_rolled_back(self, migration: Migration, certificate: Certificate) -> bool:
        """Return True if the same host has got a certificate, and has reported that its sites don't use it."""
        if migration.has_ordered(certificate):  # a confirmed selection is ordered again only after a failure
            return True
        summaries = await self.store.list_syncs(migration.token_id)
        ordering = [summary for summary in summaries if is_ordered_by(certificate, summary.grant_id)]
        return any(
            selection.issued_uid == certificate.ref.uid and selection.outcome is SwitchOutcome.NOT_MIGRATED
            for earlier in await self.store.read_listed(ordering)
            for selection in earlier.selections
        )
