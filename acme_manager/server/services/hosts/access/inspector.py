"""Finds a host's tokens and certificates, and the other hosts that depend on them, from the hosts' reports."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import attrs

from acme_manager.common.errors import InvalidRequest, NotFound
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.relations import Relation
from acme_manager.server.services.access.offboarding.access_history import read_access_history
from acme_manager.server.services.access.offboarding.downloaded_keys import DownloadedKeys
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificate_store.archive import CertificateArchive
from acme_manager.server.services.certificate_store.pending_csrs import PendingCsrStore
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.revocation.shared_keys import SharedKeyFinder
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_CONCURRENT_READS = 4


@attrs.frozen(kw_only=True)
class HostToken:
    """A valid token that a host has reported with, and the other hosts that have reported with the same token."""

    token: Token
    shared_with: Sequence[str]


@attrs.frozen(kw_only=True)
class HostCertificate:
    """A certificate that a host has, and the other hosts and clients that use the same certificate.

    `is_deleted` is True if the certificate was deleted on the server without a revocation, and is still valid.
    """

    certificate: Certificate
    shared_with: Sequence[str]
    is_deleted: bool
    deletion_id: str = ""  # set if another certificate has taken the ID

    @property
    def needs_key_replacement(self) -> bool:
        """Whether a lock-out replaces its key instead of deleting it: other hosts can't request it again."""
        return bool(self.shared_with) and self.certificate.is_key_on_server and not self.is_deleted


@attrs.frozen(kw_only=True)
class LockOutPlan:
    """What locking a host out revokes."""

    report: HostReport
    tokens: Sequence[HostToken]
    certificates: Sequence[HostCertificate]
    pending_csrs: Sequence[CertificateId]

    @property
    def hosts_sharing_tokens(self) -> list[str]:
        """The other hosts that lose their token too."""
        return sorted({host for token in self.tokens for host in token.shared_with})


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostAccessInspector:
    """Looks up the tokens and certificates that a host can access. Read-only, and works on every node."""

    deps: NodeDeps
    reports: HostReportRegistry
    token_users: TokenUsers
    revocations: RevocationService
    audit: AuditLog
    csrs: PendingCsrStore
    list_other_users: Callable[[Certificate, HostReport], Awaitable[Sequence[str]]]
    archive: CertificateArchive
    shared_keys: SharedKeyFinder

    def list_revocable_tokens(self, report: HostReport) -> list[HostToken]:
        """Return a host's tokens with their other hosts. Expired tokens count, because they could be extended."""
        return [
            HostToken(
                token=token,
                shared_with=[host for host in self.token_users.list_hosts(token) if host != report.report.host],
            )
            for token in self.token_users.list_tokens(report)
        ]

    async def plan_lock_out(self, owner: str, host: str) -> LockOutPlan:
        """Return what locking a host out would revoke. Raises NotFound without a report, and storage errors."""
        self.deps.state.require_loaded()
        host_reports = self.reports.reports_of_host(owner, host)
        if not host_reports:
            raise NotFound(
                f"'{owner}' has no host '{host}' that has sent a report: check the name on the Hosts page "
                "(`acme-manager host list`). For a host "
                "that has never reported, revoke its token, and replace the keys of its certificates"
            )
        report = host_reports[0]
        tokens = self.list_revocable_tokens(report)
        keys = {installed.build_certificate_key(owner) for installed in report.report.certificates}
        keys.update(certificate.key for certificate in await self.reports.find_renamed_certificates(report))
        # The bindings include certificates that a compromised host omits from its report.
        bindings = [
            used.token.granted_access for used in tokens if used.token.rules.is_enrolled and used.token.certificates
        ]
        predecessors = await self._list_held_predecessors(report, keys, bindings)
        for access in bindings:
            for key in access.lookup_keys:
                current = self.deps.state.certificates.get(key)
                if current is None or access.covers(current):
                    keys.add(key)
        keys |= await self._find_certificates_with_host_key(report, tokens)
        keys |= await self._find_released_certificates(owner, tokens, keys)
        found = await map_concurrently(
            self._find_valid_certificate, sorted(keys), max_concurrency=_MAX_CONCURRENT_READS
        )
        certificates = [
            HostCertificate(
                certificate=certificate,
                shared_with=await self.list_other_users(certificate, report),
                is_deleted=self.deps.state.certificates.get(certificate.key) is None,
            )
            for certificate in found
            if certificate is not None
        ]
        certificates += predecessors
        pending_csrs = await self._list_pending_csrs(report, keys)
        return LockOutPlan(report=report, tokens=tokens, certificates=certificates, pending_csrs=pending_csrs)

    async def _find_certificates_with_host_key(self, report: HostReport, tokens: Sequence[HostToken]) -> set[str]:
        """Return the keys of the certificates whose private keys a host holds, which needs no report or binding."""
        token_ids = {used.token.id for used in tokens}
        token_ids.update(self.token_users.list_token_ids(report.owner, report.report.host))  # also the revoked tokens
        certificates = CooperativeIterator(self.deps.state.certificates.records_of_owner(report.owner))
        return {certificate.key async for certificate in certificates if certificate.key_token in token_ids}

    async def _find_released_certificates(self, owner: str, tokens: Sequence[HostToken], listed: set[str]) -> set[str]:
        """Return the keys of the further certificates whose private keys an enrolled host has downloaded.

        A host can give up a binding and keep the private key. Only the audit log then links the host to the key.
        """
        token_ids = [used.token.id for used in tokens if used.token.rules.is_enrolled]
        if not token_ids:
            return set()
        history = await read_access_history(self.audit)
        downloads = [item for item in history.iter_downloads(token_ids) if item.certificate_key not in listed]
        if not downloads:
            return set()
        downloaded = DownloadedKeys()
        await downloaded.search(self.deps.state, self.shared_keys, downloads, lambda other: other.owner != owner)
        uids = {download.uid for download in downloads}
        return {
            certificate.key
            async for certificate in CooperativeIterator(self.deps.state.certificates.records_of_owner(owner))
            if certificate.ref.uid in uids and downloaded.includes(certificate)
        }

    async def _list_held_predecessors(
        self, report: HostReport, reported_keys: set[str], bindings: Sequence[CertificateAccessFilter]
    ) -> list[HostCertificate]:
        """Return the valid deleted certificates that a host may have, and whose IDs other certificates have taken."""
        keys = reported_keys.union(*(access.lookup_keys for access in bindings))
        serials = {installed.serial_number for installed in report.report.certificates}
        held = []
        for current in filter(None, map(self.deps.state.certificates.get, sorted(keys))):
            for archived in await self.archive.find(current.id):
                deleted = archived.stored.certificate
                is_valid = archived.is_valid(self.deps.clock.now())
                is_held = serials & archived.serials or any(access.covers(deleted) for access in bindings)
                if is_valid and is_held and not (deleted.imported or archived.is_version_of(current)):
                    held.append(
                        HostCertificate(
                            certificate=deleted, shared_with=[], is_deleted=True, deletion_id=archived.deletion_id
                        )
                    )
        return held

    async def _list_pending_csrs(self, report: HostReport, certificate_keys: set[str]) -> list[CertificateId]:
        """Return the IDs of the pending CSRs whose keys the host may have.

        A host doesn't report a certificate before its first import, so only the audit log links such a CSR to the host.
        """
        all_pending = await self.csrs.list_of_owner(report.owner)
        ids = [pending.certificate.id for pending in all_pending if not pending.private_key]
        if all(id.key in certificate_keys for id in ids):
            return ids
        history = await read_access_history(self.audit)
        host_keys = certificate_keys | history.list_requested_by_tokens(report.senders)
        return [id for id in ids if id.key in host_keys]

    async def _find_valid_certificate(self, key: str) -> Certificate | None:
        """Return the certificate with a key, or else its newest deleted version that is still valid."""
        current = self.deps.state.certificates.get(key)
        if current is not None:
            return current
        try:
            versions = await self.revocations.read_all_versions(CertificateId.from_key(key))
        except InvalidRequest:  # a host can report any name
            return None
        return next((version.stored.certificate for version in versions if version.stored and version.info.valid), None)

    async def list_other_requested_certificates(self, plan: LockOutPlan) -> list[Certificate]:
        """Return the certificates that the host's tokens have requested, also through ACME, but that no host reports.

        A lock-out leaves these certificates valid, because other programs may use the same token.
        """
        history = await read_access_history(self.audit)
        token_ids = {used.token.id for used in plan.tokens}
        keys = history.list_requested_by_tokens(token_ids)
        for used in plan.tokens:
            for account_id in await self.token_users.list_account_ids(used.token):
                keys.update(await self.deps.references.find_keys(Relation.CERTIFICATE_ORDERED_BY_ACCOUNT, account_id))
        keys -= {used.certificate.key for used in plan.certificates}
        found = await map_concurrently(
            self._find_valid_certificate, sorted(keys), max_concurrency=_MAX_CONCURRENT_READS
        )
        return [
            certificate
            for certificate in found
            if certificate is not None and not self.reports.list_holdings(certificate)
        ]
