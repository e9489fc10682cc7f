"""What CAs want renewed: their renewal information (ARI, RFC 9773), asked for when they say, and else their CRLs."""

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

_AT_ONCE = 8  # concurrent requests to one CA
_PATIENCE = 60.0  # seconds per request
_NEW = timedelta(minutes=10)  # certificates issued more recently than this are asked about at once
_RARELY = timedelta(hours=6)  # the longest pause after errors, and how often to check whether a CA supports ARI by now
_PAUSES = Pauses(60.0, _RARELY.total_seconds())


# windows that a CA moves ahead, and the seconds in which that is about more than one
_MANY = 10
_AT_A_TIME = 3600.0
_TOLD_FOR = 86400.0  # seconds after the last of them


class MovedWindows(msgspec.Struct, frozen=True, kw_only=True):
    """What a CA has moved ahead: how many, when the latest came, and since when that were many. In Unix seconds."""

    number: int = 0
    latest: tuple[float, ...] = ()  # at most _MANY
    many_since: float = 0.0

    def tells(self, now: float) -> bool:
        """Return whether people should know."""
        return bool(self.many_since) and waits(self.latest[-1] + _TOLD_FOR, now, _TOLD_FOR)

    def with_one(self, now: float) -> MovedWindows:
        """Return it with another one."""
        if self.latest and not waits(self.latest[-1] + _TOLD_FOR, now, _TOLD_FOR):
            return MovedWindows().with_one(now)
        latest = (*self.latest, now)[-_MANY:]
        many = len(latest) == _MANY and now - latest[0] <= _AT_A_TIME
        return MovedWindows(number=self.number + 1, latest=latest, many_since=self.many_since or many * now)


def moved_windows(shared: SharedMap) -> Entries[MovedWindows]:
    """Return what every node knows of moved renewal windows, by issuer."""
    return Entries(shared, "windows/", MovedWindows)


def note_moved(shared: SharedMap, clock: Clock, counter: Counter, issuer: str) -> None:
    """As the leader, note another window that a CA has moved ahead. Raises NotLeader, NoQuorum."""
    counter.labels(issuer).inc()
    known = moved_windows(shared)
    known.put(issuer, (known.get(issuer) or MovedWindows()).with_one(clock.now().timestamp()))


class AriPolling:
    """Fetches renewal windows and stores them in the state. CAs that don't support ARI are left alone."""

    def __init__(
        self, state: State, store: CertificateStore, issuers: Issuers, clock: Clock, moved: Callable[[str], None]
    ) -> None:
        self._state = state
        self._store = store
        self._issuers = issuers
        self._clock = clock
        self._moved = moved  # is called for each window that a CA moves ahead
        self._began = clock.now()
        self.asked = AtEachCa(lambda _issuer: _AT_ONCE)  # who waits for an answer, or for their turn
        self._held: dict[str, datetime] = {}  # certificates that could not be asked about, and when to retry
        self._silent: dict[str, datetime] = {}  # CAs without ARI support, and when to check them again
        self._heard: dict[str, datetime] = {}  # CAs that were silent, and when they were found to support ARI

    def begin(self) -> None:
        """Start afresh: this node has become the leader."""
        self.asked.clear()
        self.forget_times()

    def forget_times(self) -> None:
        """Determine anew when to ask whom: by another clock than before."""
        self._began = self._clock.now()
        self._held.clear()
        self._heard.clear()
        self._silent = dict.fromkeys(self._silent, self._began)

    def when(self, certificate: Certificate) -> datetime | None:
        """Return when to ask about a certificate; None if there is no point, or if that is already pending."""
        key = certificate.id.key
        issuer = certificate.actual_issuer
        life = life_of(certificate)
        if key in self.asked or issuer in self._silent or life is None:
            return None
        began = max(self._began, self._heard.get(issuer, self._began))
        state = self._state.renewal(certificate).at(self._clock.now())
        if state.ask_at is not None:
            at = state.ask_at
        elif certificate.issued_at > milliseconds(began - _NEW):
            at = began
        else:  # spread out many certificates that have never been asked about
            at = began + _RARELY * spread(f"ask {key}")
        at = max(at, self._held.get(key, at))
        return at if at < life.end else None

    def add(self, certificate: Certificate) -> None:
        """Ask about a certificate soon."""
        self.asked.add(certificate.actual_issuer, certificate.id.key)

    def start(self, nursery: trio.Nursery, finished: Callable[[str], None]) -> None:
        """Ask about waiting certificates, within each CA's limit of concurrent requests; call `finished` with each key.

        It is also called for every certificate of a CA that is found to support ARI by now, as they can be asked about.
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
        """Check whether a CA supports ARI by now."""
        try:
            facts = await self._issuers.facts_of(issuer, _PATIENCE)
        except Exception:  # noqa: BLE001 a bug must not stop the renewals
            _log.exception(
                "could not determine whether the CA supports renewal information (ARI), will retry. "
                "Please report this as a bug",
                issuer=issuer,
            )
            return
        if facts and facts.renewal_info:
            del self._silent[issuer]
            self._heard[issuer] = self._clock.now()
            async for certificate in self._state.certificates.each():
                if certificate.actual_issuer == issuer:
                    finished(certificate.key)

    async def _ask(self, key: str) -> None:
        certificate = self._state.certificates.get(key)
        if certificate is None or (issuer := certificate.actual_issuer) in self._silent:
            return
        leaf = certificate.fingerprint
        id = self._state.renewal(certificate).ari_id
        try:
            with trio.fail_after(_PATIENCE) as scope:
                ca = self._issuers.get(issuer)
                if not (await ca.facts(scope.deadline)).renewal_info:
                    self._silent[issuer] = self._clock.now() + _RARELY
                    return
                id = id or await self._id_of(certificate)
                info = await ca.renewal_info(id, scope.deadline) if id else None
        except (AcmeManagerError, trio.TooSlowError) as error:
            known = self._state.renewal(certificate)
            pause = timedelta(seconds=_PAUSES.after(known.ask_failures)) * (1 + 0.1 * spread(key))
            said = str(error) or f"no response within {_PATIENCE:g} s"
            level = logging.DEBUG if known.ask_failures else logging.INFO
            _log.log(
                level,
                "the CA's suggested renewal window (ARI) was not fetched; the current renewal date stays. "
                "The CA will be asked again later",
                key=key,
                issuer=issuer,
                error=said,
                again_in=pause.total_seconds(),
            )
            changes = {"ask_at": self._clock.now() + pause, "ask_failures": known.ask_failures + 1}
            self._keep(key, leaf, {"ari_id": id, **changes})
            return
        if info is not None:
            self._learn(key, leaf, id, info, issuer)
        else:
            ask_at = self._clock.now() + 4 * _RARELY * (1 + 0.1 * spread(key))
            self._keep(key, leaf, {"ari_id": id, "ask_at": ask_at, "ari": None})

    async def _id_of(self, certificate: Certificate) -> str:
        """Return a certificate's identifier; empty if it has none, or has just been replaced. Raises IssuanceFailed."""
        stored, _ = await self._store.read_version(certificate.id)
        if stored is None or stored.certificate.fingerprint != certificate.fingerprint:
            return ""
        try:
            return certificate_id(stored.cert)
        except ValueError as error:
            raise IssuanceFailed(f"not a certificate: {error}") from error

    def _learn(self, key: str, leaf: str, id: str, info: RenewalInfo, issuer: str) -> None:
        ari = Suggestion(start=info.start, end=info.end, explanation=info.explanation)
        known = self._state.renewals.get(key)
        before = known.of(leaf).ari if known else None
        if before is not None and before != ari:
            _log.info(
                "the CA changed its suggested renewal window (ARI). No action is needed",
                key=key,
                start=ari.start,
                end=ari.end,
                explanation=ari.explanation,
            )
        if before is not None and ari.end < before.start:
            self._moved(issuer)
        wait = timedelta(seconds=info.ask_again) * (1 + 0.1 * spread(f"{key} {leaf}"))
        self._keep(key, leaf, {"ari_id": id, "ari": ari, "ask_at": self._clock.now() + wait, "ask_failures": 0})

    def _keep(self, key: str, leaf: str, changes: dict[str, object]) -> None:
        certificate = self._state.certificates.get(key)
        if certificate is None or certificate.fingerprint != leaf:
            return  # replaced in the meantime
        now = self._clock.now()
        known: RenewalState = self._state.renewal(certificate).at(now)
        self._state.publish_renewal(key, replace(known, noted_at=now, **changes))


_DAY = 86400.0
_EARLY_CHECK_PAUSES_SECONDS = (15.0, 45.0, 240.0)  # after a restore, the CRL takes a while to return
_SETTLE = 3600.0  # seconds; a new leader has more urgent things to do first
_SMALL = 100_000  # bytes of a CRL, which takes a few milliseconds
_GOOD, _REVOKED, _UNKNOWN = _RESULTS = "good", "revoked", "unknown"

Fetch = Callable[[str, IssuerConfig, Mapping[str, str]], Awaitable[bytes]]


class _Source(msgspec.Struct, frozen=True):
    """Where certificates of an issuer say that their CRL is, and the public key that has signed them and it.

    Those of a CA of the house need not say it.
    """

    issuer: str
    urls: tuple[str, ...]
    key: bytes


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CrlWorker:
    """Looks once a day into the CRLs of CAs without renewal information. What is revoked there is renewed.

    A CRL that can't be fetched, or has expired, says nothing: the next day, there may be another.
    """

    base: Base
    store: CertificateStore
    revoked: RevokedSerials
    results: Counter
    fetch: Fetch = fetch_crl
    check_now: Bell = attrs.field(factory=Bell)

    @staticmethod
    def counter(registry: CollectorRegistry) -> Counter:
        """Create the metric for `results`."""
        told = (
            "Revocation checks against the CRL of CAs without renewal information (ARI), by result: good, revoked "
            "or unknown"
        )
        return Counter(f"{PREFIX}_crl_lookups", told, ["issuer", "result"], registry=registry)

    async def __call__(self) -> None:
        """Look at intervals. Never returns."""
        from_zero(self.results, self.base.issuers.names(), _RESULTS)
        with trio.move_on_after(_SETTLE):
            await self._wait_until_needed()
        await self.base.duties.leading.worker(_DAY, "revocation lists", self.run_once, self.check_now)()

    async def _wait_until_needed(self) -> None:
        """Return once a check is requested, or a private CA has revoked a current certificate, as after a restore."""
        for pause in _EARLY_CHECK_PAUSES_SECONDS:
            with trio.move_on_after(pause):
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
                if trust := await self.base.issuers.get(name).trust():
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
            found = await self._revoked_in(source, certificates)
            for serial, one in certificates.items():
                result = _UNKNOWN if found is None else _REVOKED if serial in found else _GOOD
                self.results.labels(source.issuer, result).inc()
                counts[result] += 1
                if found and serial in found:
                    await self._mark(one, found[serial])
        return counts

    async def _sources(self) -> Mapping[_Source, Mapping[int, Certificate]]:
        """Return where to look, and for which certificates, by serial number."""
        wanted = [one async for one in self.base.state.certificates.each() if self._may_be_revoked(one)]
        silent = {name for name in {one.actual_issuer for one in wanted} if await self.base.issuers.is_silent(name)}
        house = {name for name, one in self.base.context.settings.issuers.items() if one.type == VAULT_PKI}
        found = defaultdict[_Source, dict[int, Certificate]](dict)
        for one in wanted:
            if one.actual_issuer in silent:
                stored, _ = await self.store.read_version(one.id)
                for source, serial in _sources_of(stored) if stored else ():
                    if source.urls or source.issuer in house:
                        found[source][serial] = one
        return found

    def _may_be_revoked(self, one: Certificate) -> bool:
        """Return whether its CA may have revoked it without a word. What we have revoked is gone by then, or marked."""
        life = life_of(one)
        now = self.base.clock.now()
        said = self.base.state.renewal(one).ari
        return not one.revoked_at and life is not None and life.end > now and said is None

    async def _revoked_in(self, source: _Source, serials: Collection[int]) -> Mapping[int, Revocation] | None:
        """Return which of these certificates were revoked; None if no CRL can be read."""
        config = self.base.context.settings.issuers.get(source.issuer)
        if config is None:
            return None
        for url in source.urls or ("",):
            try:
                crl = await (
                    self.fetch(url, config, self.base.context.settings.environ) if url else self._list_of(source)
                )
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
        """Return the CRL of a CA of the house. Raises ValueError if it has none, and as `Issuer.trust`."""
        trust = await self.base.issuers.get(source.issuer).trust()
        key = cast("Any", load_der_public_key(source.key))
        for one in REVOKED.findall(trust.revoked) if trust else ():
            if (crl := x509.load_pem_x509_crl(one.encode())).is_signature_valid(key):
                return crl.public_bytes(Encoding.DER)
        raise ValueError("the private CA has no CRL")

    async def _mark(self, revoked: Certificate, how: Revocation) -> None:
        """Have a certificate renewed, unless that has happened meanwhile: with another key if others know this one.

        Raises StorageUnavailable, StorageDenied, NotLeader, NoQuorum, OutcomeUnknown.
        """
        stored, _ = await self.store.read_version(revoked.id)
        present = self.base.state.certificates.get(revoked.key)
        if stored is None or present is None or present.fingerprint != revoked.fingerprint:
            return
        issuer = revoked.actual_issuer
        at = how.at
        _log.warning(
            "certificate revoked by its CA, scheduling a replacement. Act only if leaked=true: the private key is "
            "then compromised, so also replace other certificates that use that key",
            key=revoked.key,
            issuer=issuer,
            revoked=at,
            leaked=how.leaked,
        )
        if how.leaked:
            self.revoked.note_leaked(stored)
        said = Suggestion(start=at, end=at + timedelta(seconds=1), revoked=True)
        self.base.state.publish_renewal(revoked.key, replace(self.base.state.renewal(present), ari=said))
        if self.base.issuers.is_private_ca(issuer) and present.csr and not present.acme_account:
            require_new_key(self.base, present, "the private CA has revoked the certificate")


def _serials_in(crls: str) -> set[str]:
    return {f"{serial:x}" for crl in parse_crl_bundle(crls) for serial in crl.serials()}


def _sources_of(stored: StoredCertificate) -> Iterator[tuple[_Source, int]]:
    """Yield where to look for a certificate, and its serial number: nothing if it has no chain."""
    try:
        leaf, *chain = x509.load_pem_x509_certificates(f"{stored.cert}\n{stored.ca_issuer}".encode())
        urls = tuple(url for url in describe_chain(stored.cert)[0].crl_urls if url.lower().startswith("http"))
    except ValueError:  # edited by hand
        return
    keys = [spki(one) for one in chain if one.subject == leaf.issuer]
    if keys:
        yield _Source(stored.certificate.actual_issuer, urls, keys[0]), leaf.serial_number
