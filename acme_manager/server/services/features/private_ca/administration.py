"""The use cases of private CAs: the trust bundle, revocation by serial number or PEM, and the rotation of roots."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Sequence
from functools import partial

import attrs
import msgspec
from cryptography import x509

from acme_manager.common.errors import Conflict, InvalidRequest, NotFound, Unavailable
from acme_manager.common.portable.existing_root import OFFLINE_REVOCATION_ADVICE
from acme_manager.common.ports.issuance import TrustBundle
from acme_manager.common.storage.pki import PkiEngine
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import KeyHolder
from acme_manager.domain.discovery.pem_files import iter_certificates_in_text
from acme_manager.domain.private_ca.builtin import get_newest_root
from acme_manager.domain.private_ca.ca_hierarchy import PrivateCaAuthority, certificate_to_pem, find_root_certificates
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.text.search import list_serial_readings
from acme_manager.domain.times import format_utc_time
from acme_manager.server.issuance.vault_pki import PkiIssuer
from acme_manager.server.services.access.restore_review import RestoreReviews
from acme_manager.server.services.audit.context import store_audit_intent
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.certificate_store.take_over import CertificateTakeOver
from acme_manager.server.services.certificate_store.versions import LoadedVersion
from acme_manager.server.services.features.private_ca.builtin_ca import (
    BuiltinCaMaintainer,
    add_builtin_root,
    check_offline_root_crl_expiry,
)
from acme_manager.server.services.features.private_ca.declarations import (
    ALL_DECLARATIONS,
    LOST_ROOTS,
    RETIRED_ROOTS,
    Fingerprints,
    PemRecord,
    merge_fingerprints,
    merge_roots,
)
from acme_manager.server.services.features.private_ca.engine_ca import EnginePrivateCa
from acme_manager.server.services.features.private_ca.publication import PublishedCaState, read_engine_certificate
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords
from acme_manager.server.services.features.private_ca.recovered_revocations import RecoveredRevocationHandler
from acme_manager.server.services.features.private_ca.recovery import RestoredRevocations
from acme_manager.server.services.features.private_ca.revalidation import CertificateRevalidator
from acme_manager.server.services.features.private_ca.root_usage import RootUsageFinder, chains_only_to_root
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.impact.model import (
    AffectedRecords,
    Dependent,
    DependentKind,
    Impact,
    ImpactAction,
    build_missing_impact,
)
from acme_manager.server.services.revocation.pending import PendingRevocations
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.revocation.revoked_keys import require_new_key
from acme_manager.server.services.revocation.unrevoked import UnrevokedCertificates
from acme_manager.server.services.runtime.background_tasks import WorkerStats
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.readiness import HealthResults

_SERIAL_PATTERN = re.compile(r"[0-9a-f]{1,40}")  # RFC 5280 allows 20 octets
_MIN_ENGINE_SERIAL_BITS = 129  # the engine draws 159 random bits, easy-rsa draws 128, and `openssl ca` counts up
_FINGERPRINT_PATTERN = re.compile(r"[0-9a-f]{64}")
_SET_UP_INTERVAL_SECONDS = 3600.0
_RECONCILE_INTERVAL_SECONDS = 600.0
_CRL_CHECK_INTERVAL_SECONDS = 60.0


class Revoked(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that the published CRL lists.

    `serial` is in hex. `subject` is empty if only the serial number is known. `already_revoked` is true if the
    certificate was revoked before this request.
    """

    serial: str
    subject: str
    already_revoked: bool


def parse_serial(text: str, field: str) -> int:
    """Parse a pasted serial number. Digits alone are hex, unless they are too many for that. Raises InvalidRequest."""
    return _parse_possible_serials(text, field)[0]


def _parse_possible_serials(text: str, field: str) -> Sequence[int]:
    serials = [int(digits, 16) for digits in list_serial_readings(text) if _SERIAL_PATTERN.fullmatch(digits)]
    if not serials:
        raise InvalidRequest(
            f"invalid '{field}' parameter: enter a serial number of up to 40 hex digits, such as 1f:a0:03", field
        )
    return serials


@attrs.define(kw_only=True, eq=False, repr=False)
class PrivateCaService:
    """Administers the private CAs, by issuer name. Methods raise NotFound, Unavailable and IssuanceFailed.

    Methods that change something run on the leader.
    """

    _deps: NodeDeps
    _store: CertificateStore
    _take_over: CertificateTakeOver
    _revocations: RevocationService
    _pending_revocations: PendingRevocations
    _unrevoked: UnrevokedCertificates
    _restore_reviews: RestoreReviews
    _impact: ImpactAnalyzer
    _recovered_revocations: RecoveredRevocationHandler
    _revalidator: CertificateRevalidator
    _maintainer: BuiltinCaMaintainer | None = attrs.field(default=None, init=False)
    _hierarchies: dict[str, Hashable] = attrs.field(factory=dict, init=False)  # as last seen, by engine

    def __attrs_post_init__(self) -> None:
        for declaration in ALL_DECLARATIONS:
            self._deps.collections.open(declaration)

    def register_background_tasks(self, engines: Callable[[str], PkiEngine]) -> None:
        """Have the leader maintain the built-in CA and all CRLs, and have every node watch the CRLs."""
        tasks = self._deps.tasks
        set_up_now = WakeupEvent()
        reconcile_now = WakeupEvent()
        tasks.recheck_triggers += [set_up_now, reconcile_now]
        self._maintainer = BuiltinCaMaintainer(self._deps, engines, after_set_up=reconcile_now.notify)
        make_loop = tasks.on_leader.make_periodic_loop
        tasks.on_leader.add_loops(
            make_loop(_SET_UP_INTERVAL_SECONDS, "house CA", self._maintainer.run_once, set_up_now),
            make_loop(_RECONCILE_INTERVAL_SECONDS, "private CA revocations", self.reconcile, reconcile_now),
            # The PKI engines of an external Vault may be those of production.
            in_test_copy=self._deps.settings.config.embedded is not None,
        )
        tasks.on_leader.add_periodic_worker(
            _CRL_CHECK_INTERVAL_SECONDS, "private CA validation", self.revalidate, self._revalidator.check_now
        )
        reviews = self._restore_reviews
        tasks.add_subscriptions(partial(reviews.watch_reviews, self._revalidator.check_now.notify))
        tasks.add_dependency_monitor(
            _SET_UP_INTERVAL_SECONDS, "CRLs", self._check_offline_crl_expiry, after_state_loaded=True
        )
        tasks.add_dependency_monitor(
            _CRL_CHECK_INTERVAL_SECONDS, "private CA CRLs", self.check_crl_readiness, after_state_loaded=True
        )

    async def set_up_builtin_ca(self) -> None:
        """As the leader, create and configure the built-in CA now, if an issuer needs the CA."""
        if self._maintainer is not None:
            await self._maintainer.run_once()

    def get(self, issuer: str) -> EnginePrivateCa:
        """Return the private CA behind an issuer."""
        ca = self._cas_by_issuer().get(issuer)
        if ca is None:
            raise NotFound(
                f"issuer '{issuer}' does not exist or is not a private CA: choose an issuer of the type 'vault-pki'"
            )
        return ca

    def _cas_by_issuer(self) -> dict[str, EnginePrivateCa]:
        cas = dict[str, EnginePrivateCa]()
        for name in self._deps.issuers.names():
            issuer = self._deps.issuers.get(name)
            if isinstance(issuer, PkiIssuer) and isinstance(issuer.ca, EnginePrivateCa):
                cas[name] = issuer.ca
        return cas

    async def reconcile(self) -> WorkerStats:
        """Make the CRLs of all engines agree with the copies of revoked certificates in storage."""
        stats = await self._reconcile_engines()
        self._revalidator.check_now.notify()
        return stats

    async def _reconcile_engines(self) -> WorkerStats:
        totals = Counter[str]()
        for ca in dict.fromkeys(self._cas_by_issuer().values()):
            totals.update(await ca.reconcile(self._recovered_revocations.hold_restored_certificates))
        return totals

    async def revalidate(self) -> WorkerStats:
        """Load a new intermediate of the built-in CA, and validate the current certificates of all private CAs."""
        cas = self._cas_by_issuer()
        if not cas:
            return {}
        try:
            await self._take_over.wait_until_loaded()
            if self._maintainer:
                await self._maintainer.apply_changes()
            if self._restore_reviews.get_open_review() is not None:
                await self._reconcile_engines()  # `storage restore-snapshot` merges the revocations after the snapshot
                hold_names = partial(self._recovered_revocations.hold_restored_certificates, are_all_after_backup=True)
                for ca in dict.fromkeys(cas.values()):
                    await ca.restore_from_memory(hold_names)
            return await self._revalidator.run_once(cas)
        except Unavailable:  # storage and the cluster have their own alerts, and the next run continues
            return {}

    async def _check_offline_crl_expiry(self) -> HealthResults:
        engines = [ca.engine for ca in dict.fromkeys(self._cas_by_issuer().values())]
        return await check_offline_root_crl_expiry(self._deps, engines) if engines else {}

    async def check_crl_readiness(self) -> HealthResults:
        """Return the parts `crl ENGINE` of `/ready`, for the engines that have a problem."""
        problems = {
            f"crl {ca.path}": await ca.check_crl_health() for ca in dict.fromkeys(self._cas_by_issuer().values())
        }
        self._recheck_issuers_of_changed_cas()
        return {part: problem for part, problem in problems.items() if problem}

    def _recheck_issuers_of_changed_cas(self) -> None:
        for ca in dict.fromkeys(self._cas_by_issuer().values()):
            if ca.last_published is None:
                continue
            hierarchy = ca.last_published.summarize_hierarchy(self._deps.clock.now())
            if self._hierarchies.get(ca.path, hierarchy) != hierarchy:
                self._deps.context.issuers_changed.notify()
            self._hierarchies[ca.path] = hierarchy

    async def get_trust_bundle(self, issuer: str) -> TrustBundle:
        """Return the roots and CRLs for hosts. There is at least one root."""
        ca = self.get(issuer)
        published = await ca.read_published()
        if published.trust.roots:
            return published.trust
        if any(authority.retired for authority in published.authorities):
            problem = f"all roots of the PKI engine '{ca.path}' are revoked or retired"
            advice = f"Create a root, and make it the default issuer: vault write {ca.path}/root/rotate/internal"
            if ca.built_in:  # a restore has lost the root that replaced the retired root
                advice = f"Create a root: acme-manager issuer add-root {issuer}"
        else:
            problem = f"the PKI engine '{ca.path}' does not have its root certificate"
            advice = f"Import the root: vault write {ca.path}/issuers/import/cert pem_bundle=@root.pem"
        raise Unavailable(f"issuer '{issuer}' has no root certificates to download, because {problem}. {advice}", 60.0)

    async def revoke_pem(self, issuer: str, pem: str) -> Revoked:
        """Revoke the first certificate in a PEM text. Also raises InvalidRequest."""
        ca = self.get(issuer)
        certificate = next(iter_certificates_in_text(pem), None)
        if certificate is None:
            raise InvalidRequest(
                "'certificate' must be a certificate in PEM format, starting with -----BEGIN CERTIFICATE-----",
                "certificate",
            )
        published = await ca.read_published()
        _reject_ca_serial(published, certificate.serial_number, "certificate")
        if published.issuer_of(certificate) is None:
            signer = certificate.issuer.rfc4514_string()
            message = (
                f"the certificate was not signed by the CA of issuer '{issuer}', but by {signer}: revoke it through "
                "the issuer of that CA. If a restore has lost that CA, retire its root as lost"
            )
            raise InvalidRequest(message, "certificate")
        return await self._revoke_certificate(ca, certificate, "certificate")

    async def revoke_serial(self, issuer: str, text: str, *, force: bool) -> Revoked:
        """Revoke the certificate with a serial number. Also raises InvalidRequest and Conflict.

        Without `force`, a serial number that neither the engine nor the server knows is refused: it may be mistyped.
        An unknown number that may be decimal, or that only an offline CA can have issued, is refused even with `force`.
        """
        ca = self.get(issuer)
        serial, *decimal_readings = _parse_possible_serials(text, "serial")
        published = await ca.read_published()
        _reject_ca_serial(published, serial, "serial")
        certificate = await self._find_certificate_by_serial(ca, published, serial)
        if certificate is not None:
            return await self._revoke_certificate(ca, certificate, "serial")
        if published.offline_revocations and serial.bit_length() < _MIN_ENGINE_SERIAL_BITS:
            raise InvalidRequest(
                f"nothing was revoked, because the serial number {serial:x} is too short to come from the server's "
                f"intermediate CA. {OFFLINE_REVOCATION_ADVICE}",
                "serial",
            )
        now = self._deps.clock.now()
        signers = [signer for signer in published.crl_signers if signer.certificate.not_valid_after_utc > now]
        if not signers:
            raise Conflict(
                f"the PKI engine '{ca.path}' has no valid CA that can sign a CRL: check that its issuer has a key, "
                "has not expired, and has keyUsage cRLSign"
            )
        unlisted = [signer for signer in signers if signer.crl and serial not in signer.crl.serials]
        if unlisted and decimal_readings:
            raise InvalidRequest(
                f"the serial number {serial:x} can be decimal or hexadecimal, so nothing was revoked. Enter "
                f"{decimal_readings[0]:#x} if the number is decimal, or {serial:#x} if it is hexadecimal",
                "serial",
            )
        if unlisted and not force:
            message = (
                f"neither the server nor the CA has a record of the serial number {serial:x}. Check it for typing "
                "errors. If it is right, for example after a restore, set 'force' to revoke it anyway. That has no "
                "effect if the certificate is under a root that a restore has lost: retire that root as lost instead"
            )
            if published.offline_revocations:
                message += f". {OFFLINE_REVOCATION_ADVICE}"
            raise InvalidRequest(message, "force")
        await self._deps.ring.confirm_leadership()
        await store_audit_intent(f"serial {serial:x}")
        for signer in unlisted:  # nothing tells which of them has issued the certificate
            await ca.revoker.revoke_serials(signer, {serial: now})
        await PrivateCaRecords(self._deps.collections).announce_change()
        return Revoked(serial=f"{serial:x}", subject="", already_revoked=not unlisted)

    async def _find_certificate_by_serial(
        self, ca: EnginePrivateCa, published: PublishedCaState, serial: int
    ) -> x509.Certificate | None:
        """Return the certificate with a serial number from the engine or from storage."""
        stored = await read_engine_certificate(ca.engine, serial)
        if stored is not None:
            return stored.certificate
        digits = f"{serial:x}"
        await self._take_over.wait_until_loaded()
        ids = [record.id for record in await self._deps.state.serials.look_up(digits).find_records()]
        for version in await self._revocations.find_by_serial(digits, ids):
            certificate = next(iter_certificates_in_text(version.stored.cert), None) if version.stored else None
            if certificate is not None and published.issuer_of(certificate) is not None:
                return certificate
        return None

    async def _revoke_certificate(self, ca: EnginePrivateCa, certificate: x509.Certificate, field: str) -> Revoked:
        serial = f"{certificate.serial_number:x}"
        expiry = certificate.not_valid_after_utc
        if expiry <= self._deps.clock.now():
            message = f"certificate {serial} expired on {format_utc_time(expiry)}, so there is nothing to revoke"
            raise InvalidRequest(message, field)
        await self._deps.ring.confirm_leadership()
        managed = await self._find_managed_version(ca, certificate)
        if managed is None:
            await store_audit_intent(f"serial {serial}")
            was_valid = await ca.revoke_certificate(certificate)
        else:
            was_valid = await self._revoke_managed_version(managed)
        return Revoked(serial=serial, subject=certificate.subject.rfc4514_string(), already_revoked=not was_valid)

    async def _find_managed_version(self, ca: EnginePrivateCa, certificate: x509.Certificate) -> LoadedVersion | None:
        """Return the current, earlier or deleted version that is this certificate, if its issuer still uses the CA."""
        serial = f"{certificate.serial_number:x}"
        await self._take_over.wait_until_loaded()
        versions: list[LoadedVersion] = []
        for record in await self._deps.state.serials.look_up(serial).find_records():
            versions += await self._revocations.find_by_serial(serial, [record.id])
        versions += await self._unrevoked.find_by_serial(serial)
        cas = self._cas_by_issuer()
        for version in versions:
            if version.stored is None or cas.get(version.info.issuer) is not ca:
                continue
            if next(iter_certificates_in_text(version.stored.cert), None) == certificate:
                return version
        return None

    async def _revoke_managed_version(self, version: LoadedVersion) -> bool:
        """Revoke a version, and have it replaced if it is current. Return whether it was valid until now."""
        stored = version.stored
        assert stored is not None, "see _find_managed_version"
        pending = self._pending_revocations
        revocation = await pending.open(version, pending.build_request(None))
        was_valid = await pending.ask_ca(revocation)
        await pending.close(revocation)
        serial = stored.certificate.serial_number
        current = self._deps.state.certificates.get(stored.certificate.key)
        if current is not None and current.serial_number == serial:
            if current.key_holder is KeyHolder.HOST:
                require_new_key(self._deps, current, "an administrator has revoked the certificate")
            self._revalidator.replace_revoked_now()
        for copy in await self._unrevoked.find_by_serial(serial):
            is_same_version = copy.info.issuer == stored.certificate.actual_issuer
            if is_same_version and copy.stored is not None and not pending.is_open(copy.stored.certificate.id, serial):
                await self._unrevoked.remove_copy(copy.stored.certificate.id, serial)
        return was_valid

    async def filter_expired_serials(self, issuer: str, serials: Collection[int]) -> Collection[int]:
        """Return the serial numbers that have left the CRL because their certificates expired."""
        return await self.get(issuer).recovery.filter_expired_serials(serials)

    async def restore_revocations(self, issuer: str, crl: str) -> RestoredRevocations:
        """Revoke the serials that an earlier CRL (PEM) lists and the current lacks. Raises InvalidRequest, Conflict."""
        ca = self.get(issuer)
        await self._deps.ring.confirm_leadership()
        result = await ca.restore_from(crl, self._recovered_revocations.block_keys_and_hold_names)
        if result.restored:
            self._revalidator.replace_revoked_now()
        return result

    async def add_root(self, issuer: str) -> None:
        """Give the built-in CA a new root with an intermediate, which starts to sign in a week. Raises Conflict."""
        ca = self.get(issuer)
        if not ca.built_in:
            command = f"vault write {ca.path}/root/rotate/internal"
            raise Conflict(
                f"issuer '{issuer}' uses your own PKI engine in Vault, whose roots ACME Manager does not manage. "
                f"Create the root there: {command}"
            )
        await self._deps.ring.confirm_leadership()
        await add_builtin_root(self._deps)
        await self._publish_roots(ca)

    async def retire_root(self, issuer: str, fingerprint: str, *, force: bool) -> PrivateCaAuthority:
        """Permanently remove a root from the trust bundle, and return it. Also raises Conflict.

        Without `force`, a root is refused while current certificates chain to it, or hosts still have certificates
        that chain to it.
        """
        ca = self.get(issuer)
        published = await ca.read_published()
        normalized = _normalize_fingerprint(fingerprint)
        root = _find_root(published, normalized)
        if root is None:
            raise NotFound(f"issuer '{issuer}' has no root with the SHA-256 fingerprint {normalized[:64]}")
        if not root.retired:
            if ca.built_in:
                await self._require_newer_root(published, root)
            else:
                _require_default_issuer_under_other_root(ca, published, root)
            if not force:
                await self._require_root_unused(ca, published, root)
            retired = PemRecord(certificate_to_pem(root.certificate))
            await self._deps.collections.open(RETIRED_ROOTS).edit("", partial(merge_roots, other=retired))
        await self._publish_roots(ca)
        return root

    async def retire_lost_root(self, issuer: str, fingerprint: str) -> str:
        """Tell agents to remove a root that was lost in a restore, and return its normalized fingerprint.

        Also raises InvalidRequest.
        """
        ca = self.get(issuer)
        normalized = _normalize_fingerprint(fingerprint)
        if not _FINGERPRINT_PATTERN.fullmatch(normalized):
            raise InvalidRequest("'fingerprint' must be a SHA-256 fingerprint of 64 hex digits", "fingerprint")
        if any(authority.fingerprint == normalized for authority in (await ca.read_published()).authorities):
            raise InvalidRequest(f"issuer '{issuer}' still has this root: retire the root without 'lost'", "lost")
        lost = Fingerprints((normalized,))
        await self._deps.collections.open(LOST_ROOTS).edit("", partial(merge_fingerprints, other=lost))
        await PrivateCaRecords(self._deps.collections).announce_change()
        return normalized

    async def _publish_roots(self, ca: EnginePrivateCa) -> None:
        if ca.built_in and self._maintainer:
            await self._maintainer.run_once()
        await PrivateCaRecords(self._deps.collections).announce_change()
        self._revalidator.check_now.notify()

    async def _require_newer_root(self, published: PublishedCaState, root: PrivateCaAuthority) -> None:
        """Raise Conflict unless the built-in CA can go on signing under its newest root."""
        bundle = await PrivateCaRecords(self._deps.collections).read_builtin_bundle()
        newest = get_newest_root(bundle)
        intermediates = [authority.certificate for authority in published.crl_signers if not authority.is_root]
        cas = [authority.certificate for authority in published.authorities]
        can_sign = any(newest in find_root_certificates(signer, cas) for signer in intermediates)
        if newest == root.certificate or not can_sign:
            raise Conflict(
                f"the private CA can't issue certificates without {root.name}. Create a new root first, then retire "
                "the old root"
            )

    async def _require_root_unused(
        self, ca: EnginePrivateCa, published: PublishedCaState, root: PrivateCaAuthority
    ) -> None:
        """Raise Conflict if a current certificate, or a certificate on a host, depends on the root."""
        current, dependents = await self._find_root_usage(ca, published, root)
        if current:
            raise Conflict(
                f"{root.name} can't be retired: certificates in use, such as '{current[0].key}', still chain to it, "
                "and hosts would refuse them. Wait until newly issued certificates chain to the new root, renew "
                "the older certificates, then try again. If the old root's key has leaked, "
                "set 'force' and renew afterwards"
            )
        hosts = sorted({dependent.name for dependent in dependents if dependent.kind is DependentKind.HOST})
        if hosts:
            raise Conflict(
                f"{root.name} can't be retired: these hosts last reported certificates that chain to it, and would be "
                f"refused: {format_truncated_name_list(hosts)}. Wait until their agents have installed the renewed "
                "certificates, then try again. If the old root's key has leaked, or the hosts no longer exist, set "
                "'force'"
            )

    async def analyze_retirement(self, issuer: str, fingerprint: str) -> Impact:
        """Return the impact of retiring a root. Works on every node."""
        ca = self.get(issuer)
        published = await ca.read_published()
        root = _find_root(published, _normalize_fingerprint(fingerprint))
        if root is None:
            return build_missing_impact("root", fingerprint)
        current, dependents = await self._find_root_usage(ca, published, root)
        keys = format_truncated_name_list(certificate.key for certificate in current)
        chained = AffectedRecords(
            f"Current certificates chain to this root: {keys}.", counts_as_use=True, is_summary=True
        )
        records = [chained] if current else []
        if root.certificate in published.offline_revocations:
            warning = (
                "Hosts will also refuse the certificates that this root has issued with its own tool. The server has "
                "no record of these certificates."
            )
            records.append(AffectedRecords(warning, counts_as_use=False))
        return self._impact.summarize("root", root.fingerprint, dependents, records=records)

    async def analyze_revocations(self, issuer: str, serial_texts: Sequence[str]) -> list[Impact]:
        """Return the impact of revoking each serial number. Works on every node. Also raises InvalidRequest."""
        serials = [f"{parse_serial(text, 'serials'):x}" for text in serial_texts]
        dependents_by_serial: dict[str, list[Dependent]] = {serial: [] for serial in serials}
        async for certificate in CooperativeIterator(await self._list_valid_certificates(self.get(issuer))):
            for serial in await self._impact.find_held_serials(certificate) & dependents_by_serial.keys():
                dependents_by_serial[serial] += await self._impact.list_version_dependents(
                    certificate, {serial}.__contains__, ImpactAction.REVOKE
                )
        return [self._impact.summarize("serial", serial, dependents_by_serial[serial]) for serial in serials]

    async def _find_root_usage(
        self, ca: EnginePrivateCa, published: PublishedCaState, root: PrivateCaAuthority
    ) -> tuple[Sequence[Certificate], Sequence[Dependent]]:
        """Return the current certificates under a root, and the hosts and clients with any version under the root."""
        finder = RootUsageFinder(
            store=self._store, revocations=self._revocations, impact=self._impact, published=published, root=root
        )
        certificates = await self._list_valid_certificates(ca)
        current = await finder.list_current_certificates(certificates)
        return current, await finder.list_dependents(certificates, current)

    async def _list_valid_certificates(self, ca: EnginePrivateCa) -> list[Certificate]:
        issuers = {name for name, other in self._cas_by_issuer().items() if other is ca}
        now = self._deps.clock.now()
        certificates = list[Certificate]()
        async for record in self._deps.state.certificates.iter_records_cooperatively():
            validity = get_validity_period(record) if record.actual_issuer in issuers else None
            if validity is not None and validity.end > now:
                certificates.append(record)
        return certificates


def _normalize_fingerprint(text: str) -> str:
    return text.strip().lower().replace(":", "")


def _find_root(published: PublishedCaState, fingerprint: str) -> PrivateCaAuthority | None:
    roots = (authority for authority in published.authorities if authority.is_root)
    return next((root for root in roots if root.fingerprint == fingerprint), None)


def _require_default_issuer_under_other_root(
    ca: EnginePrivateCa, published: PublishedCaState, root: PrivateCaAuthority
) -> None:
    """Raise Conflict if the default issuer of the operator's engine chains only to this root."""
    for default in (authority for authority in published.authorities if authority.is_default):
        if chains_only_to_root(default.certificate, published, root):
            raise Conflict(
                f"{root.name} can't be retired: the default issuer of the PKI engine '{ca.path}' still chains to it. "
                f"Choose a Vault issuer under another root (vault list {ca.path}/issuers), and make it the default: "
                f"vault write {ca.path}/root/replace default=ISSUER"
            )


def _reject_ca_serial(published: PublishedCaState, serial: int, field: str) -> None:
    for authority in published.authorities:
        if authority.certificate.serial_number == serial:
            message = f"{authority.name} is a certificate of the CA itself. To stop trusting it, retire its root"
            raise InvalidRequest(message, field)
