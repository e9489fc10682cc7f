"""Checks that each CA is available, and that the account there is valid.

Also warns of orders that the CA will refuse: a withdrawn profile is detected long before the renewals.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from datetime import datetime
from typing import Any

import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.errors import AcmeDirectoryUnavailable, AcmeManagerError, StorageUnavailable
from acme_manager.common.ports.issuance import Issuer
from acme_manager.common.util.concurrency import WakeupEvent, raise_on_timeout
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import find_limiting_issuer_expiry
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.domain.versions.model import IssuingCa
from acme_manager.server.issuance.vault_pki import PkiIssuer
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.issuers.ca_identity import is_leftover_from_staging, parse_ca_id
from acme_manager.server.services.issuers.health import IssuerHealth, IssuerHealthRegistry
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.state.state import ClusterState

_log = structlog.get_logger(__name__)

_CA_CHECK_TIMEOUT_SECONDS = 60.0
_QUICK_RETRY_SECONDS = 2.0
_MIN_REQUESTED_CHECK_INTERVAL_SECONDS = 5.0  # for each issuer, however many orders fail


class IssuerHealthChecker:
    """Checks all CAs, on every node. An unavailable CA delays neither the other checks nor any other work."""

    def __init__(
        self,
        issuers: IssuerRegistry,
        issuer_health: IssuerHealthRegistry,
        state: ClusterState,
        store: CertificateStore,
        changed: WakeupEvent,
    ) -> None:
        self._issuers = issuers
        self._issuer_health = issuer_health
        self._store = store
        self._state = state
        # triggers another check
        self._changed = changed
        self._recorded_start_times: dict[str, float] = {}  # of the check behind each issuer's result
        self._other_ca_periods: dict[str, list[tuple[int, int]]] = {}  # by issuer, in Unix milliseconds
        self.check_in_progress = False
        self.blocked_by_storage = False  # a check needed the account while storage was unavailable
        self._change_count_at_recount = state.certificates.change_count

    async def check_all_issuers(self) -> None:
        """Check all CAs in parallel.

        A change of the issuers cancels the run, so the next need not wait for timeouts.
        """
        self.blocked_by_storage = False
        self.check_in_progress = True
        try:
            with trio.CancelScope() as self._changed.interrupt_scope:
                async with trio.open_nursery() as nursery:
                    for name in self._issuers.names():
                        nursery.start_soon(self.check_issuer, name, self._issuers.get(name))
        finally:
            self.check_in_progress = False

    async def run_requested_checks_forever(self) -> None:
        """Check the issuers whose result is contradicted by an order or by the leader. Never returns."""
        pending = set[str]()
        running = set[str]()

        async def check_while_pending(name: str) -> None:
            while name in pending and name in self._issuers.names():
                pending.remove(name)
                try:
                    await self.check_issuer(name, self._issuers.get(name), fail_fast=True)
                except Exception:  # noqa: BLE001 as in a periodic check, a bug must not stop the node
                    _log.exception("issuer check failed unexpectedly; please report this as a bug", issuer=name)
                await trio.sleep(_MIN_REQUESTED_CHECK_INTERVAL_SECONDS)
            running.remove(name)

        async with trio.open_nursery() as nursery:
            while True:
                requested = await self._issuer_health.wait_for_requested_checks()
                pending.update(requested)
                for name in sorted(requested - running):
                    running.add(name)
                    nursery.start_soon(check_while_pending, name)

    async def recount_affected_certificates(self) -> None:
        """Update the certificate counts in issuer warnings if a certificate has changed, without contacting a CA."""
        changed = self._state.certificates.change_count != self._change_count_at_recount
        self._change_count_at_recount = self._state.certificates.change_count
        if not changed:
            return
        for name, previous in self._issuer_health.own_results().items():
            if not (previous.withdrawn or previous.from_before or previous.own_end):
                continue
            profile_counts, from_before, own_end = await self._scan_issuer_certificates(name)
            withdrawn = {profile: profile_counts[profile] for profile in previous.withdrawn if profile_counts[profile]}
            if self._issuers.is_private_ca(name):  # the date was read from the CA
                own_end = previous.own_end
            updated = replace(previous, withdrawn=withdrawn, from_before=from_before, own_end=own_end)
            if self._issuer_health.own_results().get(name) is previous:  # else it was checked meanwhile
                self._issuer_health.put(name, updated)

    async def check_issuer(self, name: str, issuer: Issuer, *, fail_fast: bool = False) -> IssuerHealth | None:
        """Check one CA, and record the result. Return None if storage is unavailable, or the issuer was replaced.

        With `fail_fast`, requests to an ACME CA are retried only briefly. A slow CA still has time to respond.
        """
        started_at = trio.current_time()
        is_quick = fail_fast and not self._issuers.is_private_ca(name)  # a new PKI engine needs time for its setup
        error: AcmeManagerError | None = None
        details = dict[str, Any]()
        try:
            with raise_on_timeout(
                _CA_CHECK_TIMEOUT_SECONDS,
                AcmeDirectoryUnavailable(
                    f"the CA did not respond within {_CA_CHECK_TIMEOUT_SECONDS:g} s: check that this server can reach "
                    "the CA"
                ),
            ) as scope:
                await issuer.check_account(started_at + _QUICK_RETRY_SECONDS if is_quick else scope.deadline)
                facts = await issuer.fetch_metadata(scope.deadline)
                periods = [(0, facts.new_ca_since), *facts.other_ca_periods]
                if self._issuers.is_current(name, issuer):
                    self._other_ca_periods[name] = periods
                switched_at = max(end for _, end in periods)
                since = from_unix_milliseconds(switched_at) if switched_at else None
                profile_counts, from_before, own_end = await self._scan_issuer_certificates(name)
                # A CA that lists no profiles at all may accept them nevertheless.
                withdrawn = {
                    profile: profile_counts[profile]
                    for profile in profile_counts
                    if facts.profiles and profile not in facts.profiles
                }
                details = {
                    "from_before": from_before,
                    "new_ca_since": since,
                    "own_end": own_end,
                    "withdrawn": withdrawn,
                    "default_profile_error": _check_default_profile(
                        self._issuers.choose_profile(name, ""), facts.profiles
                    ),
                }
                details |= await self._check_private_ca(issuer, own_end)
        except StorageUnavailable:
            self.blocked_by_storage = True  # which says nothing about the CA
            return None
        except AcmeManagerError as check_error:
            error = check_error
        # If the issuer was replaced meanwhile, the result does not apply to its successor.
        if self._issuers.is_current(name, issuer):
            previous = self._issuer_health.own_results().get(name)
            if previous is not None and started_at < self._recorded_start_times.get(name, started_at):
                return previous  # a later check has finished first
            self._recorded_start_times[name] = started_at
            previous_error = previous.error if previous else ""
            previous_warning = previous.warning if previous else ""
            current = self._issuer_health.record_check(name, error, **details)
            if current.error not in {"", previous_error}:
                _log.warning(
                    "issuer unavailable: its certificates can't be issued or renewed. Fix the cause shown in the "
                    "error field; the Issuers page shows the issuer's status",
                    issuer=name,
                    error=current.error,
                    alerted_as=current.cause,
                )
            if previous_error and current.ok:
                _log.info("issuer healthy again", issuer=name)
            if current.warning not in {"", previous_warning}:
                _log.warning(
                    "renewals with this issuer will fail; fix the cause given in 'reason'",
                    issuer=name,
                    reason=current.warning,
                    alerted_as=current.warning_key,
                )
            return current
        return None

    async def _check_private_ca(self, issuer: Issuer, shortened_to: datetime | None) -> dict[str, Any]:
        """Return the fields of IssuerHealth that are read from a private CA itself; none for an ACME CA.

        `shortened_to` is the expiry of the newest certificate, if a CA certificate has limited its lifetime.
        """
        status = await issuer.check_signing_ca() if isinstance(issuer, PkiIssuer) else None
        if status is None:
            return {}
        should_warn = status.expires_soon or status.expires_at == shortened_to
        return {"chain_defect": status.defect, "own_end": status.expires_at if should_warn else None}

    def _is_from_other_ca(self, certificate: Certificate, ca: IssuingCa) -> bool:
        """Return True if `ca` did not issue the current version. Without a recorded CA, the issue time decides."""
        if certificate.ca:
            return parse_ca_id(certificate.ca, ca.issuer).authority != ca.authority
        periods = self._other_ca_periods.get(ca.issuer, [])
        return any(start <= certificate.issued_at < end for start, end in periods)

    async def _scan_issuer_certificates(self, name: str) -> tuple[Counter[str], int, datetime | None]:
        """Scan an issuer's certificates.

        Return the certificate count of each profile, the number of certificates from the previous CA, and the expiry of
        the CA's own certificate if that shortened the newest certificate.
        """
        profiles = Counter[str]()
        previous_ca_count = 0
        newest = None
        ca = self._issuers.find_ca(name)
        async for certificate in self._state.certificates.iter_records_cooperatively():
            if certificate.next_issuer == name:
                profile = self._issuers.choose_profile(name, certificate.profile if certificate.issuer == name else "")
                if profile:
                    profiles[profile] += 1
            if certificate.actual_issuer == name:
                if ca is not None and self._is_from_other_ca(certificate, ca):
                    if not is_leftover_from_staging(certificate, self._issuers.find_ca):
                        previous_ca_count += 1
                elif newest is None or certificate.issued_at > newest.issued_at:
                    newest = certificate
        if newest is not None:
            with suppress(AcmeManagerError, ValueError):
                stored = await self._store.read(newest.id)
                return profiles, previous_ca_count, find_limiting_issuer_expiry(stored.cert + stored.ca_issuer)
        return profiles, previous_ca_count, None


def _check_default_profile(default_profile: str, offered_profiles: Collection[str]) -> str:
    """Return an error if the CA does not offer the issuer's default profile; otherwise an empty string."""
    if not default_profile or default_profile in offered_profiles:
        return ""
    advice = "remove 'default_profile', because this CA has no profiles"
    if offered_profiles:
        advice = f"set 'default_profile' to one of: {', '.join(sorted(offered_profiles))}"
    return f"the CA does not offer the profile '{default_profile}': {advice}"
