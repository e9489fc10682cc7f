"""Builds the alerts about discovered certificates. Does no I/O.

An alert's key covers one day or one week. So later discoveries cause a new notification, and the end of a period is not
reported as a resolution. The keys are stored with sent notifications, so they must not change.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.discovery.discovered import format_source
from acme_manager.domain.health.health import HealthLevel, HealthProblem, SubjectKind
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.services.discovery.inventory import DiscoveryEntry

_MAX_LISTED_SOURCES = 10
_ADVICE = "Under Certificates > Discovered, replace each with a managed certificate, or ignore it."
_KEYS_AND_TITLES = {
    HealthLevel.AT_RISK: ("{} seen elsewhere will end soon", "discovered {} will expire soon"),
    HealthLevel.OUTAGE: ("expired {} still served elsewhere", "discovered {} expired but still being served"),
}


def build_discovery_alerts(
    new: Collection[DiscoveryEntry], expiring: Collection[tuple[DiscoveryEntry, HealthProblem]], now: datetime
) -> Iterator[Alert]:
    """Yield at most three alerts: for new certificates, for those at risk, and for those that cause an outage."""
    today = now.replace(hour=0, minute=0, second=0, microsecond=0)
    if new:
        key = f"unknown {{}} for your domains since yesterday {today:%Y-%m-%d}"
        yield _build_alert(new, key, "unmanaged {} discovered since yesterday", today + timedelta(days=1))
    monday = today - timedelta(days=today.weekday())
    for level, (key, title) in _KEYS_AND_TITLES.items():
        entries = [entry for entry, problem in expiring if problem.health.level is level]
        if entries:
            expiry_times = [entry.about.ends for entry in entries]
            yield replace(
                _build_alert(entries, f"{key} {monday:%Y-%m-%d}", title, monday + timedelta(weeks=1)),
                by=datetime.fromtimestamp(min(expiry_times), UTC),
                worse=datetime.fromtimestamp(max(expiry_times), UTC) if level is HealthLevel.OUTAGE else None,
                page=build_page_url("health", level=level, kind=SubjectKind.DISCOVERED),
                action="View certificates",
            )


def _build_alert(entries: Collection[DiscoveryEntry], key: str, title: str, until: datetime) -> Alert:
    sources = defaultdict[str, list[str]](list)
    for entry in entries:
        seen = datetime.fromtimestamp(entry.about.seen, until.tzinfo)  # a scan may be weeks old
        separator = " at " if entry.served else ""
        location = f"{entry.names[0]}{separator}{format_truncated_name_list(entry.served)}"
        sources[f"{format_source(entry.about.by)} on {seen:%-d %b}"].append(location)
    # Sources with few certificates come first, so that a flood from one source can't hide them.
    listed_sources = sorted(sources.items(), key=lambda item: len(item[1]))[:_MAX_LISTED_SOURCES]
    sentences = [f"Found by {by}: {format_truncated_name_list(names)}." for by, names in listed_sources]
    noun = "certificate" if len(entries) == 1 else "certificates"
    return Alert(
        key=key,
        severity=Severity.WARN,
        title=f"{len(entries):,} {title.format(noun)}",
        detail=" ".join([*sentences, _ADVICE]),
        until=until,
        page="findings",
    )
