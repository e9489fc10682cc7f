"""The rules for copies that are only assumed from a download or an ACME order.

Such a copy gets a warning before its expiry, and lapses after LAPSE_PERIOD. Without evidence, it is never an outage.
"""

from __future__ import annotations

import enum
from datetime import datetime, timedelta

import msgspec

from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.deployments.deployment import Deployment, PlaceKind
from acme_manager.domain.renewal.plan import ValidityPeriod
from acme_manager.domain.times import format_utc_time, from_unix_milliseconds

_MAX_SCRIPT_WARNING_PERIOD = timedelta(days=14)
_MAX_ORDER_TOLERANCE = timedelta(days=1)  # certificates that were ordered together are not renewed at the same moment


class CopyState(enum.Enum):
    """The state of a downloaded file. The values are the labels."""

    REVOKED = "Download revoked"
    EXPIRED = "Download expired"
    OUTDATED = "Download outdated"
    EARLIER = "Earlier version"  # nobody has to act: a script still has time, or the download had no key
    CURRENT = "Downloaded"


class DownloadStatus(msgspec.Struct, ProblemFacts, frozen=True, kw_only=True, gc=False):
    """The state of a download, which does not change before `until` unless the records do.

    `reminded_since` is set if the copy must be replaced, and a new version is available.
    """

    deployment: Deployment
    state: CopyState
    until: datetime | None = None
    reminded_since: datetime | None = None

    @property
    def runbook_key(self) -> str:
        """The key of the entry with the reminder's title and advice."""
        return "outdated script" if self.deployment.kind is PlaceKind.SCRIPT else "outdated download"

    def describe_version(self) -> str:
        """Return a clause about the copy's version, such as "expires on DATE"."""
        expires_at = self.deployment.expires_at
        if self.state is CopyState.REVOKED:
            return "is revoked"
        verb = "expired" if self.state is CopyState.EXPIRED else "expires"
        return f"{verb} on {format_utc_time(expires_at) if expires_at else 'an unknown date'}"


def evaluate_download(
    deployment: Deployment, certificate: Certificate, now: datetime, *, is_revoked: bool
) -> DownloadStatus:
    """Return the state of a download. A person is reminded at the renewal, and a script first gets time to fetch."""
    key_copy = deployment.key_copy
    if key_copy is None:
        is_current = deployment.serial == certificate.serial_number
        return DownloadStatus(deployment=deployment, state=CopyState.CURRENT if is_current else CopyState.EARLIER)
    expiry = key_copy.expiry
    renewal_time = key_copy.find_renewal_time(certificate)
    renewed_at = None if renewal_time is None else from_unix_milliseconds(renewal_time)
    if now >= expiry:
        return DownloadStatus(
            deployment=deployment, state=CopyState.EXPIRED, until=key_copy.lapses_at, reminded_since=renewed_at
        )
    if is_revoked:
        return DownloadStatus(deployment=deployment, state=CopyState.REVOKED, until=expiry, reminded_since=renewed_at)
    if renewed_at is None:
        return DownloadStatus(deployment=deployment, state=CopyState.CURRENT, until=expiry)
    script_deadline = expiry - min(_MAX_SCRIPT_WARNING_PERIOD, (expiry - renewed_at) / 2)
    if deployment.kind is PlaceKind.SCRIPT and now < script_deadline:
        return DownloadStatus(deployment=deployment, state=CopyState.EARLIER, until=script_deadline)
    return DownloadStatus(deployment=deployment, state=CopyState.OUTDATED, until=expiry, reminded_since=renewed_at)


class ClientActivity(enum.Enum):
    """What the other orders of its account say about a certificate that an ACME client has not renewed."""

    SILENT = enum.auto()  # no later order, as with a dead timer
    UNKNOWN = enum.auto()  # a later order, but from before the renewal was due
    MOVED_ON = enum.auto()  # the client works, so the certificate was probably removed from the client, or changed


def compute_expected_order_time(validity: ValidityPeriod) -> datetime:
    """Return from when a working ACME client renews a certificate. Most clients renew in the last third."""
    return validity.end - validity.length / 3 - _compute_order_tolerance(validity)


def judge_client_activity(
    validity: ValidityPeriod, last_order_at: datetime, last_related_order_at: datetime
) -> ClientActivity:
    """Return a client's activity. A related order is the first order of another certificate that shares a name."""
    later_orders_start = validity.start + _compute_order_tolerance(validity)
    if last_order_at >= compute_expected_order_time(validity) or last_related_order_at > later_orders_start:
        return ClientActivity.MOVED_ON
    return ClientActivity.UNKNOWN if last_order_at > later_orders_start else ClientActivity.SILENT


def _compute_order_tolerance(validity: ValidityPeriod) -> timedelta:
    return min(_MAX_ORDER_TOLERANCE, validity.length / 20)
