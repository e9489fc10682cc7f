"""Evaluates a host's automatic sync: what each name waits for, and which waits have lasted too long."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta

import msgspec

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.status import Status
from acme_manager.domain.hosts.automatic_sync import (
    AutomaticChange,
    AutomaticChangeKind,
    PendingName,
    PendingNameState,
    PendingReload,
    sort_names_by_urgency,
)
from acme_manager.domain.times import format_unix_milliseconds, from_unix_milliseconds
from acme_manager.server.services.hosts.reports.record import HostReport

BEING_ADDED_STATE = "being_added"
BEING_ADDED_STATUS = Status(Severity.BUSY, "Being added")
WAITS_FOR_RELOAD_LABEL = "Waits for a reload"
OUTDATED_COPY_LABEL = "HTTPS block outdated"
MAX_RELOAD_WAIT = timedelta(hours=1)
MAX_ADDITION_TIME = timedelta(minutes=30)  # enough for hundreds of sites, and for the waits of DNS-01

_NAME_STATUSES: Mapping[str, Status] = {
    PendingNameState.REVERTED: Status(Severity.WARN, "Edits reverted"),
    PendingNameState.FAILED: Status(Severity.WARN, "Failed"),
    PendingNameState.OUTDATED_COPY: Status(Severity.WARN, OUTDATED_COPY_LABEL),
    PendingNameState.WAITS_FOR_CONFIRMATION: Status(Severity.WARN, "Awaiting confirmation"),
    PendingNameState.WAITS_FOR_DNS: Status(Severity.QUIET, "Waits for DNS"),
    PendingNameState.OTHER_CLIENT: Status(Severity.QUIET, "Other ACME client"),
    PendingNameState.REDIRECT_UNCONFIRMED: Status(Severity.QUIET, "Redirect not confirmed"),
    BEING_ADDED_STATE: BEING_ADDED_STATUS,
}
_CHANGE_LABELS: Mapping[str, str] = {
    AutomaticChangeKind.ORDER: "New certificate",
    AutomaticChangeKind.UPDATE: "Names added",
    AutomaticChangeKind.REPAIR: "Site repaired",
    AutomaticChangeKind.REDIRECT: "Redirect to HTTPS added",
    AutomaticChangeKind.LOOP: "Looping redirect ended",
    AutomaticChangeKind.COPY: "HTTPS block updated",
}


class AutomaticName(msgspec.Struct, frozen=True):
    """A name with work left. With `is_uncovered`, clients get a certificate that lacks the name."""

    reported: PendingName
    is_uncovered: bool = False

    @property
    def status(self) -> Status:
        """The status to display. A state from a newer agent is shown as reported."""
        return _NAME_STATUSES.get(self.reported.state, Status(Severity.QUIET, self.reported.state))


class LabeledChange(msgspec.Struct, frozen=True):
    """A change of automatic sync, with its display text."""

    reported: AutomaticChange
    label: str


class AutomaticSyncStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The automatic sync of a host. `names` starts with the most urgent name, and `changes` with the newest change."""

    files_only: bool
    error: str = ""
    error_since: str = ""
    pending_reloads: Sequence[PendingReload] = ()
    overdue_reloads: Sequence[PendingReload] = ()
    names: Sequence[AutomaticName] = ()
    stalled_names: Sequence[AutomaticName] = ()  # that have been being added for implausibly long
    omitted_names: int = 0
    changes: Sequence[LabeledChange] = ()

    @property
    def status(self) -> Status:
        """The status to display."""
        if self.error:
            return Status(Severity.WARN, "Sync failing")
        if self.pending_reloads:
            return Status(Severity.WARN if self.overdue_reloads else Severity.BUSY, WAITS_FOR_RELOAD_LABEL)
        return Status(Severity.GOOD, "On")

    def list_names(self, state: PendingNameState) -> list[AutomaticName]:
        """Return the names in a state."""
        return [name for name in self.names if name.reported.state == state]


def evaluate_automatic_sync(host: HostReport, now: datetime) -> AutomaticSyncStatus | None:
    """Return the status of a host's automatic sync; None if automatic sync is off."""
    reported = host.report.automatic_sync
    if reported is None:
        return None
    uncovered = {name for site in host.report.sites or () for name in site.uncovered_names}
    additions = {
        name: AutomaticName(
            PendingName(name=name, state=BEING_ADDED_STATE, since=format_unix_milliseconds(since)), name in uncovered
        )
        for name, since in sorted(host.adding_since.items())
    }
    waiting = [AutomaticName(pending, pending.name in uncovered) for pending in sort_names_by_urgency(reported.names)]
    return AutomaticSyncStatus(
        files_only=reported.files_only,
        error=reported.error,
        error_since=reported.error_since,
        pending_reloads=reported.pending_reloads,
        overdue_reloads=[reload for reload in reported.pending_reloads if _get_reload_deadline(reload) <= now],
        names=[*waiting, *additions.values()],
        stalled_names=[additions[name] for name in additions if _get_addition_deadline(host.adding_since[name]) <= now],
        omitted_names=reported.omitted_names,
        changes=[
            LabeledChange(change, _CHANGE_LABELS.get(change.kind, change.kind)) for change in reversed(reported.changes)
        ],
    )


def iter_automatic_sync_transition_times(host: HostReport) -> Iterator[float]:
    """Yield the Unix times at which a wait of automatic sync becomes a fault."""
    reported = host.report.automatic_sync
    for reload in reported.pending_reloads if reported else ():
        yield _get_reload_deadline(reload).timestamp()
    for since in set(host.adding_since.values()):
        yield _get_addition_deadline(since).timestamp()


def _get_reload_deadline(reload: PendingReload) -> datetime:
    return datetime.fromisoformat(reload.since) + MAX_RELOAD_WAIT


def _get_addition_deadline(since_ms: int) -> datetime:
    return from_unix_milliseconds(since_ms) + MAX_ADDITION_TIME
