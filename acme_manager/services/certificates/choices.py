"""Choices for the forms of certificate requests: issuers and their health, challenges, profiles."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

import attrs
import msgspec

from acme_manager.config.http_stores import OWN
from acme_manager.config.model import AUTO, IssuerConfig
from acme_manager.dns.providers import Tier, lets_in
from acme_manager.dns.solver import DnsSolvers
from acme_manager.domain.http_challenge import display_name
from acme_manager.domain.token import Token
from acme_manager.services.access.authorization import Authorization
from acme_manager.services.access.owners import Owners
from acme_manager.services.limits.budgets import Budgets, IssuerBudget, report
from acme_manager.services.runtime.dependencies import Base
from acme_manager.util.concurrency import together

_PATIENCE = 1.0  # seconds for a CA to answer what this node has not cached


class IssuerChoice(msgspec.Struct, frozen=True, kw_only=True):
    """An issuer. `error` says why it is unavailable; `paused` is the time until which it accepts no orders at all."""

    name: str
    description: str
    challenge: str  # its default; empty if it has none
    error: str
    paused: datetime | None
    profiles: dict[str, str]  # name to description


class Choices(msgspec.Struct, frozen=True, kw_only=True):
    """Everything there is to choose from. services/preflight tells whether the choices fit together."""

    issuers: Sequence[IssuerChoice]
    credentials: Sequence[str]  # credential sets for DNS, and `auto` if sets are chosen by zone
    providers: Sequence[str]  # DNS providers that have variables, and plugins
    http: Sequence[str]
    owners: Sequence[str]  # all known ones; empty if callers may only use their own name
    server_keys: bool


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RequestChoices:
    """The choices of each caller, on any node."""

    base: Base
    authorization: Authorization
    owners: Owners
    budgets: Budgets
    dns: DnsSolvers

    async def find(self, caller: Token, *, any_owner: bool, current_issuer: str = "") -> Choices:
        """Return what a caller may choose from; with `any_owner`, for any owner. Raises no AcmeManagerError.

        `current_issuer` is the issuer of the certificate that is being edited, which it may always keep.
        """
        configs = [
            one
            for name, one in sorted(self.base.context.settings.issuers.items())
            if any_owner or name == current_issuer or self.authorization.may_use_issuer(caller, name)
        ]
        sets = [
            one
            for one in self.base.context.settings.config.dns_credentials.values()
            if any_owner or self.dns.allows(one, caller.username)
        ]
        environ = self.base.context.settings.config.environ
        own = (one for one in self.dns.providers() if one.tier is Tier.OWN or any(map(lets_in, one.found_in(environ))))
        budgets = report(self.budgets)
        stores = {one.http_challenge for one in configs if one.http_challenge}
        return Choices(
            issuers=await together(lambda one: self._choice(one, budgets[one.name]), configs),
            credentials=([AUTO] if any(one.zones for one in sets) else []) + sorted(one.name for one in sets),
            providers=sorted(one.name for one in own),
            http=[*OWN, *sorted(stores.difference(OWN))],
            owners=sorted(self.owners.all()) if any_owner else [],
            server_keys=self.base.context.settings.common.server_managed_keys,
        )

    async def _choice(self, config: IssuerConfig, budget: IssuerBudget) -> IssuerChoice:
        finding = self.base.context.findings.get(config.name)
        return IssuerChoice(
            name=config.name,
            description=config.description,
            challenge=config.dns_challenge or display_name(config.http_challenge),
            error=finding.error if finding else "",
            paused=max((one.until for one in budget.pauses if not one.about), default=None),
            profiles=await self._profiles(config.name) if finding and finding.ok else {},
        )

    async def _profiles(self, issuer: str) -> dict[str, str]:
        """Return an issuer's profiles. Only for healthy ones: asking others could create an account, or take long."""
        facts = await self.base.issuers.facts_of(issuer, _PATIENCE)
        return dict(facts.profiles) if facts else {}
