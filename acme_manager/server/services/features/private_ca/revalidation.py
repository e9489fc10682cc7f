"""Validates the current and the deployed certificates of private CAs again whenever their CA changes.

The state is read from the PKI engine, so this also notices what an operator has changed directly in Vault.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial

import attrs
import trio
from cryptography import x509
from msgspec.structs import replace

from acme_manager.common.errors import IssuanceFailed, StorageDenied, Unavailable
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent, map_concurrently
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.client_validation import DefectKind, validate_as_client
from acme_manager.domain.certificates.issued import get_metadata_for_serial, list_current_and_previous_serials
from acme_manager.domain.certificates.keys import UNREADABLE_X509
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.certificate_store.versions import CertificateVersionStore, RevokedSerials
from acme_manager.server.services.collections.batch import WriteBatch, write_batch
from acme_manager.server.services.features.private_ca.engine_ca import EnginePrivateCa
from acme_manager.server.services.features.private_ca.publication import PublishedCaState
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.renewal.crls import CrlRevocationChecker
from acme_manager.server.services.runtime.background_tasks import WorkerStats
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_READS_PER_RUN = 2000  # for each CA; the next run starts at once
_MAX_CONCURRENT_READS = 2  # leaves connections to storage for requests
# Between a revocation by this server and the deletion or replacement of the record, the CRL already lists the record.
_OWN_REVOCATION_SECONDS = 10.0
# A certificate's own expiry and revocation have their own conditions, and its names don't change.
_CHAIN_DEFECTS = frozenset({DefectKind.UNTRUSTED, DefectKind.CA_EXPIRED, DefectKind.CA_REVOKED, DefectKind.INVALID_CA})

# The fingerprint of the current version, and the identifiers of the earlier versions that hosts have.
_VersionsInUse = tuple[str, tuple[str, ...]]


@attrs.define(kw_only=True, eq=False, repr=False)
class CertificateRevalidator:
    """Marks the certificates that clients reject, and has revoked certificates replaced. Runs on the leader.

    A certificate is read from storage once for each state of its CA's hierarchy, and when the earlier versions on
    its hosts change. A new CRL costs no such reads.
    """

    _deps: NodeDeps
    _store: CertificateStore
    _versions: CertificateVersionStore
    _reports: HostReportRegistry
    _revoked: RevokedSerials
    _crls: CrlRevocationChecker
    check_now: WakeupEvent = attrs.field(factory=WakeupEvent, init=False)
    _results: dict[str, tuple[Hashable, dict[_VersionsInUse, str]]] = attrs.field(factory=dict, init=False)
    """By engine: the state of the hierarchy, and the defects (or an empty text) of the current versions."""
    _import_results: dict[Hashable, str] = attrs.field(factory=dict, init=False)
    """The defects (or an empty text) of imported certificates, by their version and the state of all CAs."""
    _is_revocation_expected: bool = attrs.field(default=False, init=False)

    def replace_revoked_now(self) -> None:
        """Start a run that replaces revoked certificates without delay."""
        self._is_revocation_expected = True
        self.check_now.notify()

    async def run_once(self, cas_by_issuer: Mapping[str, EnginePrivateCa]) -> WorkerStats:
        """Compare the certificates of each CA with the CA's state. Raises StorageUnavailable, OutcomeUnknown."""
        delay_seconds = 0.0 if self._is_revocation_expected else _OWN_REVOCATION_SECONDS
        self._is_revocation_expected = False
        validated_count = 0
        cas = dict.fromkeys(cas_by_issuer.values())
        ca_states: list[PublishedCaState] = []
        for ca in cas:
            certificates = [
                certificate
                async for certificate in self._deps.state.certificates.iter_records_cooperatively()
                if cas_by_issuer.get(certificate.actual_issuer) is ca
            ]
            try:  # after listing the certificates, so that the state has the CA of each
                published = await ca.read_published()
            except (IssuanceFailed, Unavailable):  # the CA's health checks report that; earlier results stay
                continue
            validated_count += await self._validate_chains(ca, published, certificates)
            await self._apply_revocations(published, certificates, delay_seconds)
            ca_states.append(published)
        if cas and len(ca_states) == len(cas):
            validated_count += await self._validate_imports(ca_states)
        return {"certificates checked": validated_count}

    async def _validate_imports(self, ca_states: Sequence[PublishedCaState]) -> int:
        """Publish the defects of imported certificates below a private CA's root, and return the number of reads."""
        now = self._deps.clock.now()
        hierarchies = tuple(published.summarize_hierarchy(now) for published in ca_states)
        records = self._deps.state.certificates.iter_records_cooperatively()
        imports = [certificate async for certificate in records if certificate.imported]
        results: dict[Hashable, str] = {}
        read_count = 0
        async for certificate in CooperativeIterator(imports):
            is_listed = any(_is_listed(published, certificate.serial) for published in ca_states)
            inputs = (certificate.fingerprint, certificate.updated_at, is_listed, hierarchies)
            if inputs in self._import_results:
                results[inputs] = self._import_results[inputs]
            elif read_count < _MAX_READS_PER_RUN:
                read_count += 1
                stored, _ = await self._store.read_version(certificate.id)
                results[inputs] = _describe_import_defects(ca_states, stored, now) if stored else ""
            else:
                self.check_now.notify()
                continue
            self._publish_defect(certificate, results[inputs])
        self._import_results = results
        return read_count

    async def _validate_chains(
        self, ca: EnginePrivateCa, published: PublishedCaState, certificates: Sequence[Certificate]
    ) -> int:
        """Publish the defects of the certificates, and return how many certificates had to be read."""
        hierarchy = published.summarize_hierarchy(self._deps.clock.now())
        earlier_hierarchy, earlier_defects = self._results.get(ca.path, (None, {}))
        if hierarchy != earlier_hierarchy:
            earlier_defects = {}
        defects: dict[_VersionsInUse, str] = {}
        unread: list[Certificate] = []
        async for certificate in CooperativeIterator(certificates):
            in_use = (certificate.fingerprint, self._list_earlier_versions_on_hosts(certificate))
            if in_use in earlier_defects:
                defects[in_use] = earlier_defects[in_use]
                self._publish_defect(certificate, defects[in_use])
            else:
                unread.append(certificate)
        self._results[ca.path] = hierarchy, defects
        batch = unread[:_MAX_READS_PER_RUN]
        validate = partial(self._read_and_validate, ca, published, defects)
        await map_concurrently(validate, batch, max_concurrency=_MAX_CONCURRENT_READS)
        if len(unread) > len(batch):
            self.check_now.notify()
        return len(batch)

    async def _read_and_validate(
        self,
        ca: EnginePrivateCa,
        published: PublishedCaState,
        defects: dict[_VersionsInUse, str],
        certificate: Certificate,
    ) -> None:
        stored, _ = await self._store.read_version(certificate.id)
        defect = self._describe_chain_defects(ca, published, stored) if stored else ""
        self._publish_defect(certificate, defect)
        earlier_versions = self._list_earlier_versions_on_hosts(certificate)
        if earlier_versions:
            with suppress(StorageDenied):  # without the history, each version keeps its last result
                await self._validate_history(ca, published, certificate)
        defects[certificate.fingerprint, earlier_versions] = defect

    def _list_earlier_versions_on_hosts(self, certificate: Certificate) -> tuple[str, ...]:
        current = {certificate.serial_number, certificate.fingerprint}
        return tuple(sorted(self._reports.identifiers_in_use(certificate.id) - current))

    async def _validate_history(
        self, ca: EnginePrivateCa, published: PublishedCaState, certificate: Certificate
    ) -> None:
        for version in await self._versions.read_all_versions(certificate.id):
            stored = version.stored
            if stored is None or not version.info.valid or stored.certificate.issued_at > certificate.issued_at:
                continue  # a newer version may be from a CA that `published` lacks
            if version.info.issuer == certificate.actual_issuer:
                defect = self._describe_chain_defects(ca, published, stored)
                self._revoked.record_chain_result(stored.certificate, is_untrusted=bool(defect))

    def _describe_chain_defects(
        self, ca: EnginePrivateCa, published: PublishedCaState, stored: StoredCertificate
    ) -> str:
        try:
            chain = x509.load_pem_x509_certificates(f"{stored.cert}\n{stored.ca_issuer}".encode())
            if not stored.url.startswith(f"vault:{ca.path}/") and published.issuer_of(chain[0]) is None:
                return ""  # from the CA that the issuer was configured with before
            verdict = validate_as_client(chain, self._deps.clock.now(), trust=published.trust_store)
        except UNREADABLE_X509:
            return "the stored certificate can't be read"
        return verdict.describe_defects(_CHAIN_DEFECTS)

    def _publish_defect(self, certificate: Certificate, defect: str) -> None:
        self._revoked.record_chain_result(certificate, is_untrusted=bool(defect))
        state = self._deps.state
        renewal = state.get_renewal_state(certificate)
        if renewal.defect != defect and self._is_current(certificate):
            state.publish_renewal_state(certificate.key, replace(renewal, defect=defect))

    async def _apply_revocations(
        self, published: PublishedCaState, certificates: Sequence[Certificate], delay_seconds: float
    ) -> None:
        if not any(ca.crl and ca.crl.serials for ca in published.authorities):
            return
        listed: list[Certificate] = []
        async with write_batch(is_best_effort=True) as batch:  # a later run finds a lost revocation again
            async for certificate in CooperativeIterator(certificates):
                self._record_revoked_earlier_versions(batch, published, certificate)
                if _is_listed(published, certificate.serial) and self._crls.may_be_revoked(certificate):
                    listed.append(certificate)
        if listed:
            await trio.sleep(delay_seconds)
            records = (self._deps.state.certificates.get(certificate.key) for certificate in listed)
            await self._crls.check_certificates([record for record in records if record])

    def _record_revoked_earlier_versions(
        self, batch: WriteBatch, published: PublishedCaState, certificate: Certificate
    ) -> None:
        """Publish the revocation of the earlier versions that the record lists or that hosts still have.

        If only hosts know a version, its revocation is kept until the current version expires.
        """
        revoked = self._revoked
        issuer = certificate.actual_issuer
        serials = {*list_current_and_previous_serials(certificate), *self._reports.identifiers_in_use(certificate.id)}
        for serial in serials - {certificate.serial_number}:
            if _is_listed(published, serial) and not self._deps.state.serials.look_up(serial, [issuer]).is_revoked:
                validity = get_validity_period(get_metadata_for_serial(certificate, serial))
                if validity is not None and validity.end > self._deps.clock.now():
                    revoked.record_serial(batch, serial, issuer, validity.end)

    def _is_current(self, certificate: Certificate) -> bool:
        current = self._deps.state.certificates.get(certificate.key)
        return current is not None and current.fingerprint == certificate.fingerprint


def _describe_import_defects(ca_states: Sequence[PublishedCaState], stored: StoredCertificate, now: datetime) -> str:
    """Return why clients reject an imported certificate; empty if its chain leads to no private CA's root."""
    with suppress(*UNREADABLE_X509):
        chain = x509.load_pem_x509_certificates(f"{stored.cert}\n{stored.ca_issuer}".encode())
        for published in ca_states:
            trust = published.trust_store
            verdict = validate_as_client(chain, now, trust=trust)
            if verdict.path[-1] in trust.roots | trust.retired_roots:
                return verdict.describe_defects(_CHAIN_DEFECTS | {DefectKind.REVOKED})
    return ""


def _is_listed(published: PublishedCaState, serial: str) -> bool:
    try:
        return published.lists_serial(int(serial, 16))
    except ValueError:  # a record or a host's report without a serial number
        return False
