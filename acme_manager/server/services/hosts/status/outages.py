"""Predicts the outages on one host: old or missing certificates, and CRLs that expire."""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterator
from datetime import UTC, datetime

import msgspec
from msgspec.structs import replace

from acme_manager.domain.access.filter import CertificateAccessFilter, OwnerData
from acme_manager.domain.alerts.forecast import NEVER, PredictedOutage
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.issued import iter_previous_certificates
from acme_manager.domain.health.rollout import Rollout
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.services.hosts.reports.record import UNVERIFIED_AFTER, HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.status.crls import is_crl_state_unknown, is_crl_update_stuck
from acme_manager.server.services.hosts.status.evaluator import (
    CertificateFacts,
    HostEvaluator,
    build_host_alert_key,
    get_agent_request_deadline,
    serves_deleted_certificate,
)
from acme_manager.server.services.hosts.status.refusal import Refusal
from acme_manager.server.services.state.state import ClusterState


class OutagePhase(enum.IntEnum):
    """When an outage starts, relative to the present."""

    PAST = 0
    NOW = 1  # the outage has begun at an unknown time, so it is reported with the time of the forecast
    FUTURE = 2
    UNKNOWN = 3  # the outage may have begun, and its time is only the latest possible start


class HostOutage(msgspec.Struct, frozen=True):
    """An outage on a host. The phase is correct until the outage's time is reached."""

    phase: OutagePhase
    prediction: PredictedOutage
    is_revoked: bool = False  # set only for a deleted certificate
    refusal: Refusal | None = None
    is_unreported: bool = False  # the host still reports, but not this certificate
    failed_deployment: HostDeploymentStatus | None = None  # as a current report shows it
    has_agent_key: bool = False  # no other token can install the certificate

    @property
    def sort_key(self) -> tuple[int, float]:
        """Sorts outages by their start, whenever they were predicted."""
        return self.phase, 0.0 if self.phase is OutagePhase.NOW else self.prediction.at

    def predict_at(self, unix_now: float) -> PredictedOutage:
        """Return the outage for a forecast that is made at `unix_now`."""
        if self.phase is OutagePhase.UNKNOWN:
            return replace(self.prediction, at=NEVER)
        return replace(self.prediction, at=unix_now) if self.phase is OutagePhase.NOW else self.prediction


class HostOutagePredictor(msgspec.Struct, frozen=True, kw_only=True):
    """Predicts a host's outages for one viewer. Agents can't get new CRLs from the `unavailable_issuers`."""

    evaluator: HostEvaluator
    state: ClusterState
    reports: HostReportRegistry
    host: HostReport
    refusal: Refusal | None
    access: CertificateAccessFilter
    unavailable_issuers: Collection[str]
    now: datetime

    def predict_outages(self) -> list[HostOutage]:
        """Return all outages, the earliest first."""
        outages = [outage for installed in self.host.report.certificates for outage in self._predict(installed)]
        if self.access.covers(OwnerData(self.host.owner)):
            outages += self._predict_crl_outages()
        return sorted(outages, key=lambda outage: outage.sort_key)

    def _predict(self, installed: InstalledCertificate) -> Iterator[HostOutage]:
        key = installed.build_certificate_key(self.host.owner)
        facts = self.evaluator.get_facts(key)
        if facts is None:
            yield from self._predict_for_deleted_certificate(key, installed)
        elif self.access.covers(facts.certificate) and not self.reports.is_leftover(self.host, installed):
            for outage in self._predict_for_certificate(installed, facts):
                status = self.reports.deployment_state(self.host, installed, facts.certificate)
                is_failure_current = status.needs_attention and not self._is_report_stale(installed)
                yield replace(
                    outage,
                    is_unreported=self._is_unreported(installed),
                    failed_deployment=status if is_failure_current else None,
                    has_agent_key=bool(facts.certificate.key_token),
                )

    def _predict_for_deleted_certificate(self, key: str, installed: InstalledCertificate) -> Iterator[HostOutage]:
        served = installed.served
        if served is None or not self.evaluator.is_covered(self.host.owner, installed, self.access):
            return
        is_revoked = self.state.serials.look_up(served.serial_number).is_revoked
        will_be_requested = not is_revoked and (get_agent_request_deadline(installed) or self.now) > self.now
        if will_be_requested and not self._is_report_stale(installed):
            return
        if not serves_deleted_certificate(self.state, self.reports, self.host, installed):
            return
        if is_revoked or served.end is not None or not served.ok:
            outage = self._build_outage(None if is_revoked else served.end, certificate=key, obstacle_suffix=f" {key}")
            yield replace(outage, is_revoked=is_revoked)

    def _predict_for_certificate(
        self, installed: InstalledCertificate, facts: CertificateFacts
    ) -> Iterator[HostOutage]:
        if facts.validity is None:
            return
        key = facts.key
        certificate = facts.certificate
        reports = self.reports
        status = reports.deployment_state(self.host, installed, certificate)
        is_revoked = status.is_outdated and reports.has_revoked_version(installed, certificate)
        is_untrusted = status.is_outdated and reports.has_untrusted_version(installed, certificate)
        if is_revoked or is_untrusted or status is HostDeploymentStatus.NOT_SERVED:
            yield self._build_outage(None, certificate=key)
        elif key in self.evaluator.unused_keys:
            return
        elif status.is_outdated or reports.is_outdated(installed, certificate):
            rollout = self.evaluator.get_schedule(facts).rollout
            reported_expiry = installed.expiry_in_use
            has_expired = reported_expiry is not None and reported_expiry <= self.now
            if has_expired or self._is_report_stale(installed) or rollout.is_past_deadline(self.now):
                expiry = reported_expiry or _estimate_old_certificate_expiry(installed, certificate, rollout)
                yield self._build_outage(expiry, certificate=key)
        elif self._is_report_stale(installed):
            yield self._build_outage(facts.validity.end, certificate=key)

    def _predict_crl_outages(self) -> Iterator[HostOutage]:
        """Yield the expiry of each CRL that the host will not replace unless something changes."""
        for crl in self.host.report.crls:
            if is_crl_state_unknown(self.host, crl, self.refusal):
                continue
            if crl.issuer in self.unavailable_issuers or is_crl_update_stuck(self.host, crl, self.now):
                yield self._build_outage(crl.expires_at, crl_issuer=crl.issuer)

    def _is_report_stale(self, installed: InstalledCertificate) -> bool:
        if self.refusal or self.host.disconnected_at:
            return True
        return self.host.last_reported_at(installed) < to_unix_milliseconds(self.now - UNVERIFIED_AFTER)

    def _is_unreported(self, installed: InstalledCertificate) -> bool:
        """Return True if the host still reports, but has left out a certificate for `UNVERIFIED_AFTER`.

        As for a host that stops reporting, the outage is predicted first. The alert follows after `OFFLINE_AFTER`.
        """
        stale_before = to_unix_milliseconds(self.now - UNVERIFIED_AFTER)
        return not self.host.disconnected_at and self.host.last_reported_at(installed) < stale_before <= self.host.at

    def _build_outage(
        self, start: datetime | None, *, certificate: str = "", crl_issuer: str = "", obstacle_suffix: str = ""
    ) -> HostOutage:
        """Return an outage. Without a `start`, it has begun at an unknown time."""
        phase = OutagePhase.NOW
        if start is not None:
            phase = OutagePhase.PAST if start <= self.now else OutagePhase.FUTURE
        if phase is OutagePhase.FUTURE and certificate and self.refusal and self.refusal.is_host_state_unknown:
            phase = OutagePhase.UNKNOWN
        name = self.host.report.host
        prediction = PredictedOutage(
            at=(start or self.now).timestamp(),
            certificate=certificate,
            obstacle=build_host_alert_key(self.host.owner, name) + obstacle_suffix,
            host=name,
            host_owner=self.host.owner,
            crl_issuer=crl_issuer,
        )
        return HostOutage(phase, prediction, refusal=self.refusal)


def _estimate_old_certificate_expiry(
    installed: InstalledCertificate, certificate: Certificate, rollout: Rollout
) -> datetime:
    """Return when the older version of a certificate that a host uses expires, as far as that is known."""
    serial = (installed.served.serial_number if installed.served else "") or installed.serial_number
    for previous in iter_previous_certificates(certificate):
        if previous.serial == serial:
            return from_unix_milliseconds(previous.expires_at)
    return rollout.predecessor_expires_at or datetime.min.replace(tzinfo=UTC)
