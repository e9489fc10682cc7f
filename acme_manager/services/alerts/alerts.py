"""Computes the alerts for notifications: only problems that won't resolve without a person."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import datetime, timedelta

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.domain.access import EVERYTHING
from acme_manager.domain.alerts import Trouble
from acme_manager.domain.bulk_operation import Operation, OperationState
from acme_manager.domain.causes import Cure
from acme_manager.domain.condition import Code, Tone
from acme_manager.domain.condition_rules import EXPIRED_SENTENCE
from acme_manager.domain.forecast import Forecast
from acme_manager.domain.names import zone_of
from acme_manager.domain.times import from_milliseconds
from acme_manager.domain.titles import address, of_certificate
from acme_manager.domain.token import Token, beginning_of, end_of, ends_soon
from acme_manager.ports.acme_clients import AcmeClients
from acme_manager.services.access.approval_alerts import approval_alerts
from acme_manager.services.access.approvals import Approvals
from acme_manager.services.access.tokens import Tokens
from acme_manager.services.activity.fetches import Fetches
from acme_manager.services.alerts.forecasts import Forecasts
from acme_manager.services.alerts.grouping import (
    OF_HOSTS,
    Case,
    CaseGroup,
    at_issuer,
    by_cause,
    case_of,
    host_troubles,
    strangers,
)
from acme_manager.services.alerts.system import PLAIN, Surroundings, own_troubles, troubles
from acme_manager.services.alerts.unrestricted_cas import unrestricted_ca_alerts
from acme_manager.services.catalogue.catalogue import Catalogue
from acme_manager.services.catalogue.hosts import Host, Hosts
from acme_manager.services.catalogue.views import CatalogueEntry, Overview
from acme_manager.services.certificate_store.shared_names import SharedNames
from acme_manager.services.dane.tlsa_monitor import TlsaMonitor
from acme_manager.services.discovery.inventory import Sightings
from acme_manager.services.limits.budgets import Budgets, report
from acme_manager.services.runtime.dependencies import Base

_MOST = 10_000
_NAMED = 10
_CAUSES = 5
_TRIES = 3  # consecutive failures before an alert; that takes two hours
_PASSING = frozenset({"leader", "storage"})  # the leader can't see these: see dispatcher.py
_COVERED = frozenset({"ca_unavailable", "private_ca", "account"})  # covered by the issuer's alert
_RENEWAL = frozenset({Code.EXPIRED, Code.FAILING, Code.LATE, Code.WAITING})
_OWN = frozenset({Code.REQUEST_FAILED, Code.HELD})  # the user who caused these already knows

Mine = Callable[[str], bool]
"""Returns whether an owner's alerts are included."""


class Snapshot(msgspec.Struct, frozen=True):
    """The certificates and hosts with problems, collected once for all receivers."""

    overview: Overview
    hosts: Sequence[Host]
    forecast: Forecast

    @property
    def complete(self) -> bool:
        """Whether the snapshot contains every certificate that has a problem."""
        return self.overview.wrong_total <= len(self.overview.wrong)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Alerts:
    """Computes the active alerts from certificates, hosts, tokens, rate limits and cluster health."""

    base: Base
    around: Surroundings
    tokens: Tokens
    acme_clients: AcmeClients
    budgets: Budgets
    catalogue: Catalogue
    hosts: Hosts
    forecasts: Forecasts
    shared_names: SharedNames
    tlsa: TlsaMonitor
    sightings: Sightings
    approvals: Approvals
    fetches: Fetches

    async def look(self) -> Snapshot:
        """Collect all certificates and hosts with problems, and the forecast. Raises StorageUnavailable."""
        return Snapshot(
            await self.catalogue.overview(EVERYTHING, most=_MOST),
            await self.hosts.wrong(EVERYTHING),
            await self.forecasts.of(EVERYTHING),
        )

    def of(self, seen: Snapshot, mine: Mine | None) -> dict[str, Trouble]:
        """Return the alerts for the owners that match `owner_filter`, or for an administrator (None), by key.

        Alerts that nodes detect about themselves are not included: see `merge_node_alerts`.
        """
        problem_entries = [entry for entry in seen.overview.wrong if mine is None or mine(entry.certificate.owner)]
        alerts = [*_hosts(seen.hosts, mine, seen.forecast), *self._tokens(seen, mine)]
        alerts += self.tlsa.alerts(lambda certificate: mine is None or mine(certificate.owner))
        alerts += self.shared_names.troubles(lambda key: mine is None or mine(key.partition("/")[0]))
        alerts += strangers(self.sightings.news(mine), seen.overview.at)
        alerts += approval_alerts(self.approvals, self.approvals.all(), mine, seen.overview.at)
        if mine is None:
            system_alerts = troubles(self.around, report(self.budgets), all=True, admin=True)
            excluded_keys = _PASSING | {PLAIN} | {alert.key for alert in own_troubles(self.around)}
            alerts += [alert for alert in system_alerts if alert.until is None and alert.key not in excluded_keys]
            alerts += unrestricted_ca_alerts(self.base)
            alerts += _forgotten(self.forecasts.state.open_operations, seen.overview.at)
            unhealthy_issuers = {
                name for name, finding in self.around.issuer_findings.all().items() if finding.warning or not finding.ok
            }
            problem_entries = [
                entry
                for entry in problem_entries
                if entry.certificate.next_issuer not in unhealthy_issuers or entry.condition.cause not in _COVERED
            ]
        alerts = [alert if alert.by else replace(alert, by=seen.forecast.by([alert.key])) for alert in alerts]
        alerts += _certificates(problem_entries, seen.forecast)
        return {alert.key: alert for alert in alerts}

    def _tokens(self, seen: Snapshot, mine: Mine | None) -> Iterator[Trouble]:
        """Yield an alert for each token that expires soon, unless a token with the same rights has replaced it."""
        tokens = [token for token in self.tokens.list() if mine is None or mine(token.username)]
        for token in tokens:
            key = f"token {token.id}"
            expires_at = end_of(token.expires)
            if not ends_soon(beginning_of(token, expires_at), expires_at, seen.overview.at):
                continue
            last_used = self.fetches.last_use(token.id)
            clients = self.acme_clients.accounts_of_token(token.id)
            successors = (
                other for other in tokens if other.username == token.username and end_of(other.expires) > expires_at
            )
            if clients or not any(_stands_in(other, token, last_used) for other in successors):
                title = f"A token of {token.username} expires on {expires_at:%-d %b %Y}"
                name = f" ({token.purpose})" if token.purpose else ""
                detail = f"After that date, requests with {key}{name} are rejected. {_remedy(token, clients)}"
                yield Trouble(key=key, tone=Tone.WARN, title=title, detail=detail, until=expires_at, page="tokens")


def _forgotten(operations: Iterable[Operation], now: datetime) -> Iterator[Trouble]:
    """Yield an alert for each bulk operation paused for a day: the certificates that it holds eventually expire."""
    for operation in operations:
        since = from_milliseconds(operation.since)
        if operation.state is OperationState.PAUSED and now - since >= timedelta(days=1):
            title = f"Bulk operation {operation.id} is paused"
            page = address("operation", id=operation.id)
            detail = (
                "Resume or abort the operation. Until then, the certificates that it revokes or rekeys are not renewed."
            )
            yield Trouble(
                key=f"operation {operation.id}", tone=Tone.WARN, title=title, detail=detail, since=since, page=page
            )


def _certificates(wrong: Iterable[CatalogueEntry], forecast: Forecast) -> Iterator[Trouble]:
    """Yield one alert for each CA, or zone at a CA, that lists the causes like the home page.

    Alerts are not keyed by cause, because a certificate can fail for a different reason in each attempt, and expire
    meanwhile. Alerts that share a single cause are sent together.
    """
    groups: dict[tuple[str, ...], list[Case]] = defaultdict(list)
    for entry in wrong:
        condition = entry.condition
        if condition.code in OF_HOSTS or condition.code in _OWN:
            continue
        is_transient = condition.cure != Cure.PERSON and (
            condition.failures < _TRIES or condition.runbook_key in _COVERED
        )
        if condition.cause and is_transient and condition.tone is not Tone.BAD:
            continue
        issuer = entry.certificate.next_issuer
        kind = "renewal" if condition.code in _RENEWAL else condition.code
        group_key = at_issuer(condition, issuer) or (kind, issuer, zone_of(entry.certificate.domain))
        groups[group_key].append(case_of(entry))
    for (kind, issuer, *zones), cases in groups.items():
        alert = _at(" ".join(("certificates", kind, issuer, *zones)), issuer, "".join(zones), cases)
        yield replace(alert, by=forecast.by((), (case.id.key for case in cases)))


def _at(key: str, issuer: str, zone: str, found: Sequence[Case]) -> Trouble:
    causes = by_cause(found)
    first = causes[0]
    same_code_count = sum(case.condition.code is first.condition.code for case in found)
    if same_code_count > 1:
        in_zone = f" in {zone}" if zone else ""
        subject = f"{same_code_count:,} certificates{in_zone}"
    else:
        subject = first.first.title
    others = f", and {len(found) - same_code_count:,} more with other problems" if len(found) > same_code_count else ""
    paragraphs = [_in_words(group, issuer, alone=len(found) == 1) for group in causes[:_CAUSES]]
    if len(causes) > _CAUSES:
        paragraphs.append(f"Further causes, not listed here: {len(causes) - _CAUSES}.")
    list_page = address("certificates", condition=first.condition.code, issuer=issuer)
    return Trouble(
        key=key,
        tone=first.condition.tone,
        title=f"{subject}: {_TITLES.get(first.condition.code, 'needs attention')}{others}",
        detail="\n\n".join(paragraphs),
        worse=max((expired_at for case in found if (expired_at := case.expired) is not None), default=None),
        page=of_certificate(first.first.about) if len(found) == 1 else list_page,
        cause=" ".join(first.first.cause) if len(causes) == 1 else "",
        runbook_key=first.condition.runbook_key,
    )


def _in_words(group: CaseGroup, issuer: str, *, alone: bool) -> str:
    names = [case.title for case in group.cases[:_NAMED]]
    if group.count > _NAMED:
        names.append(f"{group.count - _NAMED:,} more")
    listed = "" if alone else f"\n\nCertificates from {issuer}: {', '.join(names)}"
    # A notification has no page around it that says which certificate "it" is.
    expired = f"{group.count:,} certificates have expired." if group.count > 1 else f"{names[0]} has expired."
    sentence = group.condition.sentence.replace(EXPIRED_SENTENCE, expired)
    return f"{sentence}\n{group.condition.advice}".strip() + listed


_TITLES = {
    Code.EXPIRED: "expired",
    Code.REVOKED: "revoked because the private key may be compromised",
    Code.FAILING: "the renewal is failing",
    Code.LATE: "not renewed in time",
    Code.KEY_DISCLOSED: "the private key was exposed",
    Code.NO_ISSUER: "the issuer is not configured",
    Code.WAITING: "the renewal is delayed",
    Code.UNKNOWN: "no expiry date",
}


def _hosts(hosts: Iterable[Host], mine: Mine | None, forecast: Forecast) -> Iterator[Trouble]:
    """Yield separate alerts for each host, so that they stay the same while other hosts are fixed."""
    for host in hosts:
        if mine is None or mine(host.owner):
            for alert in host_troubles([host], forecast):
                yield alert if alert.key.startswith(host.trouble) else replace(alert, key=host.trouble)


def _stands_in(other: Token, token: Token, used: datetime | None) -> bool:
    """Return whether `candidate` probably replaced `token`, which was not used a day after the candidate's creation.

    A token that its holder renews is never replaced: similar tokens belong to other hosts.
    """
    covers_same_names = other.domains in {(), token.domains} and other.issuers in {(), token.issuers}
    is_unused = used is None or used - timedelta(days=1) < beginning_of(other, end_of(other.expires))
    return is_unused and token.renewal is None and covers_same_names and set(other.scope) >= set(token.scope)


def _remedy(token: Token, clients: Collection[str]) -> str:
    if token.renewal is None and clients:
        return "Rotate the token on the Tokens page. ACME clients keep their accounts; API clients need the new secret."
    if token.renewal is None:
        return "Rotate the token on the Tokens page, and give the new secret to the clients that use it."
    if token.expires == token.renewal.until or not token.renewal.until:
        return "The token has reached its maximum lifetime. Extend it with Actions > Allow renewal on the Tokens page."
    return "A running agent renews its token automatically. For any other client, rotate the token on the Tokens page."


def of_nodes(told: Iterable[tuple[str, Sequence[Trouble]]]) -> Iterator[Trouble]:
    """Merge the alerts that nodes report about themselves into one alert for each key, which names the nodes."""
    by_key: dict[str, list[tuple[str, Trouble]]] = defaultdict(list)
    for name, alerts in told:
        for alert in alerts:
            by_key[alert.key].append((name, alert))
    for reports in by_key.values():
        names = ", ".join(sorted(name for name, _ in reports))
        yield replace(reports[0][1], title=f"{reports[0][1].title} ({names})")
