"""Finds out which certificates a CA wants renewed, from its renewal information (ARI, RFC 9773)."""

from __future__ import annotations

import logging
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial

import msgspec
import structlog
import trio
from msgspec.structs import replace
from prometheus_client import Counter

from acme_manager.common.errors import AcmeManagerError, IssuanceFailed
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import SharedMap
from acme_manager.common.ports.issuance import RenewalInfo
from acme_manager.common.util.backoff import Backoff
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import compute_ari_certificate_id
from acme_manager.domain.clock_skew import should_wait_until
from acme_manager.domain.renewal.plan import (
    AriRenewalWindow,
    RenewalState,
    compute_jitter_fraction,
    get_validity_period,
)
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.runtime.queues import PerIssuerWorkQueue
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.services.state.tables import SharedMapRecords

_log = structlog.get_logger(__name__)

_MAX_CONCURRENT_REQUESTS_PER_CA = 8
_REQUEST_TIMEOUT_SECONDS = 60.0
_RECENTLY_ISSUED_AGE = timedelta(minutes=10)  # younger certificates are polled immediately
_SLOW_POLL_INTERVAL = timedelta(hours=6)  # maximum backoff, and interval for rechecking whether a CA supports ARI
_POLL_BACKOFF = Backoff(60.0, _SLOW_POLL_INTERVAL.total_seconds())


# An alert is raised if a CA moves this many renewal windows forward within this period.
_MOVED_WINDOWS_ALERT_COUNT = 10
_MOVED_WINDOWS_PERIOD_SECONDS = 3600.0
_ALERT_DURATION_SECONDS = 86400.0  # counted from the last moved window


class MovedRenewalWindows(msgspec.Struct, frozen=True, kw_only=True):
    """Counts the renewal windows that a CA has moved forward. Times are in Unix seconds.

    `latest` has the times of the most recent moves. `many_since` is when the alert threshold was reached, or 0.
    """

    number: int = 0
    latest: tuple[float, ...] = ()  # at most _MOVED_WINDOWS_ALERT_COUNT
    many_since: float = 0.0

    def should_alert(self, unix_now: float) -> bool:
        """Return True if the alert threshold was reached and the last move is recent."""
        return bool(self.many_since) and should_wait_until(
            self.latest[-1] + _ALERT_DURATION_SECONDS, unix_now, _ALERT_DURATION_SECONDS
        )

    def with_additional_move(self, unix_now: float) -> MovedRenewalWindows:
        """Return a copy that counts one more move at `unix_now`. The count restarts if the last move is too old."""
        if self.latest and not should_wait_until(
            self.latest[-1] + _ALERT_DURATION_SECONDS, unix_now, _ALERT_DURATION_SECONDS
        ):
            return MovedRenewalWindows().with_additional_move(unix_now)
        latest = (*self.latest, unix_now)[-_MOVED_WINDOWS_ALERT_COUNT:]
        is_above_threshold = (
            len(latest) == _MOVED_WINDOWS_ALERT_COUNT and unix_now - latest[0] <= _MOVED_WINDOWS_PERIOD_SECONDS
        )
        many_since = self.many_since or (unix_now if is_above_threshold else 0.0)
        return MovedRenewalWindows(number=self.number + 1, latest=latest, many_since=many_since)


def moved_window_entries(shared: SharedMap) -> SharedMapRecords[MovedRenewalWindows]:
    """Return the shared table of moved renewal windows, by issuer."""
    return SharedMapRecords(shared, "windows/", MovedRenewalWindows)


def record_moved_window(shared: SharedMap, clock: Clock, counter: Counter, issuer: str) -> None:
    """As the leader, record that a CA has moved a renewal window forward. Raises NotLeader, NoQuorum."""
    counter.labels(issuer).inc()
    entries = moved_window_entries(shared)
    entries.put(issuer, (entries.get(issuer) or MovedRenewalWindows()).with_additional_move(clock.now().timestamp()))


class AriPoller:
    """Fetches renewal windows and stores them in the state. CAs that don't support ARI are left alone."""

    def __init__(
        self,
        state: ClusterState,
        store: CertificateStore,
        issuers: IssuerRegistry,
        clock: Clock,
        on_window_moved: Callable[[str], None],
    ) -> None:
        self._state = state
        self._store = store
        self._issuers = issuers
        self._clock = clock
        self._on_window_moved = on_window_moved  # called with the issuer for each window moved forward
        self._started_at = clock.now()
        # Keys that are queued or being fetched.
        self.pending = PerIssuerWorkQueue(lambda _issuer: _MAX_CONCURRENT_REQUESTS_PER_CA)
        self._retry_not_before: dict[str, datetime] = {}  # by key, after an internal failure
        self._issuers_without_ari: dict[str, datetime] = {}  # and when to check them again
        self._ari_supported_since: dict[str, datetime] = {}  # for CAs that added ARI support later

    def reset_for_new_term(self) -> None:
        """Start afresh: this node has become the leader."""
        self.pending.clear()
        self.reset_schedule()

    def reset_schedule(self) -> None:
        """Discard all poll times, since the clock or the leader has changed."""
        self._started_at = self._clock.now()
        self._retry_not_before.clear()
        self._ari_supported_since.clear()
        self._issuers_without_ari = dict.fromkeys(self._issuers_without_ari, self._started_at)

    def next_poll_time(self, certificate: Certificate) -> datetime | None:
        """Return when to fetch a certificate's renewal window; None if that is pointless or already pending."""
        key = certificate.id.key
        issuer = certificate.actual_issuer
        validity = get_validity_period(certificate)
        if key in self.pending or issuer in self._issuers_without_ari or validity is None:
            return None
        polling_since = max(self._started_at, self._ari_supported_since.get(issuer, self._started_at))
        state = self._state.get_renewal_state(certificate).without_future_attempts(self._clock.now())
        if state.is_revoked:
            return None
        if state.ask_at is not None:
            at = state.ask_at
        elif certificate.issued_at > to_unix_milliseconds(polling_since - _RECENTLY_ISSUED_AGE):
            at = polling_since
        else:  # spread out the certificates that have never been polled
            at = polling_since + _SLOW_POLL_INTERVAL * compute_jitter_fraction(f"ask {key}")
        at = max(at, self._retry_not_before.get(key, at))
        return at if at < validity.end else None

    def queue_poll(self, certificate: Certificate) -> None:
        """Queue a certificate for fetching its renewal window."""
        self.pending.add(certificate.actual_issuer, certificate.id.key)

    def start_queued_polls(self, nursery: trio.Nursery, on_finished: Callable[[str], None]) -> None:
        """Start the queued polls, within each CA's concurrency limit, and call `on_finished` with each key.

        `on_finished` is also called for every certificate of a CA that has added ARI support, so that it gets
        scheduled.
        """
        now = self._clock.now()
        for issuer, until in tuple(self._issuers_without_ari.items()):
            if until <= now:
                self._issuers_without_ari[issuer] = now + _SLOW_POLL_INTERVAL
                nursery.start_soon(self._recheck_ari_support, issuer, on_finished)
        self.pending.start_workers(nursery, partial(self._poll_and_log_errors, on_finished))

    async def _poll_and_log_errors(self, on_finished: Callable[[str], None], key: str) -> None:
        try:
            await self._fetch_renewal_window(key)
        except AcmeManagerError as error:  # this node is no longer the leader
            _log.warning(
                "the CA's suggested renewal window (ARI) was not saved; the current renewal date stays. "
                "No action is needed",
                key=key,
                error=str(error),
            )
            self._retry_not_before[key] = self._clock.now() + _SLOW_POLL_INTERVAL
        except Exception:  # noqa: BLE001 a bug or an unexpected record must not stop the renewals
            _log.exception(
                "the CA's suggested renewal window (ARI) was not fetched because of an internal error; the current "
                "renewal date stays. Please report this as a bug",
                key=key,
            )
            self._retry_not_before[key] = self._clock.now() + _SLOW_POLL_INTERVAL
        on_finished(key)

    async def _recheck_ari_support(self, issuer: str, on_finished: Callable[[str], None]) -> None:
        """Check whether a CA has added ARI support."""
        try:
            issuer_info = await self._issuers.try_fetch_info(issuer, _REQUEST_TIMEOUT_SECONDS)
        except Exception:  # noqa: BLE001 a bug must not stop the renewals
            _log.exception(
                "could not determine whether the CA supports renewal information (ARI), will retry. "
                "Please report this as a bug",
                issuer=issuer,
            )
            return
        if issuer_info and issuer_info.renewal_info:
            del self._issuers_without_ari[issuer]
            self._ari_supported_since[issuer] = self._clock.now()
            async for certificate in self._state.certificates.iter_records_cooperatively():
                if certificate.actual_issuer == issuer:
                    on_finished(certificate.key)

    async def _fetch_renewal_window(self, key: str) -> None:
        certificate = self._state.certificates.get(key)
        if certificate is None:
            return
        issuer = certificate.actual_issuer
        if issuer in self._issuers_without_ari:
            return
        fingerprint = certificate.fingerprint
        ari_id = self._state.get_renewal_state(certificate).ari_id
        try:
            with trio.fail_after(_REQUEST_TIMEOUT_SECONDS) as scope:
                ca = self._issuers.get(issuer)
                if not (await ca.fetch_metadata(scope.deadline)).renewal_info:
                    self._issuers_without_ari[issuer] = self._clock.now() + _SLOW_POLL_INTERVAL
                    return
                ari_id = ari_id or await self._read_ari_id(certificate)
                info = await ca.fetch_renewal_info(ari_id, scope.deadline) if ari_id else None
        except (AcmeManagerError, trio.TooSlowError) as error:
            renewal = self._state.get_renewal_state(certificate)
            delay = timedelta(seconds=_POLL_BACKOFF.get_delay(renewal.ask_failures)) * (
                1 + 0.1 * compute_jitter_fraction(key)
            )
            reason = str(error) or f"no response within {_REQUEST_TIMEOUT_SECONDS:g} s"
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
            self._update_renewal_state(key, fingerprint, {"ari_id": ari_id, **changes})
            return
        if info is not None:
            self._record_renewal_window(key, fingerprint, ari_id, info, issuer)
        else:
            ask_at = self._clock.now() + 4 * _SLOW_POLL_INTERVAL * (1 + 0.1 * compute_jitter_fraction(key))
            self._update_renewal_state(key, fingerprint, {"ari_id": ari_id, "ask_at": ask_at, "ari": None})

    async def _read_ari_id(self, certificate: Certificate) -> str:
        """Return a certificate's ARI identifier; empty if it has none or was just replaced. Raises IssuanceFailed."""
        stored, _ = await self._store.read_version(certificate.id)
        if stored is None or stored.certificate.fingerprint != certificate.fingerprint:
            return ""
        try:
            return compute_ari_certificate_id(stored.cert)
        except ValueError as error:
            raise IssuanceFailed(f"not a certificate: {error}") from error

    def _record_renewal_window(self, key: str, fingerprint: str, ari_id: str, info: RenewalInfo, issuer: str) -> None:
        ari = AriRenewalWindow(start=info.start, end=info.end, explanation=info.explanation)
        renewal = self._state.renewals.get(key)
        previous = renewal.for_fingerprint(fingerprint).ari if renewal else None
        if previous is not None and previous != ari:
            _log.info(
                "the CA changed its suggested renewal window (ARI). No action is needed",
                key=key,
                start=ari.start,
                end=ari.end,
                explanation=ari.explanation,
            )
        if previous is not None and ari.end < previous.start:
            self._on_window_moved(issuer)
        wait = timedelta(seconds=info.ask_again) * (1 + 0.1 * compute_jitter_fraction(f"{key} {fingerprint}"))
        self._update_renewal_state(
            key, fingerprint, {"ari_id": ari_id, "ari": ari, "ask_at": self._clock.now() + wait, "ask_failures": 0}
        )

    def _update_renewal_state(self, key: str, fingerprint: str, changes: dict[str, object]) -> None:
        certificate = self._state.certificates.get(key)
        if certificate is None or certificate.fingerprint != fingerprint:
            return  # replaced in the meantime
        now = self._clock.now()
        renewal: RenewalState = self._state.get_renewal_state(certificate).without_future_attempts(now)
        if renewal.is_revoked:
            return  # the revocation takes the place of the window
        self._state.publish_renewal_state(key, replace(renewal, noted_at=now, **changes))
