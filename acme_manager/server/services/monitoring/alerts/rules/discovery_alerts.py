"""Finds the discovered certificates that are new, or that expire.

An alert's key covers one day or one week. So later discoveries cause a new notification, and the end of a period is not
reported as a resolution. The keys are stored with sent notifications, so they must not change.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial

import msgspec
from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.alerts.active_alert import describe_from_runbook
from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.problem import Fix, Problem, select_facts
from acme_manager.domain.alerts.text import AlertText
from acme_manager.domain.alerts.visibility import Reader, Subject, Visibility
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.discovery.discovered import format_source
from acme_manager.domain.health.health import HealthLevel, SubjectKind
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.features.discovery.expiry import ExpiringCertificates
from acme_manager.server.services.features.discovery.inventory import DiscoveryEntry
from acme_manager.server.services.monitoring.alerts.node_state import NodeState

_MAX_LISTED_SOURCES = 10
_KEYS_AND_TITLES = {
    HealthLevel.AT_RISK: ("{} seen elsewhere will end soon", "discovered {} will expire soon"),
    HealthLevel.OUTAGE: ("expired {} still served elsewhere", "discovered {} expired but still being served"),
}


class _Discoveries(msgspec.Struct, ProblemFacts, frozen=True):
    """The discovered certificates that a problem reports."""

    entries: Sequence[DiscoveryEntry]


async def find_discovered_certificates(state: NodeState) -> Iterable[Problem]:
    """Return the new and the expiring certificates. Each owner has own problems, with only the places that it sees."""
    scopes = [state.reader.access]
    if state.reader.is_receiver:
        scopes += map(CertificateAccessFilter, filter(state.has_receiver, await _list_possible_owners(state)))
    discovery = state.sources.discovery
    problems = list[Problem]()
    for scope in scopes:
        new = discovery.list_new_certificates(scope.owner)
        if new and scope.is_restricted:
            new = await discovery.filter_by_access(scope, new)
        expiring = await state.sources.discovered_expiry.find_expiring(scope)
        problems += _build_problems(scope, new, expiring, state.now)
    return problems


async def _list_possible_owners(state: NodeState) -> Sequence[str]:
    """Return the owners that may see a discovered certificate: by name, as reporter or by assignment."""
    owners = set(state.sources.discovery.list_owners_with_new_certificates())
    entries, _ = await state.sources.discovered_expiry.find_expiring(state.reader.access)
    if entries:
        owners.update(state.cluster_state.certificates.owners(), state.cluster_state.teams.keys())
    async for entry in CooperativeIterator(entries):
        owners.update(filter(None, (entry.assigned_owner, *(seen.owner for seen in entry.observations))))
    return sorted(owners)


def _build_problems(
    scope: CertificateAccessFilter, new: Sequence[DiscoveryEntry], expiring: ExpiringCertificates, now: datetime
) -> Iterator[Problem]:
    """Yield at most three problems: for new certificates, for those at risk, and for those that cause an outage."""
    subject = Subject()
    if scope.owner is not None:
        subject = Subject(visibility=Visibility.OWNERS_ONLY, shared_with=(scope.owner,), resource=scope)
    build_problem = partial(Problem, code="discovered", subject=subject, describe=_describe)
    today = now.replace(hour=0, minute=0, second=0, microsecond=0)
    if new:
        yield build_problem(
            key=f"unknown {{}} for your domains since yesterday {today:%Y-%m-%d}",
            title="unmanaged {} discovered since yesterday",
            until=today + timedelta(days=1),
            fix=Fix("findings"),
            facts=_Discoveries(new),
        )
    monday = today - timedelta(days=today.weekday())
    for level, (key, title) in _KEYS_AND_TITLES.items():
        entries = [
            entry
            for entry, problem in zip(expiring.entries, expiring.problems, strict=True)
            if problem.health.level is level
        ]
        if entries:
            expiry_times = [entry.about.not_after for entry in entries]
            yield build_problem(
                key=f"{key} {monday:%Y-%m-%d}",
                title=title,
                until=monday + timedelta(weeks=1),
                outage_at=datetime.fromtimestamp(min(expiry_times), UTC),
                escalated_at=datetime.fromtimestamp(max(expiry_times), UTC) if level is HealthLevel.OUTAGE else None,
                fix=Fix(build_page_url("health", level=level, kind=SubjectKind.DISCOVERED), "View certificates"),
                affects=[problem for problem in expiring.problems if problem.health.level is level],
                facts=_Discoveries(entries),
            )


def _describe(problems: Sequence[Problem], reader: Reader) -> AlertText:
    """Return the text for the certificates of all the reader's owners. The period matters only to notifications."""
    entries = {
        entry.about.certificate: entry for facts in select_facts(problems, _Discoveries) for entry in facts.entries
    }.values()
    sources = defaultdict[str, list[str]](list)
    for entry in entries:
        seen = datetime.fromtimestamp(entry.about.seen_at, UTC)  # a scan may be weeks old
        separator = " at " if entry.served else ""
        location = f"{entry.names[0]}{separator}{format_truncated_name_list(entry.served)}"
        sources[f"{format_source(entry.about.by)} on {seen:%-d %b}"].append(location)
    # Sources with few certificates come first, so that a flood from one source can't hide them.
    listed_sources = sorted(sources.items(), key=lambda item: len(item[1]))[:_MAX_LISTED_SOURCES]
    sentences = [f"Found by {by}: {format_truncated_name_list(names)}." for by, names in listed_sources]
    noun = "certificate" if len(entries) == 1 else "certificates"
    text = describe_from_runbook(problems, reader)
    return replace(
        text.with_advice(" ".join([*sentences, text.reason]).strip(), text.steps),
        title=f"{len(entries):,} {text.title.format(noun)}",
        until=text.until if reader.is_receiver else None,
    )
