"""The limits of a host's report, and the functions that fit an agent's texts and lists into these limits."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import attrs

from acme_manager.domain.hosts.automatic_sync import (
    MAX_PENDING_NAMES,
    MAX_PENDING_RELOADS,
    MAX_REPORTED_CHANGES,
    AutomaticSyncReport,
)
from acme_manager.domain.hosts.sites import (
    MAX_SITE_NAMES,
    ReportedSite,
)

MAX_REPORTED_CERTIFICATES = 1000
MAX_REASON_CHARACTERS = 500
MAX_UNMANAGED_CERTIFICATES = 100
MAX_NAMES_CHARACTERS = 1000
MAX_UNDONE_ITEMS = 10
MAX_CRLS = 100
MAX_FAULTS = 20  # of one certificate
MAX_SERVICES = 20  # of one certificate
MAX_VERIFIED_SITES = 250  # of one certificate
MAX_OLD_CLIENT_CERTIFICATES = 100  # of one certificate
MAX_SITES_OR_PORTS = 100  # of one fault
MAX_PENDING_TIME = timedelta(days=7)  # that a destination may take to apply a certificate
MAX_FIELD_CHARACTERS = 253
LATEST_TIME = datetime.max.replace(tzinfo=UTC)
_TRUNCATION_MARK = " [truncated]"


def sanitize_report_text(text: str) -> str:
    """Replace unprintable characters, and truncate the text to the length that a report allows.

    A truncated text ends after a clause if little is lost that way, because a part of a command is another command.
    """
    printable = "".join(character if character.isprintable() else "?" for character in text)
    if len(printable) <= MAX_REASON_CHARACTERS:
        return printable
    truncated = printable[: MAX_REASON_CHARACTERS - len(_TRUNCATION_MARK)]
    clause_end = max(truncated.rfind(". "), truncated.rfind("; "))
    if clause_end > len(truncated) // 2:
        truncated = truncated[:clause_end]
    return truncated + _TRUNCATION_MARK


def fit_text_field(text: str) -> str:
    """Return a name or another short text, truncated and with only printable characters."""
    text = text[:MAX_FIELD_CHARACTERS]
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else "?" for character in text)


def fit_names(names: tuple[str, ...]) -> tuple[str, ...]:
    """Return as many names as one list may have, each within the limit of a field."""
    return tuple(map(fit_text_field, names[:MAX_SITE_NAMES]))


def fit_site(site: ReportedSite) -> ReportedSite:
    """Return a site whose texts and lists are within the limits."""
    return attrs.evolve(
        site,
        web_server=fit_text_field(site.web_server),
        certificate=sanitize_report_text(site.certificate),
        names=fit_names(site.names),
        added_names=fit_names(site.added_names),
        dropped_names=fit_names(site.dropped_names),
        uncovered_names=fit_names(site.uncovered_names),
    )


def fit_automatic_sync(status: AutomaticSyncReport) -> AutomaticSyncReport:
    """Return a status within the limits, with the most urgent names and the most recent changes."""
    status = status.with_most_urgent_names(MAX_PENDING_NAMES)
    names = (
        attrs.evolve(pending, name=fit_text_field(pending.name), detail=sanitize_report_text(pending.detail))
        for pending in status.names
    )
    changes = (attrs.evolve(change, names=fit_names(change.names)) for change in status.changes[-MAX_REPORTED_CHANGES:])
    return attrs.evolve(
        status,
        pending_reloads=status.pending_reloads[:MAX_PENDING_RELOADS],
        error=sanitize_report_text(status.error),
        names=tuple(names),
        changes=tuple(changes),
    )
