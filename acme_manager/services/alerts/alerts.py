"""What somebody has to do something about, for messages: no problem that ends without them."""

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

_MOST = 10_000  # certificates with a problem to look at
_NAMED = 10  # certificates to name for each cause
_CAUSES = 5  # to tell of in one message
_TRIES = 3  # failures in a row before a cause that may pass needs somebody; that takes two hours
_PASSING = frozenset({"leader", "storage"})  # the leader can't see these: services/notifications/dispatcher.py
_COVERED = frozenset({"ca_unavailable", "private_ca", "account"})  # causes that are problems of their issuer
_RENEWAL = frozenset({Code.EXPIRED, Code.FAILING, Code.LATE, Code.WAITING})
_OWN = frozenset({Code.REQUEST_FAILED, Code.HELD})  # whoever did that knows

Mine = Callable[[str], bool]
"""Returns whether an owner's problems are of interest."""


class Snapshot(msgspec.Struct, frozen=True):
    """All certificates with a problem, and all such hosts; with many receivers, they are looked at once."""

    overview: Overview
    hosts: Sequence[Host]
    forecast: Forecast

    @property
    def complete(self) -> bool:
        """Whether there are no more certificates with a problem."""
        return self.overview.wrong_total <= len(self.overview.wrong)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Alerts:
    """Finds it out, from all that can have a problem."""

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
        """Look at everything. Raises StorageUnavailable."""
        return Snapshot(
            await self.catalogue.overview(EVERYTHING, most=_MOST),
            await self.hosts.wrong(EVERYTHING),
            await self.forecasts.of(EVERYTHING),
        )

    def of(self, seen: Snapshot, mine: Mine | None) -> dict[str, Trouble]:
        """Return what the owners that are `mine` have to know, or an administrator, by key.

        What nodes know of themselves comes from them: see `of_nodes`.
        """
        wrong = [one for one in seen.overview.wrong if mine is None or mine(one.certificate.owner)]
        found = [*_hosts(seen.hosts, mine, seen.forecast), *self._tokens(seen, mine)]
        found += self.tlsa.alerts(lambda certificate: mine is None or mine(certificate.owner))
        found += self.shared_names.troubles(lambda key: mine is None or mine(key.partition("/")[0]))
        found += strangers(self.sightings.news(mine), seen.overview.at)
        found += approval_alerts(self.approvals, self.approvals.all(), mine, seen.overview.at)
        if mine is None:
            around = troubles(self.around, report(self.budgets), all=True, admin=True)
            elsewhere = _PASSING | {PLAIN} | {one.key for one in own_troubles(self.around)}
            found += [one for one in around if one.until is None and one.key not in elsewhere]
            found += unrestricted_ca_alerts(self.base)
            found += _forgotten(self.forecasts.state.open_operations, seen.overview.at)
            ill = {name for name, one in self.around.issuer_findings.all().items() if one.warning or not one.ok}
            wrong = [it for it in wrong if it.certificate.next_issuer not in ill or it.condition.cause not in _COVERED]
        found = [one if one.by else replace(one, by=seen.forecast.by([one.key])) for one in found]
        found += _certificates(wrong, seen.forecast)
        return {one.key: one for one in found}

    def _tokens(self, seen: Snapshot, mine: Mine | None) -> Iterator[Trouble]:
        """Yield tokens that run out soon, unless another one with the same rights has taken their place."""
        tokens = [one for one in self.tokens.list() if mine is None or mine(one.username)]
        for token in tokens:
            key, end = f"token {token.id}", end_of(token.expires)
            if not ends_soon(beginning_of(token, end), end, seen.overview.at):
                continue
            used, clients = self.fetches.last_use(token.id), self.acme_clients.accounts_of_token(token.id)
            others = (one for one in tokens if one.username == token.username and end_of(one.expires) > end)
            if clients or not any(_stands_in(one, token, used) for one in others):
                title = f"A token of {token.username} expires on {end:%-d %b %Y}"
                name = f" ({token.purpose})" if token.purpose else ""
                detail = f"After that date, requests with {key}{name} are rejected. {_remedy(token, clients)}"
                yield Trouble(key=key, tone=Tone.WARN, title=title, detail=detail, until=end, page="tokens")


def _forgotten(operations: Iterable[Operation], now: datetime) -> Iterator[Trouble]:
    """Yield bulk actions that have been paused for a day: certificates that they hold back expire in the end."""
    for one in operations:
        since = from_milliseconds(one.since)
        if one.state is OperationState.PAUSED and now - since >= timedelta(days=1):
            title, page = f"Bulk operation {one.id} is paused", address("operation", id=one.id)
            detail = (
                "Resume or abort the operation. Until then, the certificates that it revokes or rekeys are not renewed."
            )
            yield Trouble(key=f"operation {one.id}", tone=Tone.WARN, title=title, detail=detail, since=since, page=page)


def _certificates(wrong: Iterable[CatalogueEntry], forecast: Forecast) -> Iterator[Trouble]:
    """Yield one problem for each place: a CA, or a zone at a CA. Its text has the causes as the home page has them.

    The same certificate can fail for one reason now and for another in its next attempt, and expire meanwhile: so a
    cause can't tell whether people know of a problem. Where one cause has several places, they are told together.
    """
    places: dict[tuple[str, ...], list[Case]] = defaultdict(list)
    for one in wrong:
        said = one.condition
        if said.code in OF_HOSTS or said.code in _OWN:
            continue
        passing = said.cure != Cure.PERSON and (said.failures < _TRIES or said.runbook_key in _COVERED)
        if said.cause and passing and said.tone is not Tone.BAD:
            continue
        issuer, what = one.certificate.next_issuer, "renewal" if said.code in _RENEWAL else said.code
        places[at_issuer(said, issuer) or (what, issuer, zone_of(one.certificate.domain))].append(case_of(one))
    for (what, issuer, *zones), found in places.items():
        trouble = _at(" ".join(("certificates", what, issuer, *zones)), issuer, "".join(zones), found)
        yield replace(trouble, by=forecast.by((), (case.id.key for case in found)))


def _at(key: str, issuer: str, zone: str, found: Sequence[Case]) -> Trouble:
    causes = by_cause(found)
    first = causes[0]
    alike = sum(one.condition.code is first.condition.code for one in found)
    many = f"{alike:,} certificates" + f" in {zone}" * bool(zone) if alike > 1 else first.first.title
    others = f", and {len(found) - alike:,} more with other problems" if len(found) > alike else ""
    told = [_in_words(one, issuer, alone=len(found) == 1) for one in causes[:_CAUSES]]
    told += [f"Further causes, not listed here: {len(causes) - _CAUSES}."] if len(causes) > _CAUSES else []
    all_of_them = address("certificates", condition=first.condition.code, issuer=issuer)
    return Trouble(
        key=key,
        tone=first.condition.tone,
        title=f"{many}: {_TITLES.get(first.condition.code, 'needs attention')}{others}",
        detail="\n\n".join(told),
        worse=max((at for one in found if (at := one.expired) is not None), default=None),
        page=of_certificate(first.first.about) if len(found) == 1 else all_of_them,
        cause=" ".join(first.first.cause) if len(causes) == 1 else "",
        runbook_key=first.condition.runbook_key,
    )


def _in_words(group: CaseGroup, issuer: str, *, alone: bool) -> str:
    names = [one.title for one in group.cases[:_NAMED]]
    names += [f"{group.count - _NAMED:,} more"] if group.count > _NAMED else []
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
    """Yield the problems of each host alone, so that they stay the same while others are mended."""
    for host in hosts:
        if mine is None or mine(host.owner):
            for one in host_troubles([host], forecast):
                yield one if one.key.startswith(host.trouble) else replace(one, key=host.trouble)


def _stands_in(other: Token, token: Token, used: datetime | None) -> bool:
    """Return whether a token was probably replaced by another one, and not `used` a day after that was made.

    One that its holder renews is not replaced: the others are those of other hosts.
    """
    same = other.domains in {(), token.domains} and other.issuers in {(), token.issuers}
    gone = used is None or used - timedelta(days=1) < beginning_of(other, end_of(other.expires))
    return gone and token.renewal is None and same and set(other.scope) >= set(token.scope)


def _remedy(token: Token, clients: Collection[str]) -> str:
    if token.renewal is None and clients:
        return "Rotate the token on the Tokens page. ACME clients keep their accounts; API clients need the new secret."
    if token.renewal is None:
        return "Rotate the token on the Tokens page, and give the new secret to the clients that use it."
    if token.expires == token.renewal.until or not token.renewal.until:
        return "The token has reached its maximum lifetime. Extend it with Actions > Allow renewal on the Tokens page."
    return "A running agent renews its token automatically. For any other client, rotate the token on the Tokens page."


def of_nodes(told: Iterable[tuple[str, Sequence[Trouble]]]) -> Iterator[Trouble]:
    """Yield what nodes have noticed about themselves: one problem, whichever of them have it."""
    by_key: dict[str, list[tuple[str, Trouble]]] = defaultdict(list)
    for name, found in told:
        for one in found:
            by_key[one.key].append((name, one))
    for same in by_key.values():
        names = ", ".join(sorted(name for name, _ in same))
        yield replace(same[0][1], title=f"{same[0][1].title} ({names})")
