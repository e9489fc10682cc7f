"""Describes the sites that a host has reported: their status, their certificate, and what `sync` would do."""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.health.status import Status
from acme_manager.domain.health.status_labels import NAME_NOT_COVERED_LABEL
from acme_manager.domain.hosts.automatic_sync import PendingNameState
from acme_manager.domain.hosts.host_report import AgentHostReport
from acme_manager.domain.hosts.sites import SYNC_COMMAND, ReportedSite, SiteStatus
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.hosts.status.automatic_sync import BEING_ADDED_STATUS, AutomaticSyncStatus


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
_AWAITED_DECISIONS = frozenset({SiteProgress.PROPOSED, SiteProgress.AWAITING_APPROVAL})
_PLAIN_NAME = re.compile(r"[a-z0-9][a-z0-9.-]*")  # a host's text that is safe in a command


class AutomaticAddition(msgspec.Struct, frozen=True, kw_only=True):
    """What automatic sync does about the names that a site lacks."""

    status: Status
    keeps_other_client: bool = False


class HostSite(msgspec.Struct, frozen=True, kw_only=True):
    """A reported site. `uncovered_names` are those of the site's names for which an alert is active.

    `progress` and `order_error` are set only for a single host, by `add_site_progress`. `automatic` is set if
    automatic sync is responsible for the site's additions, so that only its removals need a person's `sync`.
    """

    reported: ReportedSite
    certificate: HostSiteCertificate | None = None
    uncovered_names: Sequence[str] = ()
    has_missing_name: bool = False  # that the server has left out of the certificate's current version
    progress: SiteProgress | None = None
    order_error: str = ""
    automatic: AutomaticAddition | None = None

    @property
    def status(self) -> Status:
        """The status to display. A status from a newer agent is shown as reported."""
        if self.uncovered_names:
            return Status(Severity.BAD, NAME_NOT_COVERED_LABEL)
        if self.progress is not None and (self.automatic is None or self.progress in _AWAITED_DECISIONS):
            return _PROGRESS_STATUSES[self.progress]
        if self.automatic is not None:
            return self.automatic.status
        if self.has_missing_name and not self.reported.needs_sync:
            return Status(Severity.WARN, "Name missing")
        if self.reported.has_stand_in:
            return Status(Severity.QUIET, "Own certificate for other names")
        wording = _WORDINGS.get(self.reported.status)
        return wording.status if wording else Status(Severity.QUIET, self.reported.status or "Unknown")

    @property
    def needs_sync(self) -> bool:
        """Whether a person's `sync` without arguments is needed to change something for this site now."""
        has_nothing_to_do = not (self._needs_sync_to_add or self.reported.dropped_names)
        return self.reported.needs_sync and not (has_nothing_to_do or self.progress is SiteProgress.PROPOSED)

    @property
    def _needs_sync_to_add(self) -> bool:
        return self.automatic is None and self.progress is not SiteProgress.LEFT_OUT

    @property
    def is_settled(self) -> bool:
        """Whether the site needs neither `sync` nor attention."""
        if self.automatic is not None and not self.automatic.keeps_other_client:
            return False
        lacks_name = self.uncovered_names or self.has_missing_name
        return not (lacks_name or self.needs_sync or self.progress is SiteProgress.PROPOSED)

    @property
    def sync_action(self) -> str:
        """What `sync` without arguments would do, in imperative sentences; empty if nothing."""
        site = self.reported
        if self.progress is SiteProgress.PROPOSED:
            return "Wait for the confirmation"
        if not self.needs_sync:
            return ""
        actions = [_WORDINGS[site.status].sync_action] if self.automatic is None else []
        if site.added_names and site.status != SiteStatus.NEW and self._needs_sync_to_add:
            actions.append(f"Add {format_truncated_name_list(site.added_names)}")
        if site.dropped_names and site.status != SiteStatus.REMOVED:
            actions.append(f"Drop {format_truncated_name_list(site.dropped_names)}")
        return ". ".join(filter(None, actions)) or "Update the certificate's names"

    @property
    def sync_advice(self) -> str:
        """How to get a certificate for a site that `sync` skips; empty for other sites."""
        site = self.reported
        keeps_other_client = self.automatic is not None and self.automatic.keeps_other_client
        is_skipped = site.is_skipped or keeps_other_client
        if not (self.progress is SiteProgress.LEFT_OUT or (is_skipped and self.progress is None)):
            return ""
        name = next(filter(_PLAIN_NAME.fullmatch, site.added_names or site.names), "NAME")
        has_certificate = site.status == SiteStatus.OWN_CERTIFICATE or keeps_other_client
        goal = "replace the certificate" if has_certificate else "get a certificate"
        return f"To {goal}, run `{SYNC_COMMAND} {name}`."


def add_automatic_sync(sites: Sequence[HostSite], report: AgentHostReport, sync: AutomaticSyncStatus) -> list[HostSite]:
    """Return the sites, of which those that lack names get the status of their most urgent name."""
    assert report.automatic_sync is not None
    ranks = {name.reported.name: rank for rank, name in enumerate(sync.names)}
    unlisted_status = sync.status if report.automatic_sync.is_blocked else BEING_ADDED_STATUS
    result = []
    for site in sites:
        names = report.automatic_sync.list_names_to_add(site.reported)
        listed_ranks = [ranks[name] for name in names if name in ranks]
        addition = AutomaticAddition(status=unlisted_status) if names else None
        if listed_ranks:
            most_urgent = sync.names[min(listed_ranks)]
            keeps_other_client = most_urgent.reported.state == PendingNameState.OTHER_CLIENT
            addition = AutomaticAddition(status=most_urgent.status, keeps_other_client=keeps_other_client)
        result.append(replace(site, automatic=addition))
    return result


def are_uncovered_names_proposed(sites: Sequence[HostSite]) -> bool:
    """Return True if `sync` has already proposed all uncovered names, so that the next step is a confirmation."""
    return {site.progress for site in sites if site.uncovered_names} == {SiteProgress.PROPOSED}
