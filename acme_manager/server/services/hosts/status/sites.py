"""Describes the sites that a host has reported: their status, their certificate, and what `sync` would do."""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.health.status import Status
from acme_manager.domain.health.status_labels import NAME_NOT_COVERED_LABEL
from acme_manager.domain.hosts.sites import SYNC_COMMAND, ReportedSite, SiteStatus
from acme_manager.domain.text.name_lists import format_truncated_name_list


class HostSiteCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that a host has installed. `exists` is false if the server no longer has the certificate."""

    id: CertificateId
    title: str
    exists: bool


class SiteProgress(enum.StrEnum):
    """What has become of a host's last request for a site's names. Of a site's several results, the first counts."""

    PROPOSED = "proposed"
    ORDER_FAILED = "order_failed"
    AWAITING_APPROVAL = "awaiting_approval"
    CONFIRMED = "confirmed"
    LEFT_OUT = "left_out"


class _Wording(NamedTuple):
    status: Status
    sync_action: str = ""


_WORDINGS: Mapping[str, _Wording] = {
    SiteStatus.CURRENT: _Wording(Status(Severity.GOOD, "Up to date")),
    SiteStatus.NEW: _Wording(Status(Severity.BUSY, "New"), "Get a certificate"),
    SiteStatus.NAMES_CHANGED: _Wording(Status(Severity.BUSY, "Names changed")),
    SiteStatus.OTHER_FILES: _Wording(Status(Severity.BUSY, "Uses other files"), "Point the site to the managed files"),
    SiteStatus.REMOVED: _Wording(Status(Severity.BUSY, "Removed"), "Stop installing the certificate"),
    SiteStatus.LEFT_OUT: _Wording(Status(Severity.QUIET, "Left out")),
    SiteStatus.OWN_CERTIFICATE: _Wording(Status(Severity.QUIET, "Own certificate")),
}
_PROGRESS_STATUSES = {
    SiteProgress.PROPOSED: Status(Severity.WARN, "Awaiting confirmation"),
    SiteProgress.ORDER_FAILED: Status(Severity.BAD, "Order failed"),
    SiteProgress.AWAITING_APPROVAL: Status(Severity.WARN, "Awaiting approval"),
    SiteProgress.CONFIRMED: Status(Severity.BUSY, "Confirmed"),
    SiteProgress.LEFT_OUT: _WORDINGS[SiteStatus.LEFT_OUT].status,
}
_PLAIN_NAME = re.compile(r"[a-z0-9][a-z0-9.-]*")  # a host's text that is safe in a command


class HostSite(msgspec.Struct, frozen=True, kw_only=True):
    """A reported site. `uncovered_names` are those of the site's names for which an alert is active.

    `progress` and `order_error` are set only for a single host, by `add_site_progress`.
    """

    reported: ReportedSite
    certificate: HostSiteCertificate | None = None
    uncovered_names: Sequence[str] = ()
    progress: SiteProgress | None = None
    order_error: str = ""

    @property
    def status(self) -> Status:
        """The status to display. A status from a newer agent is shown as reported."""
        if self.uncovered_names:
            return Status(Severity.BAD, NAME_NOT_COVERED_LABEL)
        if self.progress is not None:
            return _PROGRESS_STATUSES[self.progress]
        wording = _WORDINGS.get(self.reported.status)
        return wording.status if wording else Status(Severity.QUIET, self.reported.status or "Unknown")

    @property
    def needs_sync(self) -> bool:
        """Whether `sync` without arguments would change something for this site now."""
        is_left_out = self.progress is SiteProgress.LEFT_OUT and not self.reported.dropped_names
        return self.reported.needs_sync and not (is_left_out or self.progress is SiteProgress.PROPOSED)

    @property
    def is_settled(self) -> bool:
        """Whether the site needs neither `sync` nor attention."""
        return not (self.uncovered_names or self.needs_sync or self.progress is SiteProgress.PROPOSED)

    @property
    def sync_action(self) -> str:
        """What `sync` without arguments would do, in imperative sentences; empty if nothing."""
        site = self.reported
        if self.progress is SiteProgress.PROPOSED:
            return "Wait for the confirmation"
        if not self.needs_sync:
            return ""
        actions = [_WORDINGS[site.status].sync_action]
        if site.added_names and site.status != SiteStatus.NEW and self.progress is not SiteProgress.LEFT_OUT:
            actions.append(f"Add {format_truncated_name_list(site.added_names)}")
        if site.dropped_names and site.status != SiteStatus.REMOVED:
            actions.append(f"Drop {format_truncated_name_list(site.dropped_names)}")
        return ". ".join(filter(None, actions)) or "Update the certificate's names"

    @property
    def sync_advice(self) -> str:
        """How to get a certificate for a site that `sync` skips; empty for other sites."""
        site = self.reported
        if not (self.progress is SiteProgress.LEFT_OUT or (site.is_skipped and self.progress is None)):
            return ""
        name = next(filter(_PLAIN_NAME.fullmatch, site.added_names or site.names), "NAME")
        goal = "replace the certificate" if site.status == SiteStatus.OWN_CERTIFICATE else "get a certificate"
        return f"To {goal}, run `{SYNC_COMMAND} {name}`."


def are_uncovered_names_proposed(sites: Sequence[HostSite]) -> bool:
    """Return True if `sync` has already proposed all uncovered names, so that the next step is a confirmation."""
    return {site.progress for site in sites if site.uncovered_names} == {SiteProgress.PROPOSED}
