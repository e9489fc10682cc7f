"""Gives a certificate another name or owner. Nothing is ordered: the certificate keeps its key and serial number."""

from __future__ import annotations

from collections.abc import Container, Sequence
from contextlib import nullcontext
from functools import partial

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import CertificateNotFound, Conflict, EditConflict, InvalidRequest, OperationInProgress
from acme_manager.domain.access.restrictions import build_administrator_token
from acme_manager.domain.access.token import Scope, Token, has_token_expired
from acme_manager.domain.certificates.certificate import (
    RESERVED_OWNER_MESSAGE,
    SERVER_OWNER,
    Certificate,
    CertificateId,
    is_server_certificate,
)
from acme_manager.domain.certificates.confusables import format_did_you_mean
from acme_manager.domain.certificates.custody import CertificateAction, Renewer
from acme_manager.domain.certificates.disclosure import KeyStatus, derive_key_identifier
from acme_manager.domain.certificates.identity import is_same_certificate
from acme_manager.domain.certificates.issued import detach_from_storage_path
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.access.restore_review import RestoreReviews
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.certificate_store.archive import CertificateArchive
from acme_manager.server.services.certificate_store.pending_csrs import PendingCsrStore
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.certificate_store.versions import LoadedVersion, RevokedSerials
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.former_ids import FormerIds
from acme_manager.server.services.certificates.pending_moves import PendingMove, PendingMoves
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.orders.open_orders import OpenOrders
from acme_manager.server.services.preflight.validation import check_certificate_name, check_new_certificate_id
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CertificateMoves:
    """Moves certificates to another ID. Checks run on any node, and moves on the leader."""

    deps: NodeDeps
    archive: CertificateArchive
    certificates: CertificateService
    owners: OwnerDirectory
    reports: HostReportRegistry
    fetches: CertificateFetchLog
    restore_reviews: RestoreReviews
    pending_moves: PendingMoves
    former_ids: FormerIds
    authorization: CertificateAuthorizer
    store: CertificateStore
    pending_csrs: PendingCsrStore
    open_orders: OpenOrders
    attempts: IssuanceAttemptLog
    revocations: RevocationService
    revoked: RevokedSerials

    async def rename(
        self, old_id: CertificateId, new_id: CertificateId, *, versions: Container[str] | None, preview: bool
    ) -> Certificate:
        """Give a certificate with a server-generated key a new ID, and return the moved certificate.

        `versions` lists the versions that the caller expects; None accepts any. Raises CertificateNotFound,
        EditConflict, and the errors of `check_rename` and `move`.
        """
        await self.certificates.wait_until_current(old_id)
        await self.certificates.wait_until_request_can_be_validated(new_id)
        current = self.certificates.get_for_change(old_id, None)
        if new_id.owner != current.owner:
            self.check_new_owner(new_id.owner, "new_id")
        moved = self.check_rename(current, new_id)
        _check_version(current, versions)
        return await self.move(current, moved, versions=versions, preview=preview)

    def check_new_owner(self, owner: str, field: str) -> None:
        """Raise InvalidRequest unless an owner exists and can receive certificates."""
        if owner == SERVER_OWNER:
            raise InvalidRequest(f"invalid '{field}' parameter: '{SERVER_OWNER}' {RESERVED_OWNER_MESSAGE}", field)
        owners = self.owners.list_owners()
        if owner not in owners:
            raise InvalidRequest(
                f"'{field}' must name an existing owner: no certificate, token, team or SSO group has this "
                f"owner{format_did_you_mean(owner, owners)}",
                field,
            )

    def check_rename(self, current: Certificate, new_id: CertificateId) -> Certificate:
        """Return a certificate with its new ID. Team limits are not checked. Raises InvalidRequest, Conflict."""
        moved = replace(current, owner=new_id.owner, name=new_id.name)
        if moved.key not in {new_id.key, self.certificates.resolve_id(new_id).key}:
            raise InvalidRequest(
                f"the certificate {current.key} can't get the ID {new_id.key}: without a name, the issuer and the "
                "domain identify a certificate, and can't change. Give the certificate a name"
            )
        if moved.key == current.key:
            raise InvalidRequest(f"the certificate already has the ID {moved.key}: choose another name or owner")
        self.check_new_id(build_administrator_token(moved.owner), current, moved)
        self._check_movable(current, moved)
        return moved

    def check_new_id(self, caller: Token, current: Certificate, moved: Certificate) -> None:
        """Raise InvalidRequest or Conflict unless a certificate can have the ID of `moved`."""
        _reject_server_certificate(current, moved)
        if not current.permits(CertificateAction.RENAME):
            raise InvalidRequest(
                f"the certificate {current.key} can't be renamed, because an agent, an ACME client or a script has its "
                "key and would request it again. Change the name in the configuration of that program"
            )
        check_certificate_name(moved.name)
        check_new_certificate_id(moved.id)
        existing = self.deps.state.certificates.get(moved.key)
        if existing is None:
            self.certificates.reject_confusable_name(caller, moved, ignored_key=current.key)
        else:
            _check_is_same_certificate(current, existing)

    async def move(
        self, current: Certificate, moved: Certificate, *, versions: Container[str] | None = None, preview: bool
    ) -> Certificate:
        """Move a certificate to the ID of `moved`, within the limits of a new owner, and return the moved certificate.

        Raises InvalidRequest, NameNotAllowed, NameOnHold, OperationInProgress, and the errors of `_move_record`.
        """
        self._check_movable(current, moved)
        authorization = self.authorization
        changes_owner = moved.owner != current.owner
        if changes_owner:
            authorization.authorize_certificate(build_administrator_token(moved.owner), moved)
        if preview:
            await self._reject_pending_csr(current)
            return moved
        if self.deps.jobs.is_running(moved.key):
            raise OperationInProgress
        work = partial(self._move_record, current.id, moved.id, versions)
        with authorization.reserve_quota(moved) if changes_owner else nullcontext():
            return await self.deps.jobs.run_or_join(current.key, ("move", moved.key), lambda _: work())

    async def finish_interrupted(self, move: PendingMove) -> None:
        """Complete a move that has left the certificate under both IDs."""
        source, _ = await self.store.read_version(CertificateId.from_key(move.source))
        target, _ = await self.store.read_version(CertificateId.from_key(move.target))
        if source and target and is_same_certificate(source.certificate, target.certificate):
            await self._move_record(source.certificate.id, target.certificate.id, None)

    async def finish_move(self, old_id: CertificateId, new_id: CertificateId) -> None:
        """Remove the old ID of a certificate that is stored under its new ID. Call this in the job of the old ID."""
        await self._move_record(old_id, new_id, None)

    def _check_movable(self, current: Certificate, moved: Certificate) -> None:
        _reject_server_certificate(current, moved)
        if moved.owner != current.owner:
            self._check_no_client_blocks_transfer(current, moved.owner)
        self.check_can_leave_id(current, moved)
        self.deps.issuers.solver_for(replace(moved, issuer=moved.next_issuer))
        self._check_stays_renewable(current, moved)

    def check_can_leave_id(self, current: Certificate, moved: Certificate) -> None:
        """Raise InvalidRequest or NameOnHold if a certificate must keep its ID until a person or an operation acts."""
        self.restore_reviews.reject_held_names(None, current, current)
        if self.revoked.get_key_status(derive_key_identifier(current), current) is KeyStatus.COMPROMISED:
            raise InvalidRequest(
                "the certificate's private key was exposed: replace the key first, then transfer or rename the "
                "certificate"
            )
        self._check_stays_selected(current, moved)

    def _check_stays_selected(self, current: Certificate, moved: Certificate) -> None:
        """Raise InvalidRequest if the certificate would escape a pending revocation or key replacement."""
        renewal = self.deps.state.get_renewal_state(current)
        for directive in self.deps.state.directives.open:
            escapes = directive.is_pending_for(current, renewal) and not directive.is_pending_for(moved, renewal)
            if escapes and (directive.revokes or directive.requires_new_keys):
                raise InvalidRequest(
                    f"{directive.title} has yet to replace or revoke {current.key}: wait for the "
                    "operation, then transfer or rename the certificate"
                )

    def _check_stays_renewable(self, current: Certificate, moved: Certificate) -> None:
        """Raise InvalidRequest if the new owner would have no credentials for a TXT record that renewals write."""
        rule = self.deps.renewability.current_rule
        issuer = self.deps.state.get_renewal_issuer(current)
        before = rule.evaluate(current, issuer)
        after = rule.evaluate(moved, issuer)
        lost_records = before.writers.keys() - after.writers.keys()
        if lost_records or (after.blocker and not before.blocker):
            raise InvalidRequest(
                f"'{moved.owner}' may not use the DNS credentials that renew {current.domain}: first add that owner "
                "to the credentials, or choose another challenge for the certificate"
            )

    def _check_no_client_blocks_transfer(self, certificate: Certificate, new_owner: str) -> None:
        """Raise InvalidRequest if an agent or ACME client would order the certificate again for the old owner."""
        if not certificate.permits(CertificateAction.TRANSFER):
            raise InvalidRequest(
                "an ACME client renews this certificate, so it can't be transferred. Register that client again with "
                f"EAB credentials of '{new_owner}' (/ui/manual/deployment/acme-server.html), order a new certificate, "
                "then delete this one"
            )
        host = self._find_online_host(certificate)
        if host:
            raise InvalidRequest(
                f"the host {host} uses this certificate, so it can't be transferred. Move the host to '{new_owner}' "
                "with its certificates: see 'Change the owner of a host' in the manual "
                "(/ui/manual/deployment/agent.html)"
            )

    def is_transfer_blocked(self, certificate: Certificate) -> bool:
        """Return True if an agent or an ACME client prevents a transfer to any other owner."""
        return not certificate.permits(CertificateAction.TRANSFER) or bool(self._find_online_host(certificate))

    def _find_online_host(self, certificate: Certificate) -> str:
        for host, installed in self.reports.list_holdings(certificate):
            if not self.reports.is_offline(host, (installed,)):
                return host.report.host
        return ""

    async def _reject_pending_csr(self, certificate: Certificate) -> None:
        """Raise Conflict if an import under the new ID would not find the key of a pending CSR."""
        if certificate.renewer is not Renewer.PERSON:
            return
        pending = await self.pending_csrs.get(certificate.id)
        if pending is not None:
            raise Conflict(f"{certificate.key} has a pending CSR: first import its certificate, or cancel the CSR")

    async def _move_record(
        self, old_id: CertificateId, new_id: CertificateId, versions: Container[str] | None
    ) -> Certificate:
        """Move a certificate and its private key to another storage path. The copy is written first.

        Nothing stays under the old ID that could restore or revoke the certificate. Repeating the call completes an
        interrupted move, even if either copy was renewed since: the newest copy stays.

        Raises CertificateNotFound, EditConflict, Conflict if a different certificate has the new ID, StaleVersion,
        StorageUnavailable, StorageDenied.
        """
        store = self.store
        now = to_unix_milliseconds(self.deps.clock.now())
        async with self.deps.jobs.record_locks.hold(old_id.key):
            stored, _ = await store.read_version(old_id)
            if stored is None:
                raise CertificateNotFound(old_id.key)
            current = stored.certificate
            _check_version(current, versions)
            existing, version = await store.read_version(new_id)
            await self._reject_pending_csr(current)
            if existing is not None:
                _check_is_same_certificate(current, existing.certificate)
            await self.archive.discard(current)  # from an interrupted deletion
            own_versions = await self.read_own_versions(old_id)
            async with self.pending_moves.record(PendingMove(source=old_id.key, target=new_id.key)):
                if existing is None or existing.certificate.issued_at < current.issued_at:
                    moved = replace(current, owner=new_id.owner, name=new_id.name, updated_at=now)
                    self.attempts.delete_attempts(new_id)  # of a deleted certificate
                    await store.write(
                        detach_from_storage_path(attrs.evolve(stored, certificate=moved)),
                        expected=version,
                        moved_from=current,
                    )
                    if new_id.owner == old_id.owner:
                        self.attempts.copy_attempts(old_id, new_id)
                else:
                    moved = existing.certificate
                    store.publish(existing)
                await self.revocations.move_copies(own_versions, moved, [moved.serial_number])
                if new_id.owner == old_id.owner:
                    await self.revocations.copy_predecessors(old_id, own_versions, moved)
                    await self.fetches.copy_downloads(old_id, moved)
                    await self.former_ids.record(old_id, moved)
                    await self.reports.follow_rename(old_id.key, moved, partial(self._can_host_read, moved))
                self.fetches.places.follow_move(old_id.key, moved)
                await self.open_orders.withdraw(old_id)
                await store.purge(old_id)
                self.attempts.delete_attempts(old_id)
        return moved

    def _can_host_read(self, certificate: Certificate, host: HostReport) -> bool:
        return any(
            Scope.READ.is_granted_by(token.scope)
            and token.read_access.covers(certificate)
            and not has_token_expired(token, self.deps.clock.now())
            for token in filter(None, map(self.deps.state.tokens.get, host.senders))
        )

    async def read_own_versions(self, old_id: CertificateId) -> Sequence[LoadedVersion]:
        """Return the versions that must stay revocable under the new ID.

        Deleted certificates that had the old ID stay there, with their owner.

        Raises InvalidRequest if another program keeps data in the secret, StorageUnavailable, StorageDenied.
        """
        revocations = self.revocations
        versions = await revocations.read_all_versions(old_id)
        if any(version.has_foreign_fields for version in versions):
            raise InvalidRequest(
                f"certificate '{old_id.key}' can't be transferred or renamed: its secret in Vault also contains fields "
                "written by another program. Move those fields to another secret, then retry"
            )
        return [version for version in versions if not version.is_predecessor]


def _check_version(current: Certificate, versions: Container[str] | None) -> None:
    if versions is not None and current.version not in versions:
        raise EditConflict(current.version)


def _reject_server_certificate(current: Certificate, moved: Certificate) -> None:
    if is_server_certificate(current) or is_server_certificate(moved):
        raise InvalidRequest("this is the server's own TLS certificate, which can't be transferred or renamed")


def _check_is_same_certificate(current: Certificate, existing: Certificate) -> None:
    """Raise Conflict unless the certificate with the new ID is the copy from an interrupted move."""
    if current.uid != existing.uid and not is_same_certificate(current, existing):
        raise Conflict(f"a different certificate {existing.key} already exists: choose another name for {current.key}")
