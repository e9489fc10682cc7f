"""Finds stored certificates of private CAs that certify more than their record says.

Earlier releases let a CSR add identities (see SECURITY.md). The leader reads each candidate
once, one after the other, and publishes a short report. A report without findings is final once no node of such a
release is left, so later leaders read nothing.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import asynccontextmanager, suppress
from datetime import datetime

import attrs
import msgspec
import structlog
import trio
from cryptography import x509

from acme_manager.common.errors import AcmeManagerError, InvalidRequest
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    StoredCertificate,
)
from acme_manager.domain.certificates.keys import UNREADABLE_X509, parse_leaf_certificate
from acme_manager.domain.certificates.validation import list_unrequested_identities
from acme_manager.domain.private_ca.crl_bundle import CRL_PEM_BLOCK
from acme_manager.domain.relations import HISTORY
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.certificate_store.versions import CertificateVersionStore
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.collections.registry import CollectionRegistry
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.revocation.unrevoked import UnrevokedCertificates
from acme_manager.server.services.revocation.wiring import RevocationServices
from acme_manager.server.services.runtime.background_tasks import WorkerStats, wrap_loop_in_context
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

MAX_LISTED_FINDINGS = 20  # in the report; the log has all
SCAN_INTERVAL_SECONDS = 60.0
CRL_TIMEOUT_SECONDS = 30.0
_REPORT_KEY = "report"


class IdentityFinding(msgspec.Struct, frozen=True, kw_only=True):
    """A valid certificate with identities beyond its record. `key` is that of the record."""

    key: str
    issuer: str
    serial: str
    identities: str
    expires: datetime


class IdentityReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the scan. `clean_issuers` need no further scan."""

    total: int = 0
    findings: tuple[IdentityFinding, ...] = ()
    clean_issuers: frozenset[str] = frozenset()


IDENTITY_REPORTS = Declaration[IdentityReport](
    kind=keys.IDENTITY_REPORTS,
    title="Results of the identity scan",
    entry_type=IdentityReport,
    layout=GrowingShards(),
    sharing=ShareValues("identity-scan/"),
    retention=Retention("Until the next scan"),
    references=HISTORY,
    allows_batches=True,
)


class IdentityReports:
    """The latest report, which every node can read and only the leader writes."""

    def __init__(self, collections: CollectionRegistry) -> None:
        self._entries = collections.open(IDENTITY_REPORTS)

    def latest(self) -> IdentityReport:
        """Return the latest report; an empty one before the first scan has ended."""
        return self._entries.table.get(_REPORT_KEY) or IdentityReport()

    async def publish(self, report: IdentityReport) -> None:
        """Replace the report if it differs. Raises Unavailable."""
        if report != self.latest():
            async with write_batch() as batch:
                batch.put(self._entries, _REPORT_KEY, report)


@attrs.define(kw_only=True)
class _ScanProgress:
    """The remaining work of one scan, kept so that the scan can continue after a storage outage."""

    issuers: frozenset[str]
    records: list[CertificateId]
    copies: list[str]  # storage paths of valid certificates whose record was deleted
    findings: dict[tuple[str, str], IdentityFinding] = attrs.field(factory=dict)  # by issuer and serial number


@attrs.define(kw_only=True, eq=False, repr=False)
class IdentityScan:
    """Scans the certificates, and drops each finding once its certificate is revoked or expired. Runs on the leader."""

    deps: NodeDeps
    revocations: RevocationService
    unrevoked: UnrevokedCertificates
    versions: CertificateVersionStore
    _progress: _ScanProgress | None = attrs.field(default=None, init=False)

    @asynccontextmanager
    async def leadership_term(self) -> AsyncIterator[None]:
        """Forget the progress when the block ends: the next leader may be of an earlier release."""
        try:
            yield
        finally:
            self._progress = None

    async def run_once(self) -> WorkerStats:
        """Finish the scan and update the report. Raises StorageUnavailable, StorageDenied, NotLeader, NoQuorum."""
        reports = IdentityReports(self.deps.collections)
        issuers = frozenset(filter(self.deps.issuers.is_private_ca, self.deps.issuers.names()))
        clean_issuers = reports.latest().clean_issuers
        if issuers <= clean_issuers:
            await reports.publish(IdentityReport(clean_issuers=clean_issuers))
            return {}
        if self._progress is None or self._progress.issuers != issuers:
            self._progress = await self._plan_scan(issuers)
        progress = self._progress
        await self._scan_remaining(progress)
        await self._drop_resolved_findings(progress)
        if not progress.findings:
            clean_issuers |= issuers
        listed_findings = tuple(progress.findings[key] for key in sorted(progress.findings)[:MAX_LISTED_FINDINGS])
        await reports.publish(
            IdentityReport(total=len(progress.findings), findings=listed_findings, clean_issuers=clean_issuers)
        )
        return {"findings": len(progress.findings)}

    async def _plan_scan(self, issuers: frozenset[str]) -> _ScanProgress:
        """List the records to read. Only storage knows which CA issued the earlier versions (`others`) of a record."""
        self.deps.state.require_loaded()
        certificates = self.deps.state.certificates.iter_records_cooperatively()
        records = [record.id async for record in certificates if record.actual_issuer in issuers or record.others]
        copies = await self.unrevoked.copies.stored.list_names()
        return _ScanProgress(issuers=issuers, records=records, copies=list(copies))

    async def _scan_remaining(self, progress: _ScanProgress) -> None:
        while progress.records:
            self._record_findings(progress, await self._scan_record(progress.records[-1], progress.issuers))
            progress.records.pop()
        while progress.copies:
            copy = await self.unrevoked.copies.stored.read_or_skip(progress.copies[-1])
            if copy is not None:
                self._record_findings(
                    progress, list(_find_unrequested_identities(copy.stored, copy.stored.certificate, progress.issuers))
                )
            progress.copies.pop()

    async def _scan_record(self, id: CertificateId, issuers: frozenset[str]) -> Collection[IdentityFinding]:
        """Inspect the valid certificates of a record. That takes one read, unless a certificate looks suspicious."""
        newest = await self.versions.read_newest(id)
        if not newest or newest[0].stored is None:
            return ()
        current = newest[0].stored.certificate
        valid = [*newest, *self.versions.list_other_valid_certificates(newest[0], id)]
        if not any(
            version.stored and any(_find_unrequested_identities(version.stored, current, issuers)) for version in valid
        ):
            return ()
        # An earlier version may rightly have had other names: compare it with its own record, if that still exists.
        findings = list[IdentityFinding]()
        for version in await self.revocations.read_own_versions(id):
            if version.stored is not None and version.info.valid:
                is_record_destroyed = version.info.destroyed and not version.has_copy
                findings += _find_unrequested_identities(
                    version.stored, current if is_record_destroyed else version.stored.certificate, issuers
                )
        return findings

    def _record_findings(self, progress: _ScanProgress, findings: Collection[IdentityFinding]) -> None:
        for finding in findings:
            if (finding.issuer, finding.serial) not in progress.findings:
                progress.findings[finding.issuer, finding.serial] = finding
                _log.warning(
                    "certificate from a private CA contains unrequested identities (names that were not in the "
                    "request), and could be used to impersonate those identities; revoke the certificate",
                    alerted_as="identities",
                    **msgspec.to_builtins(finding),
                )

    async def _drop_resolved_findings(self, progress: _ScanProgress) -> None:
        """Drop the findings whose certificates have expired or were revoked, here or directly at the CA."""
        in_crl = {name: await self._fetch_crl_serials(name) for name in {issuer for issuer, _ in progress.findings}}
        passed = self.deps.clock.certainly_passed_time()
        serials = self.deps.state.serials
        async for (issuer, serial), finding in CooperativeIterator(list(progress.findings.items())):
            if finding.expires <= passed or serial in in_crl[issuer] or serials.look_up(serial, [issuer]).is_revoked:
                del progress.findings[issuer, serial]

    async def _fetch_crl_serials(self, issuer: str) -> Collection[str]:
        """Return the serial numbers in an issuer's CRLs; none if it does not answer."""
        with trio.move_on_after(CRL_TIMEOUT_SECONDS), suppress(AcmeManagerError, ValueError):
            trust = await self.deps.issuers.get(issuer).fetch_trust_bundle()
            if trust is not None:
                return await trio.to_thread.run_sync(_parse_crl_serials, trust.revoked)
        return ()


def _parse_crl_serials(crls: str) -> set[str]:
    parsed = (x509.load_pem_x509_crl(pem.encode()) for pem in CRL_PEM_BLOCK.findall(crls))
    return {f"{entry.serial_number:x}" for crl in parsed for entry in crl}


def _find_unrequested_identities(
    stored: StoredCertificate, record: Certificate, issuers: frozenset[str]
) -> Iterator[IdentityFinding]:
    """Yield a finding if one of these issuers has certified more than the names of `record`."""
    issuer = stored.certificate.actual_issuer
    if issuer not in issuers:
        return
    try:
        identities = list_unrequested_identities(stored.cert, record.identifiers)
        if identities:
            cert_info = parse_leaf_certificate(stored.cert)
            yield IdentityFinding(
                key=record.key,
                issuer=issuer,
                serial=cert_info.serial,
                identities=format_truncated_name_list(identities),
                expires=cert_info.not_after,
            )
    except (*UNREADABLE_X509, InvalidRequest) as error:  # edited manually
        _log.info(
            "certificate skipped in the scan for unrequested identities because it can't be parsed. Check manually "
            "that the certificate contains only the names that were requested",
            key=record.key,
            error=str(error),
        )


def schedule_identity_scan(deps: NodeDeps, revocation: RevocationServices) -> None:
    """Schedule the scan on the leader."""
    scan = IdentityScan(
        deps=deps, revocations=revocation.actions, unrevoked=revocation.unrevoked, versions=revocation.versions
    )
    leader_tasks = deps.tasks.on_leader
    leader_tasks.add_loops(
        wrap_loop_in_context(
            scan.leadership_term, leader_tasks.make_periodic_loop(SCAN_INTERVAL_SECONDS, "identity scan", scan.run_once)
        )
    )
