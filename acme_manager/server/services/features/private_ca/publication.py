"""Reads and caches the roots and CRLs that a PKI engine publishes to hosts."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta

import msgspec
import trio
from cryptography import x509
from msgspec.structs import replace

from acme_manager.common.errors import AccountRefused, IssuanceFailed, StorageUnavailable, Unavailable
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.issuance import TrustBundle
from acme_manager.common.util.coalesced_call import CoalescedCall
from acme_manager.domain.certificates.client_validation import (
    UNKNOWN_ROOTS,
    ClientVerdict,
    TrustStore,
    is_issued_by,
    validate_as_client,
)
from acme_manager.domain.private_ca.builtin import can_sign_crls
from acme_manager.domain.private_ca.ca_hierarchy import (
    PrivateCaAuthority,
    SignedCrl,
    certificate_to_pem,
    list_trusted_intermediates,
    read_revoked_serials,
)
from acme_manager.domain.private_ca.retired_root import RetiredRoot
from acme_manager.server.issuance.pki_engine import PkiEngineApi, format_serial_number
from acme_manager.server.services.features.private_ca.additions import merge_crl_additions, parse_crl
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords

_MAX_FULLER_CRLS = 16
_MAX_CACHE_AGE = timedelta(minutes=1)  # until a CRL is noticed that the engine has built without a request from a node
# By default, engines let their CRLs expire. More than half, so that hosts always have a full week of a 14-day CRL left.
_REBUILD_AT_LIFETIME_FRACTION_LEFT = 0.55
_REMERGE_AT_LIFETIME_FRACTION_LEFT = 1 / 3


class PublishedCaState(msgspec.Struct, frozen=True, kw_only=True):
    """The CAs of an engine with their CRLs, at one moment."""

    authorities: Sequence[PrivateCaAuthority]
    trust: TrustBundle
    trust_store: TrustStore = UNKNOWN_ROOTS  # of a client that has installed `trust`
    offline_revocations: Mapping[x509.Certificate, frozenset[int]] = {}  # the serials in each offline CA's imported CRL

    def validate_ca(self, ca: x509.Certificate, now: datetime) -> ClientVerdict:
        """Validate a CA certificate, with all CAs of the engine as its chain."""
        chain = [ca, *(authority.certificate for authority in self.authorities)]
        return validate_as_client(chain, now, trust=self.trust_store)

    def summarize_hierarchy(self, now: datetime) -> Hashable:
        """Return a value that changes when a CA is added, removed, retired or revoked, expires, or starts to sign."""
        return frozenset(
            (ca.certificate, ca.is_default, ca.retired, *self.validate_ca(ca.certificate, now).defects)
            for ca in self.authorities
        )

    @property
    def crl_signers(self) -> list[PrivateCaAuthority]:
        """The authorities that have a CRL. Of those that share a CRL, only one has it."""
        return [ca for ca in self.authorities if ca.crl]

    def issuer_of(self, certificate: x509.Certificate) -> PrivateCaAuthority | None:
        """Return the CA that has signed a certificate, or None if the engine does not have that CA."""
        issuers = [ca for ca in self.authorities if is_issued_by(certificate, ca.certificate)]
        return max(issuers, key=lambda ca: ca.crl is not None, default=None)

    def lists_serial(self, serial: int) -> bool:
        """Return whether any of the CRLs lists a serial number."""
        return any(ca.crl and serial in ca.crl.serials for ca in self.authorities)

    def lists_certificate(self, certificate: x509.Certificate) -> bool:
        """Return whether the CRL of a certificate's CA lists the certificate.

        If its CA was deleted, the engine lists the certificate in the CRL of the default issuer.
        """
        if not self.lists_serial(certificate.serial_number):
            return False
        issuer = self.issuer_of(certificate)
        return issuer is None or (issuer.crl is not None and certificate.serial_number in issuer.crl.serials)


class _CachedCrl(msgspec.Struct, frozen=True, kw_only=True):
    """The CRL of an engine, the additions to it, and the result of merging them."""

    engine_crl: SignedCrl
    additions: frozenset[str]
    merged: SignedCrl


class CaPublicationReader:
    """Reads the roots and CRLs of an engine. Its methods raise Unavailable and IssuanceFailed.

    `read` never returns a state from before a change that any node has announced.
    """

    def __init__(self, engine: PkiEngineApi, records: PrivateCaRecords, clock: Clock, *, built_in: bool) -> None:
        self._built_in = built_in
        self._engine = engine
        self._records = records
        self._clock = clock
        self._cached: PublishedCaState | None = None
        self._cached_state: object = None
        self._certificates: dict[str, x509.Certificate] = {}  # by issuer ID
        self._cached_at: datetime
        self._crls: dict[str, _CachedCrl] = {}  # by CRL scope
        self._rebuilding = trio.Lock()
        self.read = CoalescedCall(self._read_if_changed)  # shared, because the route that serves the result is public
        self.fuller_crls = deque[str](maxlen=_MAX_FULLER_CRLS)
        """Earlier CRLs (PEM) with serial numbers that their successors lack, because of expiry or a rollback."""
        self.rebuild_error = ""
        """Why the engine has failed to rebuild its CRLs; empty after a rebuild has succeeded."""
        self.merge_error = ""
        """Why the engine has failed to merge the additions into a CRL."""

    @property
    def last_read(self) -> PublishedCaState | None:
        """The result of the last successful `read`. Each node reads once a minute."""
        return self._cached

    async def rebuild_crls(self) -> None:
        """Have the engine rebuild its CRLs. Lacking the permission is no error here: the engine may auto-rebuild."""
        try:
            async with self._rebuilding:
                await self._engine.send_request("GET", "crl/rotate")
        except AccountRefused:
            return
        except (IssuanceFailed, StorageUnavailable) as error:
            self.rebuild_error = str(error)
            raise
        self.rebuild_error = ""

    def invalidate(self) -> None:
        """Make the next `read` fetch the CRLs from the engine."""
        self._cached_state = None

    async def is_set_up(self) -> bool:
        """Return whether the engine has its CAs. The built-in CA gets its roles after the last import of a CA."""
        try:
            await self._engine.send_request("LIST", "roles" if self._built_in else "issuers")
        except IssuanceFailed:
            return False
        return True

    async def _read_if_changed(self) -> PublishedCaState:
        if self._built_in and not await self.is_set_up():
            raise Unavailable(
                "the private CA is not set up yet. The leader creates it within a minute after starting: try again "
                "shortly"
            )
        version = await self._records.read_change_token()
        authorities, signers = await self._read_authorities()
        state = (version, authorities, signers)
        now = self._clock.now()  # the wall clock, so that a CRL is rebuilt at once if the clock jumps past its expiry
        if self._cached is None or state != self._cached_state or abs(now - self._cached_at) > _MAX_CACHE_AGE:
            self._cached = await self._build_published_state(authorities, signers)
            self._cached_state = state
            self._cached_at = now
        return self._cached

    async def _build_published_state(
        self, authorities: Sequence[PrivateCaAuthority], signers: Mapping[str, str]
    ) -> PublishedCaState:
        crls = await self._read_engine_crls(signers)
        if any(
            crl.remaining_lifetime_share(self._clock.now()) < _REBUILD_AT_LIFETIME_FRACTION_LEFT
            for crl in crls.values()
        ):
            with suppress(IssuanceFailed, StorageUnavailable):  # the old CRL is better than none; this raises an alert
                await self.rebuild_crls()
            crls = await self._read_engine_crls(signers)
        earlier_crls = self._crls
        self._crls = await self._apply_crl_additions(crls, signers)
        for scope, earlier in earlier_crls.items():
            current = self._crls.get(scope)
            if earlier.merged.serials and (current is None or not earlier.merged.serials <= current.merged.serials):
                self.fuller_crls.append(earlier.merged.pem)
        merged = {signers[scope]: cached.merged for scope, cached in self._crls.items()}
        retired_roots = await self._records.list_retired_roots()
        authorities = [
            replace(ca, crl=merged.get(ca.issuer_id), retired=ca.retired or ca.certificate in retired_roots)
            for ca in authorities
        ]
        roots = dict.fromkeys(certificate_to_pem(ca.certificate) for ca in authorities if ca.is_root and not ca.retired)
        cas = [ca.certificate for ca in authorities]
        offline_crls = await self._records.list_offline_root_crls(cas)
        pems = [*offline_crls, *(crl.pem for crl in merged.values())]
        offline_revocations = read_revoked_serials(offline_crls, cas)
        trust_store = _build_trust_store(authorities, offline_revocations)
        intermediates = list_trusted_intermediates(cas, trust_store, self._clock.now())
        trust = TrustBundle(
            roots="".join(roots),
            revoked="".join(f"{pem}\n" for pem in pems),
            retired_roots=await self._list_retired_roots(authorities),
            intermediates="".join(map(certificate_to_pem, intermediates)),
        )
        return PublishedCaState(
            authorities=authorities, trust=trust, trust_store=trust_store, offline_revocations=offline_revocations
        )

    async def _list_retired_roots(self, authorities: Sequence[PrivateCaAuthority]) -> tuple[RetiredRoot, ...]:
        retired = [
            RetiredRoot(fingerprint=ca.fingerprint, not_before=ca.certificate.not_valid_before_utc)
            for ca in authorities
            if ca.is_root and ca.retired
        ]
        in_engine = {ca.fingerprint for ca in authorities}  # all engines share the list of lost roots
        lost = [fingerprint for fingerprint in await self._records.list_lost_roots() if fingerprint not in in_engine]
        return (*retired, *(RetiredRoot(fingerprint=fingerprint) for fingerprint in lost))

    async def _read_authorities(self) -> tuple[list[PrivateCaAuthority], dict[str, str]]:
        """Return the CAs without their CRLs, and by CRL scope the ID of the issuer that signs the CRL."""
        authorities = list[PrivateCaAuthority]()
        signers = dict[str, str]()
        for issuer_id, listed in (await self._engine.send_request("LIST", "issuers"))["key_info"].items():
            certificate = await self._get_issuer_certificate(issuer_id)
            authority = PrivateCaAuthority(
                issuer_id=issuer_id, certificate=certificate, is_default=listed["is_default"]
            )
            if authority.is_root and await self._is_root_revoked(authority):
                authority = replace(authority, retired=True)
            if listed.get("key_id") and can_sign_crls(certificate):
                signers.setdefault(authority.crl_scope, issuer_id)
            authorities.append(authority)
        return authorities, signers

    async def _get_issuer_certificate(self, issuer_id: str) -> x509.Certificate:
        if issuer_id not in self._certificates:
            self._certificates[issuer_id] = await _read_issuer_certificate(self._engine, issuer_id)
        return self._certificates[issuer_id]

    async def _is_root_revoked(self, root: PrivateCaAuthority) -> bool:
        """Return whether `issuer/:ref/revoke` was called for a root. No CRL lists a root.

        For a root that the engine has generated, finding that out needs no permission.
        """
        stored = await read_engine_certificate(self._engine, root.certificate.serial_number)
        if stored is not None and stored.certificate == root.certificate:
            return bool(stored.revoked_at)
        return bool((await self._engine.read_if_allowed(f"issuer/{root.issuer_id}")).get("revoked"))

    async def _read_engine_crls(self, signers: Mapping[str, str]) -> dict[str, SignedCrl]:
        crls = dict[str, SignedCrl]()
        for scope, issuer_id in signers.items():
            pem = (await self._engine.send_request("GET", f"issuer/{issuer_id}/crl"))["crl"].strip()
            cached = self._crls.get(scope)
            if cached and cached.engine_crl.pem == pem:
                crls[scope] = cached.engine_crl
            elif pem:
                crls[scope] = await parse_crl(pem)
        return crls

    async def _apply_crl_additions(
        self, crls: Mapping[str, SignedCrl], signers: Mapping[str, str]
    ) -> dict[str, _CachedCrl]:
        all_additions = await self._records.list_crl_additions()
        now = self._clock.now()
        result = dict[str, _CachedCrl]()
        for scope, crl in crls.items():
            additions = frozenset(addition.pem for addition in all_additions if addition.crl_scope == scope)
            cached = self._crls.get(scope)
            if not additions:
                merged = crl
            elif (
                cached
                and (cached.engine_crl.pem, cached.additions) == (crl.pem, additions)
                and cached.merged.remaining_lifetime_share(now) > _REMERGE_AT_LIFETIME_FRACTION_LEFT
            ):
                merged = cached.merged  # new bytes would make hosts reload their services
            else:
                merged = await self._merge_and_record_error(signers[scope], crl, sorted(additions))
            result[scope] = _CachedCrl(engine_crl=crl, additions=additions, merged=merged)
        self.merge_error = ""
        return result

    async def _merge_and_record_error(self, issuer_id: str, crl: SignedCrl, additions: Sequence[str]) -> SignedCrl:
        try:
            return await merge_crl_additions(self._engine, issuer_id, crl, additions)
        except IssuanceFailed as error:
            self.merge_error = str(error)
            raise


def _build_trust_store(
    authorities: Sequence[PrivateCaAuthority], offline_revocations: Mapping[x509.Certificate, frozenset[int]]
) -> TrustStore:
    """Return what clients know. If the engine has no root at all, they have got their roots from elsewhere."""
    roots = [ca for ca in authorities if ca.is_root]
    revoked_serials = dict(offline_revocations)
    revoked_serials |= {ca.certificate: ca.crl.serials for ca in authorities if ca.crl}
    return TrustStore(
        [root.certificate for root in roots if not root.retired] if roots else None,
        revoked_serials=revoked_serials,
        retired_roots=[root.certificate for root in roots if root.retired],
    )


async def read_engine_cas(engines: Iterable[PkiEngineApi]) -> list[x509.Certificate]:
    """Return the certificates of all roots and intermediates in these engines. Raises Unavailable."""
    cas = list[x509.Certificate]()
    for engine in engines:
        with suppress(IssuanceFailed):  # the engine is missing or empty, which the issuer's health check reports
            for issuer_id in (await engine.send_request("LIST", "issuers"))["key_info"]:
                cas.append(await _read_issuer_certificate(engine, issuer_id))
    return cas


async def _read_issuer_certificate(engine: PkiEngineApi, issuer_id: str) -> x509.Certificate:
    issuer = await engine.send_request("GET", f"issuer/{issuer_id}/json")
    return x509.load_pem_x509_certificate(issuer["certificate"].encode())


class EngineCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that an engine has stored."""

    certificate: x509.Certificate
    revoked_at: int  # in Unix seconds; 0 if the certificate is not revoked


async def read_engine_certificate(engine: PkiEngineApi, serial: int) -> EngineCertificate | None:
    """Return the certificate with a serial number, or None if the engine has not stored it. Raises Unavailable."""
    try:
        stored = await engine.send_request("GET", f"cert/{format_serial_number(serial)}")
        certificate = x509.load_pem_x509_certificate(stored["certificate"].encode())
    except (IssuanceFailed, KeyError, ValueError):
        return None
    return EngineCertificate(certificate=certificate, revoked_at=int(stored.get("revocation_time") or 0))
