"""Describes the sites that a host has reported: their status, their certificate, and what `sync` would do."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.health.status import Status
from acme_manager.domain.health.status_labels import NAME_NOT_COVERED_LABEL
from acme_manager.domain.hosts.sites import ReportedSite, SiteStatus
from acme_manager.domain.text.name_lists import format_truncated_name_list


class HostSiteCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that a host has installed. `exists` is false if the server no longer has the certificate."""

    id: CertificateId
    title: str
    exists: bool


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


class HostSite(msgspec.Struct, frozen=True, kw_only=True):
    """A reported site. `uncovered_names` are those of the site's names for which an alert is active."""

    reported: ReportedSite
    certificate: HostSiteCertificate | None = None
    uncovered_names: Sequence[str] = ()

    @property
    def status(self) -> Status:
        """The status to display. A status from a newer agent is shown as reported."""
        if self.uncovered_names:
            return Status(Severity.BAD, NAME_NOT_COVERED_LABEL)
        wording = _WORDINGS.get(self.reported.status)
        return wording.status if wording else Status(Severity.QUIET, self.reported.status or "Unknown")

    @property
    def is_settled(self) -> bool:
        """Whether the site needs neither `sync` nor attention."""
        return not (self.uncovered_names or self.reported.needs_sync)

    @property
    def sync_action(self) -> str:
        """What `sync` without arguments would do, in imperative sentences; empty if nothing."""
        site = self.reported
        if not site.needs_sync:
            return ""
        actions = [_WORDINGS[site.status].sync_action]
        if site.added_names and site.status != SiteStatus.NEW:
            actions.append(f"Add {format_truncated_name_list(site.added_names)}")
        if site.dropped_names and site.status != SiteStatus.REMOVED:
            actions.append(f"Drop {format_truncated_name_list(site.dropped_names)}")
        return ". ".join(filter(None, actions)) or "Update the certificate's names"
