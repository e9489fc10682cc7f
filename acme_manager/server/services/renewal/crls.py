"""Finds the certificates that their CA has revoked, in the CA's certificate revocation lists (CRLs).

Every CRL is read once a day. A renewal window (ARI) in the past may mean a revocation, but gives no reason, so that
certificate's CRL is read at once, before the renewal. A CRL can lag behind the window, and the certificate is often
replaced meanwhile. The CRL is therefore read again for a day, and earlier versions are looked up too, since hosts may
still serve them.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, cast

import attrs
import structlog
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_der_public_key
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Counter

from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.common.errors import AcmeManagerError, Unavailable
from acme_manager.common.observability.metrics import METRIC_PREFIX, initialize_counter_labels
from acme_manager.common.util.concurrency import (
    CooperativeIterator,
    WakeupEvent,
    map_concurrently,
    run_in_background,
    run_in_thread_if,
)
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.private_ca.crl_bundle import CRL_PEM_BLOCK
from acme_manager.domain.renewal.plan import (
    AriRenewalWindow,
    get_validity_period,
)
from acme_manager.server.issuance.crl import CrlRevocation, fetch_crl, find_revoked_serials
from acme_manager.server.services.certificate_store.revocation_facts import RevocationNotStored
from acme_manager.server.services.certificate_store.revocation_gaps import RevocationGap, RevocationGaps
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.collections.batch import WriteBatch, write_batch
from acme_manager.server.services.renewal.crl_sources import CrlLookup, CrlSource, CrlSourceIndex, find_version
from acme_manager.server.services.revocation.revoked_keys import require_new_key
from acme_manager.server.services.runtime.background_tasks import WorkerStats
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.follow_ups import FollowUpKind

_log = structlog.get_logger(__name__)

_CRL_CHECK_INTERVAL_SECONDS = 86400.0
_INITIAL_CRL_CHECK_DELAY_SECONDS = 3600.0  # a new leader has more urgent work to do first
_MAX_INLINE_CRL_BYTES = 100_000  # parsed in a few milliseconds; larger CRLs go to a thread
_MAX_CONCURRENT_READS = 4
_MAX_CONCURRENT_DOWNLOADS = 4
_ORDER_POLL_SECONDS = 5.0
_MAX_RENEWAL_HOLD_SECONDS = 30.0
_MIN_RECHECK_SECONDS = 60.0
_MAX_RECHECK_SECONDS = 1800.0
# In a mass revocation, windows move for hours. Each download is followed by a pause that grows with the CRL's size.
_MIN_DOWNLOAD_PAUSE_SECONDS = 5.0
_MAX_BYTES_PER_SECOND_PER_CRL = 2000
_GOOD = "good"
_REVOKED = "revoked"
_UNKNOWN = "unknown"
_RESULTS = (_GOOD, _REVOKED, _UNKNOWN)

CrlFetcher = Callable[[str, IssuerConfig, Mapping[str, str]], Awaitable[bytes]]
RevocationTimeReader = Callable[[int], Awaitable[datetime | None]]
"""Returns when a private CA first revoked a serial number, if that is known."""


@attrs.define(kw_only=True, eq=False, repr=False)
class _WatchedCrl:
    """A CRL that may soon list versions whose renewal window has passed. Times are on Trio's clock."""

    suspected_at: dict[CrlLookup, float] = attrs.field(factory=dict)
    due_at: float = 0.0
    not_before: float = 0.0


@attrs.define
class _RenewalHold:
    """Delays the renewal of a version until its CRL has been read. `until` is on Trio's clock."""

    fingerprint: str
    until: float


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CrlRevocationChecker:
    """Records the revocations in CRLs, and schedules the renewal of revoked certificates. Runs on the leader.

    A CRL that can't be fetched or has expired is ignored until the next check. Revocations by private CAs are noticed
    sooner, by private_ca/revalidation.py.
    """

    deps: NodeDeps
    revoked: RevokedSerials
    result_counter: Counter
    read_revocation_time: RevocationTimeReader
    fetch: CrlFetcher = fetch_crl
    _index: CrlSourceIndex = attrs.field(
        default=attrs.Factory(lambda self: CrlSourceIndex(self.deps), takes_self=True), init=False
    )
    # The certificate key and fingerprint of each version with a past window whose CRL is not watched yet.
    _suspects: set[tuple[str, str]] = attrs.field(factory=set, init=False)
    _watched: dict[CrlSource, _WatchedCrl] = attrs.field(factory=dict, init=False)
    _holds: dict[str, _RenewalHold] = attrs.field(factory=dict, init=False)  # by certificate key
    # The keys of certificates whose next version may have been ordered for a key that has turned out to be compromised.
    _with_leaked_key: set[str] = attrs.field(factory=set, init=False)
    _wakeup: WakeupEvent = attrs.field(factory=WakeupEvent, init=False)
    gaps: RevocationGaps = attrs.field(
        default=attrs.Factory(lambda self: RevocationGaps(self.deps), takes_self=True), init=False
    )
    _issuers_with_unreadable_crl: set[str] = attrs.field(factory=set, init=False)  # since the daily check began
    # One certificate of each issuer shows before the daily check whether the CA names a CRL.
    _sampled_issuers: set[str] = attrs.field(factory=set, init=False)
    _unread_samples: set[str] = attrs.field(factory=set, init=False)  # certificate keys

    @staticmethod
    def create_result_counter(registry: CollectorRegistry) -> Counter:
        """Create the metric for `result_counter`."""
        help_text = "Revocation checks against the CRLs of CAs, by result: good, revoked or unknown"
        return Counter(f"{METRIC_PREFIX}_crl_lookups", help_text, ["issuer", "result"], registry=registry)

    async def __call__(self) -> None:
        """Check the CRLs at intervals. Never returns."""
        initialize_counter_labels(self.result_counter, self.deps.issuers.names(), _RESULTS)
        self._holds.clear()
        self._sampled_issuers.clear()
        with (
            self.deps.state.renewals.watch_changes(self._suspect_if_window_passed),
            self.deps.state.certificates.watch_changes(self._sample_if_first_of_issuer),
        ):
            async with run_in_background(self._check_suspects_forever):
                await trio.sleep(_INITIAL_CRL_CHECK_DELAY_SECONDS)
                await self.deps.tasks.on_leader.make_periodic_loop(
                    _CRL_CHECK_INTERVAL_SECONDS, "revocation lists", self.run_once
                )()

    async def run_once(self) -> WorkerStats:
        """Check all certificates. Raises StorageUnavailable, StorageDenied."""
        await self._index.remove_deleted_certificates()
        records = [certificate async for certificate in self.deps.state.certificates.iter_records_cooperatively()]
        self._issuers_with_unreadable_crl.clear()
        counts = await self.check_certificates(records)
        without_crl = {
            record.actual_issuer async for record in CooperativeIterator(records) if await self._names_no_crl(record)
        }
        self.gaps.replace(RevocationGap.NO_CRL, without_crl)
        self.gaps.replace(RevocationGap.UNREADABLE_CRL, self._issuers_with_unreadable_crl)
        return counts

    async def check_certificates(self, records: Sequence[Certificate]) -> WorkerStats:
        """Fetch each CRL once, and look up its certificates. Raises StorageUnavailable, StorageDenied."""
        by_record = await map_concurrently(self._index.list_lookups, records, max_concurrency=_MAX_CONCURRENT_READS)
        by_source = defaultdict[CrlSource, list[CrlLookup]](list)
        async for lookups in CooperativeIterator(by_record):
            for lookup in filter(self._needs_check, lookups):
                by_source[lookup.source].append(lookup)
        counts = dict.fromkeys(_RESULTS, 0)
        for source, lookups in by_source.items():
            for result in await self._check_crl(source, lookups):
                counts[result] += 1
        return counts

    def may_be_revoked(self, certificate: Certificate) -> bool:
        """Return True if the CA may have revoked a certificate unnoticed. Our own revocations are deleted or marked."""
        if certificate.revoked_at or self.deps.state.get_renewal_state(certificate).is_revoked:
            return False
        validity = get_validity_period(certificate)
        return validity is not None and validity.end > self.deps.clock.now()

    def is_awaiting_crl(self, key: str) -> bool:
        """Return True if a renewal has to wait for the CRL, which may show that the private key must not be reused."""
        if key not in self._holds:
            self._suspect_if_window_passed(key)  # a new leader may not have reached this certificate yet
        hold = self._holds.get(key)
        return hold is not None and trio.current_time() < hold.until

    async def _names_no_crl(self, certificate: Certificate) -> bool:
        """Return True if the CRL of a public CA's current version is unknown."""
        is_exempt = certificate.imported or self.deps.issuers.is_private_ca(certificate.actual_issuer)
        if is_exempt or not self.may_be_revoked(certificate):
            return False
        lookups = await self._index.list_lookups(certificate)
        current = [lookup for lookup in lookups if lookup.fingerprint == certificate.fingerprint]
        is_unchanged = self.deps.state.certificates.get(certificate.key) is certificate
        return is_unchanged and not any(lookup.source.urls for lookup in current)

    def _sample_if_first_of_issuer(self, key: str) -> None:
        certificate = self.deps.state.certificates.get(key)
        if certificate is None or certificate.actual_issuer in self._sampled_issuers:
            return
        if self.may_be_revoked(certificate):
            self._sampled_issuers.add(certificate.actual_issuer)
            self._unread_samples.add(key)
            self._wakeup.notify()

    async def _read_samples(self) -> None:
        for key in tuple(self._unread_samples):
            certificate = self.deps.state.certificates.get(key)
            if certificate is not None and await self._names_no_crl(certificate):
                self.gaps.add(RevocationGap.NO_CRL, certificate.actual_issuer)
            self._unread_samples.discard(key)

    def _end_hold(self, key: str, fingerprint: str) -> None:
        hold = self._holds.get(key)
        if hold is not None and hold.fingerprint == fingerprint:
            hold.until = -math.inf  # the entry stays, so that each version is held only once

    def _needs_check(self, lookup: CrlLookup) -> bool:
        """Return False if a version has no CRL, or is deleted, expired or known to be revoked."""
        config = self.deps.settings.issuers.get(lookup.source.issuer)
        if config is None or not (lookup.source.urls or config.type == VAULT_PKI):
            return False
        current = self.deps.state.certificates.get(lookup.certificate_key)
        if current is None or lookup.not_after <= self.deps.clock.now():
            return False
        if current.fingerprint == lookup.fingerprint:
            return self.may_be_revoked(current)
        return not self.deps.state.serials.look_up(f"{lookup.serial:x}", [lookup.source.issuer]).is_revoked

    def _suspect_if_window_passed(self, key: str) -> None:
        renewal = self.deps.state.renewals.get(key)
        if renewal is None or renewal.is_revoked or not renewal.has_past_window(self.deps.clock.now()):
            self._holds.pop(key, None)
            return
        if key not in self._holds or self._holds[key].fingerprint != renewal.leaf:
            self._holds[key] = _RenewalHold(renewal.leaf, trio.current_time() + _MAX_RENEWAL_HOLD_SECONDS)
        self._suspects.add((key, renewal.leaf))
        self._wakeup.notify()

    async def _check_suspects_forever(self) -> None:
        """Read the CRL of each version whose renewal window has passed, at once and then at growing intervals."""
        async for key in CooperativeIterator(tuple(self.deps.state.renewals.keys())):
            self._suspect_if_window_passed(key)  # an earlier leader has fetched the window
        async for key in CooperativeIterator(tuple(self.deps.state.certificates.keys())):
            self._sample_if_first_of_issuer(key)
        while True:
            try:
                await map_concurrently(self._watch_crl_of, tuple(self._suspects), max_concurrency=_MAX_CONCURRENT_READS)
                due = [source for source, watched in self._watched.items() if watched.due_at <= trio.current_time()]
                await map_concurrently(self._check_watched_crl, due, max_concurrency=_MAX_CONCURRENT_DOWNLOADS)
                await map_concurrently(
                    self._replace_leaked_key, tuple(self._with_leaked_key), max_concurrency=_MAX_CONCURRENT_READS
                )
                with suppress(Unavailable):  # the next pass or the daily check reads the samples
                    await self._read_samples()
            except Exception as error:  # noqa: BLE001 whatever it was, it must not stop the leader's other tasks
                _log.warning(
                    "the check for revoked certificates failed, and will be repeated. If this recurs, fix the cause "
                    "shown in the error field",
                    error=str(error),
                )
                await trio.sleep(_MIN_RECHECK_SECONDS)
                continue
            wake_at = min((watched.due_at for watched in self._watched.values()), default=math.inf)
            if self._with_leaked_key:
                wake_at = min(wake_at, trio.current_time() + _ORDER_POLL_SECONDS)
            with trio.move_on_at(wake_at):
                await self._wakeup.wait()

    async def _watch_crl_of(self, suspect: tuple[str, str]) -> None:
        key, fingerprint = suspect
        certificate = self.deps.state.certificates.get(key)
        lookups = await self._index.list_lookups(certificate) if certificate else ()
        self._suspects.discard(suspect)
        lookup = next((lookup for lookup in lookups if lookup.fingerprint == fingerprint), None)
        if lookup is None or not self._needs_check(lookup):
            self._end_hold(key, fingerprint)
            return
        watched = self._watched.setdefault(lookup.source, _WatchedCrl())
        if lookup not in watched.suspected_at:
            watched.suspected_at[lookup] = trio.current_time()
            watched.due_at = watched.not_before

    async def _check_watched_crl(self, source: CrlSource) -> None:
        watched = self._watched[source]
        now = trio.current_time()
        watched.suspected_at = {
            lookup: suspected_at
            async for lookup, suspected_at in CooperativeIterator(watched.suspected_at.items())
            if now - suspected_at < _CRL_CHECK_INTERVAL_SECONDS and self._needs_check(lookup)
        }
        if not watched.suspected_at:
            del self._watched[source]
            return
        await self._check_crl(source, tuple(watched.suspected_at))
        waited = now - max(watched.suspected_at.values())
        delay = min(max(waited / 2, _MIN_RECHECK_SECONDS), _MAX_RECHECK_SECONDS)
        watched.due_at = max(watched.not_before, trio.current_time() + delay)

    def _pause_downloads(self, source: CrlSource, seconds: float) -> None:
        if source in self._watched:
            pause = min(max(seconds, _MIN_DOWNLOAD_PAUSE_SECONDS), _MAX_RECHECK_SECONDS)
            self._watched[source].not_before = trio.current_time() + pause

    async def _check_crl(self, source: CrlSource, lookups: Sequence[CrlLookup]) -> list[str]:
        """Read one CRL, record its revocations of these versions, and return the result for each version."""
        revocations = await self._find_revocations_in_crl(source, {lookup.serial for lookup in lookups})
        if revocations is None:
            self._issuers_with_unreadable_crl.add(source.issuer)
        results = []
        async with write_batch(is_best_effort=True) as batch:  # a later check finds a lost revocation again
            async for lookup in CooperativeIterator(lookups):
                if revocations is None:
                    result = _UNKNOWN
                elif lookup.serial in revocations:
                    result = _REVOKED
                    await self._record_revocation(batch, lookup, revocations[lookup.serial])
                else:
                    result = _GOOD
                self.result_counter.labels(source.issuer, result).inc()
                self._end_hold(lookup.certificate_key, lookup.fingerprint)
                results.append(result)
        return results

    async def _find_revocations_in_crl(
        self, source: CrlSource, serials: Collection[int]
    ) -> Mapping[int, CrlRevocation] | None:
        """Return which of these certificates were revoked; None if no CRL can be read."""
        config = self.deps.settings.issuers.get(source.issuer)
        if config is None:
            return None
        # A private CA's URL leads to this server, whose TLS certificate this node may not trust.
        for url in ("",) if config.type == VAULT_PKI else source.urls:
            try:
                if url:
                    crl = await self.fetch(url, config, self.deps.settings.environ)
                else:
                    crl = await self._read_private_ca_crl(source)
                self._pause_downloads(source, len(crl) / _MAX_BYTES_PER_SECOND_PER_CRL)
                return await run_in_thread_if(
                    len(crl) > _MAX_INLINE_CRL_BYTES,
                    find_revoked_serials,
                    crl,
                    source.key,
                    serials,
                    self.deps.clock.now(),
                )
            except (AcmeManagerError, ValueError) as error:
                _log.warning(
                    "the CA's CRL can't be read, so revoked certificates may go unnoticed. "
                    "If this persists, check that this node can download the CRL",
                    issuer=source.issuer,
                    url=url,
                    error=str(error),
                )
        self._pause_downloads(source, _MIN_RECHECK_SECONDS)
        return None

    async def _read_private_ca_crl(self, source: CrlSource) -> bytes:
        """Return the CRL (DER) of a private CA. Raises ValueError if it has none, and the errors of `Issuer.trust`."""
        trust = await self.deps.issuers.get(source.issuer).fetch_trust_bundle()
        key = cast("Any", load_der_public_key(source.key))
        pems = CRL_PEM_BLOCK.findall(trust.revoked) if trust else ()
        for pem in pems:
            crl = x509.load_pem_x509_crl(pem.encode())
            if crl.is_signature_valid(key):
                return crl.public_bytes(Encoding.DER)
        raise ValueError("the private CA has no CRL")

    async def _record_revocation(self, batch: WriteBatch, lookup: CrlLookup, revocation: CrlRevocation) -> None:
        """Record that a version is revoked, and schedule a renewal if the current version is affected.

        Raises StorageUnavailable, StorageDenied, NotLeader, NoQuorum, OutcomeUnknown.
        """
        key = lookup.certificate_key
        certificate = self.deps.state.certificates.get(key)
        if certificate is None:
            return
        revoked_at = revocation.at
        if self.deps.issuers.is_private_ca(lookup.source.issuer):  # after a restore, the engine has revoked it anew
            revoked_at = min(revoked_at, await self.read_revocation_time(lookup.serial) or revoked_at)
        stored = await self._index.read_record(certificate)
        version = find_version(stored, lookup.fingerprint) if stored else None
        if version is None or not self._needs_check(lookup):
            return
        log = _log.bind(key=key, issuer=lookup.source.issuer, serial=version.certificate.serial, revoked=revoked_at)
        if revocation.key_compromised and not self.revoked.has_leaked_key(version):
            log.error(
                "certificate revoked by its CA because its private key is compromised; the key will not be used "
                "again. Find out how the key leaked, and remove the key from every host",
                leaked=True,
                alerted_as="leaked_key",
            )
            reason = (
                f"The CA revoked the version with the serial number {version.certificate.serial} for key compromise. "
                "The key will not be used again"
            )
            await self.deps.follow_ups.record(FollowUpKind.LEAKED_KEY, version.certificate, reason)
        else:
            log.warning(
                "certificate revoked by its CA. Check that hosts get its replacement", leaked=revocation.key_compromised
            )
        with suppress(RevocationNotStored):  # without the serial number, a later check finds the revocation again
            if revocation.key_compromised:
                async with self.revoked.store_facts() as key_batch:
                    self.revoked.record_leaked_key(key_batch, version)
            self.revoked.record_revocation(batch, version)  # hosts may serve the certificate after its renewal
        current = self.deps.state.certificates.get(key)
        if current is not None and current.fingerprint == lookup.fingerprint:
            self._schedule_replacement(current, revoked_at)
        if revocation.key_compromised:
            self._with_leaked_key.add(key)
            self._wakeup.notify()

    def _schedule_replacement(self, revoked: Certificate, revoked_at: datetime) -> None:
        state = self.deps.state
        window = AriRenewalWindow(start=revoked_at, end=revoked_at + timedelta(seconds=1), revoked=True)
        state.publish_renewal_state(revoked.key, replace(state.get_renewal_state(revoked), ari=window))
        if self.deps.issuers.is_private_ca(revoked.actual_issuer) and revoked.is_key_on_host:
            require_new_key(self.deps, revoked, "the private CA has revoked the certificate")

    async def _replace_leaked_key(self, key: str) -> None:
        """Replace a version that was ordered before the CRL showed its key as compromised, once no order is running."""
        state = self.deps.state
        if self.deps.jobs.is_running(key):
            return
        current = state.certificates.get(key)
        if current is not None and self.may_be_revoked(current):
            stored = await self._index.read_record(current)
            if state.certificates.get(key) != current:
                return
            if stored is not None and self.revoked.has_leaked_key(stored):
                self._schedule_key_replacement(current)
        self._with_leaked_key.discard(key)

    def _schedule_key_replacement(self, current: Certificate) -> None:
        state = self.deps.state
        reason = "the CA revoked an earlier certificate with the same key for key compromise"
        if current.is_key_on_server:
            state.publish_renewal_state(current.key, replace(state.get_renewal_state(current), forced=reason))
        elif current.is_key_on_host:
            require_new_key(self.deps, current, reason)
