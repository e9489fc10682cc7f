"""Finds out which certificates a CA wants renewed: from renewal information (ARI, RFC 9773), or else from its CRL."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Any, cast

import attrs
import msgspec
import structlog
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_der_public_key
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Counter

from acme_manager.config.model import VAULT_PKI, IssuerConfig
from acme_manager.domain.bulk_operation import plain_serial
from acme_manager.domain.certificate import Certificate, StoredCertificate
from acme_manager.domain.chain import describe_chain
from acme_manager.domain.clock_skew import waits
from acme_manager.domain.crl_bundle import parse_crl_bundle
from acme_manager.domain.keys import certificate_id, spki
from acme_manager.domain.private_ca import REVOKED
from acme_manager.domain.renewal_plan import RenewalState, Suggestion, life_of, spread
from acme_manager.domain.times import milliseconds
from acme_manager.errors import AcmeManagerError, IssuanceFailed
from acme_manager.issuance.crl import Revocation, fetch_crl, revoked_in
from acme_manager.observability.metrics import PREFIX, from_zero
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import SharedMap
from acme_manager.ports.issuance import RenewalInfo
from acme_manager.services.certificate_store.store import CertificateStore
from acme_manager.services.certificate_store.versions import RevokedSerials
from acme_manager.services.issuers.issuers import Issuers
from acme_manager.services.revocation.revoked_keys import require_new_key
from acme_manager.services.runtime.background_tasks import Figures
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.runtime.queues import AtEachCa
from acme_manager.services.state.state import State
from acme_manager.services.state.tables import Entries
from acme_manager.util.backoff import Pauses
from acme_manager.util.concurrency import Bell, aside

_log = structlog.get_logger(__name__)

_AT_ONCE = 8
_PATIENCE = 60.0
_NEW = timedelta(minutes=10)  # younger certificates are polled immediately
_RARELY = timedelta(hours=6)  # maximum backoff, and interval for rechecking whether a CA supports ARI
_PAUSES = Pauses(60.0, _RARELY.total_seconds())


# An alert is raised if a CA moves this many renewal windows forward within this period.
_MANY = 10
_AT_A_TIME = 3600.0
_TOLD_FOR = 86400.0  # counted from the last moved window


class MovedWindows(msgspec.Struct, frozen=True, kw_only=True):
    """Counts the renewal windows that a CA has moved forward. Times are in Unix seconds.

    `latest` has the times of the most recent moves. `many_since` is when the alert threshold was reached, or 0.
    """

    number: int = 0
    latest: tuple[float, ...] = ()  # at most _MOVED_WINDOWS_ALERT_COUNT
    many_since: float = 0.0

    def tells(self, now: float) -> bool:
        """Return True if the alert threshold was reached and the last move is recent."""
        return bool(self.many_since) and waits(self.latest[-1] + _TOLD_FOR, now, _TOLD_FOR)

    def with_one(self, now: float) -> MovedWindows:
        """Return a copy that counts one more move at `now`. The count restarts if the last move is too old."""
        if self.latest and not waits(self.latest[-1] + _TOLD_FOR, now, _TOLD_FOR):
            return MovedWindows().with_one(now)
        latest = (*self.latest, now)[-_MANY:]
        is_above_threshold = len(latest) == _MANY and now - latest[0] <= _AT_A_TIME
        many_since = self.many_since or (now if is_above_threshold else 0.0)
        return MovedWindows(number=self.number + 1, latest=latest, many_since=many_since)


def moved_windows(shared: SharedMap) -> Entries[MovedWindows]:
    """Return the shared table of moved renewal windows, by issuer."""
    return Entries(shared, "windows/", MovedWindows)


def note_moved(shared: SharedMap, clock: Clock, counter: Counter, issuer: str) -> None:
    """As the leader, record that a CA has moved a renewal window forward. Raises NotLeader, NoQuorum."""
    counter.labels(issuer).inc()
    entries = moved_windows(shared)
    entries.put(issuer, (entries.get(issuer) or MovedWindows()).with_one(clock.now().timestamp()))


class AriPolling:
    """Fetches renewal windows and stores them in the state. CAs that don't support ARI are left alone."""

    def __init__(
        self, state: State, store: CertificateStore, issuers: Issuers, clock: Clock, moved: Callable[[str], None]
    ) -> None:
        self._state = state
        self._store = store
        self._issuers = issuers
        self._clock = clock
        self._moved = moved  # called with the issuer for each window moved forward
        self._began = clock.now()
        self.asked = AtEachCa(lambda _issuer: _AT_ONCE)  # keys that are queued or being fetched
        self._held: dict[str, datetime] = {}  # by key, after an internal failure
        self._silent: dict[str, datetime] = {}  # and when to check them again
        self._heard: dict[str, datetime] = {}  # for CAs that added ARI support later

    def begin(self) -> None:
        """Start afresh: this node has become the leader."""
        self.asked.clear()
        self.forget_times()

    def forget_times(self) -> None:
        """Discard all poll times, since the clock or the leader has changed."""
        self._began = self._clock.now()
        self._held.clear()
        self._heard.clear()
        self._silent = dict.fromkeys(self._silent, self._began)

    def when(self, certificate: Certificate) -> datetime | None:
        """Return when to fetch a certificate's renewal window; None if that is pointless or already pending."""
        key = certificate.id.key
        issuer = certificate.actual_issuer
        validity = life_of(certificate)
        if key in self.asked or issuer in self._silent or validity is None:
            return None
        polling_since = max(self._began, self._heard.get(issuer, self._began))
        state = self._state.renewal(certificate).at(self._clock.now())
        if state.ask_at is not None:
            at = state.ask_at
        elif certificate.issued_at > milliseconds(polling_since - _NEW):
            at = polling_since
        else:  # spread out the certificates that have never been polled
            at = polling_since + _RARELY * spread(f"ask {key}")
        at = max(at, self._held.get(key, at))
        return at if at < validity.end else None

    def add(self, certificate: Certificate) -> None:
        """Queue a certificate for fetching its renewal window."""
        self.asked.add(certificate.actual_issuer, certificate.id.key)

    def start(self, nursery: trio.Nursery, finished: Callable[[str], None]) -> None:
        """Start the queued polls, within each CA's concurrency limit, and call `on_finished` with each key.

        `on_finished` is also called for every certificate of a CA that has added ARI support, so that it gets
        scheduled.
        """
        now = self._clock.now()
        for issuer, until in tuple(self._silent.items()):
            if until <= now:
                self._silent[issuer] = now + _RARELY
                nursery.start_soon(self._look_again, issuer, finished)
        self.asked.start(nursery, partial(self._work, finished))

    async def _work(self, finished: Callable[[str], None], key: str) -> None:
        try:
            await self._ask(key)
        except AcmeManagerError as error:  # this node is no longer the leader
            _log.warning(
                "the CA's suggested renewal window (ARI) was not saved; the current renewal date stays. "
                "No action is needed",
                key=key,
                error=str(error),
            )
            self._held[key] = self._clock.now() + _RARELY
        except Exception:  # noqa: BLE001 a bug or an unexpected record must not stop the renewals
            _log.exception(
                "the CA's suggested renewal window (ARI) was not fetched because of an internal error; the current "
                "renewal date stays. Please report this as a bug",
                key=key,
            )
            self._held[key] = self._clock.now() + _RARELY
        finished(key)

    async def _look_again(self, issuer: str, finished: Callable[[str], None]) -> None:
        """Check whether a CA has added ARI support."""
        try:
            issuer_info = await self._issuers.facts_of(issuer, _PATIENCE)
        except Exception:  # noqa: BLE001 a bug must not stop the renewals
            _log.exception(
                "could not determine whether the CA supports renewal information (ARI), will retry. "
                "Please report this as a bug",
                issuer=issuer,
            )
            return
        if issuer_info and issuer_info.renewal_info:
            del self._silent[issuer]
            self._heard[issuer] = self._clock.now()
            async for certificate in self._state.certificates.each():
                if certificate.actual_issuer == issuer:
                    finished(certificate.key)

    async def _ask(self, key: str) -> None:
        certificate = self._state.certificates.get(key)
        if certificate is None:
            return
        issuer = certificate.actual_issuer
        if issuer in self._silent:
            return
        fingerprint = certificate.fingerprint
        ari_id = self._state.renewal(certificate).ari_id
        try:
            with trio.fail_after(_PATIENCE) as scope:
                ca = self._issuers.get(issuer)
                if not (await ca.facts(scope.deadline)).renewal_info:
                    self._silent[issuer] = self._clock.now() + _RARELY
                    return
                ari_id = ari_id or await self._id_of(certificate)
                info = await ca.renewal_info(ari_id, scope.deadline) if ari_id else None
        except (AcmeManagerError, trio.TooSlowError) as error:
            renewal = self._state.renewal(certificate)
            delay = timedelta(seconds=_PAUSES.after(renewal.ask_failures)) * (1 + 0.1 * spread(key))
            reason = str(error) or f"no response within {_PATIENCE:g} s"
            level = logging.DEBUG if renewal.ask_failures else logging.INFO
            _log.log(
                level,
                "the CA's suggested renewal window (ARI) was not fetched; the current renewal date stays. "
                "The CA will be asked again later",
                key=key,
                issuer=issuer,
                error=reason,
                again_in=delay.total_seconds(),
            )
            changes = {"ask_at": self._clock.now() + delay, "ask_failures": renewal.ask_failures + 1}
            self._keep(key, fingerprint, {"ari_id": ari_id, **changes})
            return
        if info is not None:
            self._learn(key, fingerprint, ari_id, info, issuer)
        else:
            ask_at = self._clock.now() + 4 * _RARELY * (1 + 0.1 * spread(key))
            self._keep(key, fingerprint, {"ari_id": ari_id, "ask_at": ask_at, "ari": None})

    async def _id_of(self, certificate: Certificate) -> str:
        """Return a certificate's ARI identifier; empty if it has none or was just replaced. Raises IssuanceFailed."""
        stored, _ = await self._store.read_version(certificate.id)
        if stored is None or stored.certificate.fingerprint != certificate.fingerprint:
            return ""
        try:
            return certificate_id(stored.cert)
        except ValueError as error:
            raise IssuanceFailed(f"not a certificate: {error}") from error

    def _learn(self, key: str, leaf: str, id: str, info: RenewalInfo, issuer: str) -> None:
        ari = Suggestion(start=info.start, end=info.end, explanation=info.explanation)
        renewal = self._state.renewals.get(key)
        previous = renewal.of(leaf).ari if renewal else None
        if previous is not None and previous != ari:
            _log.info(
                "the CA changed its suggested renewal window (ARI). No action is needed",
                key=key,
                start=ari.start,
                end=ari.end,
                explanation=ari.explanation,
            )
        if previous is not None and ari.end < previous.start:
            self._moved(issuer)
        wait = timedelta(seconds=info.ask_again) * (1 + 0.1 * spread(f"{key} {leaf}"))
        self._keep(key, leaf, {"ari_id": id, "ari": ari, "ask_at": self._clock.now() + wait, "ask_failures": 0})

    def _keep(self, key: str, leaf: str, changes: dict[str, object]) -> None:
        certificate = self._state.certificates.get(key)
        if certificate is None or certificate.fingerprint != leaf:
            return  # replaced in the meantime
        now = self._clock.now()
        renewal: RenewalState = self._state.renewal(certificate).at(now)
        self._state.publish_renewal(key, replace(renewal, noted_at=now, **changes))


_DAY = 86400.0
_EARLY_CHECK_PAUSES_SECONDS = (15.0, 45.0, 240.0)  # after a restore, the CRL takes a while to return
_SETTLE = 3600.0  # a new leader has more urgent work to do first
_SMALL = 100_000  # parsed in a few milliseconds; larger CRLs go to a thread
_GOOD = "good"
_REVOKED = "revoked"
_UNKNOWN = "unknown"
_RESULTS = (_GOOD, _REVOKED, _UNKNOWN)

Fetch = Callable[[str, IssuerConfig, Mapping[str, str]], Awaitable[bytes]]


class _Source(msgspec.Struct, frozen=True):
    """The CRL URLs named in an issuer's certificates, and the public key that signs both the certificates and the CRL.

    Certificates of a private CA may have no URL.
    """

    issuer: str
    urls: tuple[str, ...]
    key: bytes


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CrlWorker:
    """Checks the CRLs of CAs without ARI once a day, and schedules the renewal of revoked certificates.

    A CRL that can't be fetched or has expired is ignored until the next day.
    """

    base: Base
    store: CertificateStore
    revoked: RevokedSerials
    results: Counter
    fetch: Fetch = fetch_crl
    check_now: Bell = attrs.field(factory=Bell)

    @staticmethod
    def counter(registry: CollectorRegistry) -> Counter:
        """Create the metric for `result_counter`."""
        help_text = (
            "Revocation checks against the CRL of CAs without renewal information (ARI), by result: good, revoked "
            "or unknown"
        )
        return Counter(f"{PREFIX}_crl_lookups", help_text, ["issuer", "result"], registry=registry)

    async def __call__(self) -> None:
        """Check the CRLs at intervals. Never returns."""
        from_zero(self.results, self.base.issuers.names(), _RESULTS)
        with trio.move_on_after(_SETTLE):
            await self._wait_until_needed()
        await self.base.duties.leading.worker(_DAY, "revocation lists", self.run_once, self.check_now)()

    async def _wait_until_needed(self) -> None:
        """Return once a check is requested, or a private CA has revoked a current certificate, as after a restore."""
        for delay in _EARLY_CHECK_PAUSES_SECONDS:
            with trio.move_on_after(delay):
                await self.check_now.wait()
                return
            if await self._private_crl_lists_current_certificate():
                return
        await self.check_now.wait()

    async def _private_crl_lists_current_certificate(self) -> bool:
        """Compare only serial numbers, which needs no certificate from storage."""
        serials: dict[str, set[str]] = {}
        for name in filter(self.base.issuers.is_private_ca, self.base.issuers.names()):
            with suppress(AcmeManagerError, ValueError):  # the issuer's health check reports that
                trust = await self.base.issuers.get(name).trust()
                if trust:
                    serials[name] = await aside(len(trust.revoked) > _SMALL, _serials_in, trust.revoked)
        if any(serials.values()):
            async for certificate in self.base.state.certificates.each():
                is_listed = plain_serial(certificate.serial) in serials.get(certificate.actual_issuer, ())
                if is_listed and self._may_be_revoked(certificate):
                    return True
        return False

    async def run_once(self) -> Figures:
        """Fetch each CRL once, and look up all its certificates. Raises StorageUnavailable, StorageDenied."""
        counts = dict.fromkeys(_RESULTS, 0)
        for source, certificates in (await self._sources()).items():
            revocations = await self._revoked_in(source, certificates)
            for serial, certificate in certificates.items():
                if revocations is None:
                    result = _UNKNOWN
                elif serial in revocations:
                    result = _REVOKED
                else:
                    result = _GOOD
                self.results.labels(source.issuer, result).inc()
                counts[result] += 1
                if revocations and serial in revocations:
                    await self._mark(certificate, revocations[serial])
        return counts

    async def _sources(self) -> Mapping[_Source, Mapping[int, Certificate]]:
        """Return the certificates to check, by CRL source and serial number."""
        candidates = [
            certificate
            async for certificate in self.base.state.certificates.each()
            if self._may_be_revoked(certificate)
        ]
        issuers_without_ari = {
            name
            for name in {certificate.actual_issuer for certificate in candidates}
            if await self.base.issuers.is_silent(name)
        }
        private_issuers = {
            name for name, config in self.base.context.settings.issuers.items() if config.type == VAULT_PKI
        }
        by_source = defaultdict[_Source, dict[int, Certificate]](dict)
        for certificate in candidates:
            if certificate.actual_issuer in issuers_without_ari:
                stored, _ = await self.store.read_version(certificate.id)
                for source, serial in _sources_of(stored) if stored else ():
                    if source.urls or source.issuer in private_issuers:
                        by_source[source][serial] = certificate
        return by_source

    def _may_be_revoked(self, one: Certificate) -> bool:
        """Return True if the CA may have revoked a certificate unnoticed. Our own revocations are deleted or marked."""
        validity = life_of(one)
        now = self.base.clock.now()
        suggestion = self.base.state.renewal(one).ari
        return not one.revoked_at and validity is not None and validity.end > now and suggestion is None

    async def _revoked_in(self, source: _Source, serials: Collection[int]) -> Mapping[int, Revocation] | None:
        """Return which of these certificates were revoked; None if no CRL can be read."""
        config = self.base.context.settings.issuers.get(source.issuer)
        if config is None:
            return None
        for url in source.urls or ("",):
            try:
                if url:
                    crl = await self.fetch(url, config, self.base.context.settings.environ)
                else:
                    crl = await self._list_of(source)
                return await aside(len(crl) > _SMALL, revoked_in, crl, source.key, serials, self.base.clock.now())
            except (AcmeManagerError, ValueError) as error:
                _log.warning(
                    "the CA's CRL can't be read, so revoked certificates may go unnoticed. "
                    "If this persists, check that this node can download the CRL",
                    issuer=source.issuer,
                    url=url,
                    error=str(error),
                )
        return None

    async def _list_of(self, source: _Source) -> bytes:
        """Return the CRL (DER) of a private CA. Raises ValueError if it has none, and the errors of `Issuer.trust`."""
        trust = await self.base.issuers.get(source.issuer).trust()
        key = cast("Any", load_der_public_key(source.key))
        pems = REVOKED.findall(trust.revoked) if trust else ()
        for pem in pems:
            crl = x509.load_pem_x509_crl(pem.encode())
            if crl.is_signature_valid(key):
                return crl.public_bytes(Encoding.DER)
        raise ValueError("the private CA has no CRL")

    async def _mark(self, revoked: Certificate, how: Revocation) -> None:
        """Schedule the renewal of a revoked certificate, unless it was renewed meanwhile. A leaked key is not reused.

        Raises StorageUnavailable, StorageDenied, NotLeader, NoQuorum, OutcomeUnknown.
        """
        stored, _ = await self.store.read_version(revoked.id)
        current = self.base.state.certificates.get(revoked.key)
        if stored is None or current is None or current.fingerprint != revoked.fingerprint:
            return
        issuer = revoked.actual_issuer
        revoked_at = how.at
        _log.warning(
            "certificate revoked by its CA, scheduling a replacement. Act only if leaked=true: the private key is "
            "then compromised, so also replace other certificates that use that key",
            key=revoked.key,
            issuer=issuer,
            revoked=revoked_at,
            leaked=how.leaked,
        )
        if how.leaked:
            self.revoked.note_leaked(stored)
        suggestion = Suggestion(start=revoked_at, end=revoked_at + timedelta(seconds=1), revoked=True)
        self.base.state.publish_renewal(revoked.key, replace(self.base.state.renewal(current), ari=suggestion))
        if self.base.issuers.is_private_ca(issuer) and current.csr and not current.acme_account:
            require_new_key(self.base, current, "the private CA has revoked the certificate")


def _serials_in(crls: str) -> set[str]:
    return {f"{serial:x}" for crl in parse_crl_bundle(crls) for serial in crl.serials()}


def _sources_of(stored: StoredCertificate) -> Iterator[tuple[_Source, int]]:
    """Yield a certificate's CRL source and serial number; nothing if it has no chain."""
    try:
        leaf, *chain = x509.load_pem_x509_certificates(f"{stored.cert}\n{stored.ca_issuer}".encode())
        urls = tuple(url for url in describe_chain(stored.cert)[0].crl_urls if url.lower().startswith("http"))
    except ValueError:  # edited manually
        return
    issuer_keys = [spki(ca_certificate) for ca_certificate in chain if ca_certificate.subject == leaf.issuer]
    if issuer_keys:
        yield _Source(stored.certificate.actual_issuer, urls, issuer_keys[0]), leaf.serial_number
