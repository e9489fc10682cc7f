"""Choices for the forms of certificate requests: issuers and their health, challenges, profiles."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

import attrs
import msgspec

from acme_manager.common.config.http_stores import BUILTIN_RESPONDERS
from acme_manager.common.config.model import AUTO, IssuerConfig
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.access.token import Token
from acme_manager.domain.orders.http_challenge import to_display_challenge_name
from acme_manager.server.dns.providers import ProviderSupportTier, is_credential_variable
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.issuers.private_ca_roles import find_builtin_max_days
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets, IssuerBudget, report_issuer_budgets
from acme_manager.server.services.runtime.dependencies import NodeDeps

_PROFILE_LOOKUP_TIMEOUT_SECONDS = 1.0  # applies if this node has not cached the CA's profiles


class IssuerChoice(msgspec.Struct, frozen=True, kw_only=True):
    """An issuer. `error` says why it is unavailable; `paused` is the time until which it accepts no orders at all."""

    name: str
    description: str
    is_private_ca: bool
    default: bool
    challenge: str  # its default; empty if it has none
    error: str
    paused: datetime | None
    profiles: dict[str, str]  # name to description
    max_days: int = 0  # the longest lifetime; 0 if only the CA knows it
    default_key_type: str = ""


class RequestFormChoices(msgspec.Struct, frozen=True, kw_only=True):
    """All options of the request form. services/preflight checks whether a combination is valid."""

    issuers: Sequence[IssuerChoice]
    credentials: Sequence[str]  # credential sets for DNS, and `auto` if sets are chosen by zone
    providers: Sequence[str]  # DNS providers that have variables, and plugins
    http: Sequence[str]
    owners: Sequence[str]  # all known ones; empty if callers may only use their own name
    server_keys: bool


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RequestChoiceService:
    """Computes the options of the request form for a caller, on any node."""

    deps: NodeDeps
    authorization: CertificateAuthorizer
    owners: OwnerDirectory
    budgets: CaRateLimitBudgets
    dns: DnsSolverFactory

    async def list_choices(self, caller: Token, *, any_owner: bool, current_issuer: str = "") -> RequestFormChoices:
        """Return the options available to a caller; with `any_owner`, to any owner. Raises no AcmeManagerError.

        `current_issuer` is the issuer of the certificate that is being edited, which is always offered.
        """
        configs = [
            config
            for name, config in sorted(self.deps.settings.issuers.items())
            if any_owner or name == current_issuer or self.authorization.may_use_issuer(caller, name)
        ]
        credential_sets = [
            credentials
            for credentials in self.deps.settings.config.dns_credentials.values()
            if any_owner or self.dns.can_owner_use_credentials(credentials, caller.username)
        ]
        budgets = report_issuer_budgets(self.budgets)
        stores = {config.http_challenge for config in configs if config.http_challenge}
        return RequestFormChoices(
            issuers=await map_concurrently(
                lambda config: self._build_issuer_choice(config, budgets[config.name]), configs
            ),
            credentials=([AUTO] if any(credentials.zones for credentials in credential_sets) else [])
            + sorted(credentials.name for credentials in credential_sets),
            providers=self.list_usable_providers(),
            http=[*BUILTIN_RESPONDERS, *sorted(stores.difference(BUILTIN_RESPONDERS))],
            owners=sorted(self.owners.list_owners()) if any_owner else [],
            server_keys=self.deps.settings.common.server_managed_keys,
        )

    def list_usable_providers(self) -> list[str]:
        """Return the names of the DNS plugins, and of the DNS providers with credentials in the environment."""
        environ = self.deps.settings.config.environ
        return sorted(
            provider.name
            for provider in self.dns.list_providers()
            if provider.tier is ProviderSupportTier.OWN
            or any(map(is_credential_variable, provider.find_set_variables(environ)))
        )

    async def _build_issuer_choice(self, config: IssuerConfig, budget: IssuerBudget) -> IssuerChoice:
        health = self.deps.context.issuer_health.get(config.name)
        return IssuerChoice(
            name=config.name,
            description=config.description,
            is_private_ca=self.deps.issuers.is_private_ca(config.name),
            default=config.name == self.deps.settings.chosen_default_issuer,
            challenge=config.dns_challenge or to_display_challenge_name(config.http_challenge),
            error=health.error if health else "",
            paused=max((pause.until for pause in budget.pauses if not pause.about), default=None),
            profiles=await self._fetch_profiles(config.name) if health and health.ok else {},
            max_days=find_builtin_max_days(self.deps.settings.config, config.name) or config.max_days,
            default_key_type=config.default_key_type,
        )

    async def _fetch_profiles(self, issuer: str) -> dict[str, str]:
        """Return an issuer's profiles. Call only for healthy issuers: others could be slow, or create an account."""
        issuer_info = await self.deps.issuers.try_fetch_info(issuer, _PROFILE_LOOKUP_TIMEOUT_SECONDS)
        return dict(issuer_info.profiles) if issuer_info else {}
