"""An alert: something that needs attention, with its cause and its remedy."""

from __future__ import annotations

from datetime import datetime

import msgspec

from acme_manager.domain.alerts.advice import Steps
from acme_manager.domain.alerts.runbook import build_runbook_link
from acme_manager.domain.alerts.severity import Severity

_PAGE_NAMES = {"findings": "Discovery", "operations": "Bulk operations", "operation": "Bulk operation"}


def get_page_name(page: str) -> str:
    """Return the name of a page, given its URL relative to `/ui/`."""
    path = page.partition("?")[0]
    return _PAGE_NAMES.get(path, path.capitalize())


class Alert(msgspec.Struct, frozen=True, kw_only=True):
    """An active alert. `key` identifies the alert for as long as it lasts, even if its text changes.

    Only active_alert.py constructs alerts. A rule returns a `Problem`.

    - `reason`, `steps`: what is wrong, and what to do. `detail` joins both.
    - `page`: the UI page with details; `action` is the action that this page offers.
    - `until`: when the alert ends automatically.
    - `by`: when TLS clients will be affected.
    - `worse`: when clients were last newly affected. Causes another notification.
    - `parts`: names for the separate problems that need a person. A new part causes another notification.
    - `outages`: names for the ways in which clients fail now. A new outage causes another notification.
    - `fixes`: the end of `detail`, if specific steps replace the runbook's advice; one line for each failing place.
    - `episode`: the ID of this occurrence on all nodes, for alerts that any node may have to send.
    - `cause`: alerts with the same non-empty cause need a single fix.
    - `supersedes`: the key of a lesser alert that this alert hides. The hidden alert is not reported as resolved.
    - `deleted`: the key of a deleted certificate, if restoring that certificate is a fix.
    - `urgent`: notify without delay.
    - `runbook_key`: the alert's runbook entry, if there is one.
    - `owner`: the owner who may silence the alert, besides administrators.
    """

    key: str
    severity: Severity = msgspec.field(name="tone")
    title: str
    detail: str = ""
    since: datetime | None = None
    until: datetime | None = None
    by: datetime | None = None
    worse: datetime | None = None
    parts: tuple[str, ...] = ()
    outages: tuple[str, ...] = ()
    fixes: str = ""
    page: str = ""
    episode: str = ""
    cause: str = ""
    supersedes: str = ""
    deleted: str = ""
    action: str = ""
    urgent: bool = False
    runbook_key: str = ""
    owner: str = ""
    reason: str = ""
    steps: Steps = ()

    @property
    def link(self) -> str:
        """The text of the link to the alert's page: the action that the page offers, or else its name."""
        return self.action or get_page_name(self.page)

    @property
    def runbook_link(self) -> str:
        """The URL of the alert's troubleshooting entry, relative to `/ui/`; empty if there is none."""
        return build_runbook_link(self.runbook_key)


class AlertCount(msgspec.Struct, frozen=True):
    """The number of a viewer's alerts, and their worst severity."""

    total: int
    severity: Severity
