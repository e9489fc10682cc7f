"""Describes the issuers that a caller may use, with their health and their CAs' rate limits."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.access.restrictions import allows_issuer
from acme_manager.domain.access.token import Token
from acme_manager.domain.limits.ca_rate_limits import RateLimitKind
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import (
    build_struct_from_attributes,
)
from acme_manager.server.services.limits.ca_budgets import IssuerBudget, report_issuer_budgets

_ISSUER_INFO_TIMEOUT_SECONDS = 1.0  # for a CA to return information that this node has not cached


class IssuerHealthResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of the leader's latest health check of a CA.

    `warning` describes a problem that will make future renewals at this CA fail. `order_failed_at` is set while the
    check passes, but the latest order has failed because of the CA.
    """

    ok: bool
    error: str = ""
    warning: str = ""
    since: str
    checked_at: str
    order_failed_at: str | None = None


class RateLimitBudgetResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The remaining capacity of one of a CA's rate limits: `left` out of `count`.

    `about` is the domain, name or set of names that the limit applies to, and is omitted for the limit of the ACME
    account. If the limit is used up, `next_free` is when the next order is possible.
    """

    limit: str
    about: str = ""
    count: int
    left: int
    next_free: str = ""


class IssuerPauseResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A pause that a CA has imposed with a rate limit error: no orders are placed before `until`.

    `about` is the affected domain or name. Without `about`, the pause applies to the account's new orders.
    """

    about: str = ""
    until: str


class IssuerResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An issuer: a configured CA. Empty fields are omitted, and times are in RFC 3339.

    - `source`: `config` for an issuer in `config.yml`, or `storage`.
    - `default`: true if new requests without an issuer use this issuer.
    - `account`: this server's account at the CA, if known.
    - `restricted`: true if only tokens and teams that list the issuer in their `issuers` may use it.
    - `health`: the latest health check; missing before the first check.
    - `limits`: the CA's rate limits, as configured.
    - `budget`: the remaining capacity of the account's rate limit, and of other limits that are nearly used up.
    """

    name: str
    source: str
    ca_dir_url: str
    account: str = ""
    fallback: list[str] = []
    restricted: bool = False
    default: bool = False
    health: IssuerHealthResponse | msgspec.UnsetType = msgspec.UNSET
    limits: dict[str, str]
    budget: list[RateLimitBudgetResponse]
    paused: list[IssuerPauseResponse]


async def build_issuer_responses(
    is_allowed: Callable[[str], bool], *, include_names: bool
) -> list[tuple[IssuerResponse, IssuerConfig, IssuerMetadata | None]]:
    """Return the response, configuration and CA information of each allowed issuer, sorted by name.

    `include_names` adds the rate limits of individual domains.
    """
    budgets = {
        name: budget if include_names else budget.without_names()
        for name, budget in report_issuer_budgets(current_services().limits.budgets).items()
    }
    configs = [config for name, config in sorted(current_services().settings.issuers.items()) if is_allowed(name)]
    infos = await map_concurrently(_fetch_issuer_info_if_healthy, configs)
    return [
        (_build_issuer_response(config, info, budgets[config.name]), config, info)
        for config, info in zip(configs, infos, strict=True)
    ]


def make_issuer_filter(token: Token | None) -> Callable[[str], bool]:
    """Return a predicate for the issuer names that a token may see. Without a token, all issuers pass."""
    return lambda name: token is None or allows_issuer(token.issuers, name)


async def _fetch_issuer_info_if_healthy(config: IssuerConfig) -> IssuerMetadata | None:
    """Return the CA's information, or None unless the CA is healthy: the query could create an account or be slow."""
    health = current_services().issuer_health.get(config.name)
    return (
        await current_services().issuers.try_fetch_info(config.name, _ISSUER_INFO_TIMEOUT_SECONDS)
        if health and health.ok
        else None
    )


def _build_issuer_response(config: IssuerConfig, info: IssuerMetadata | None, budget: IssuerBudget) -> IssuerResponse:
    limits = budget.limits
    health = current_services().issuer_health.get(config.name)
    limits_by_kind = {kind.value: str(limits.get_limit(kind) or "none") for kind in RateLimitKind}
    return build_struct_from_attributes(
        IssuerResponse,
        config,
        source="storage" if config.is_stored else "config",
        default=config.name == current_services().settings.chosen_default_issuer,
        account=info.account if info else None,
        health=build_struct_from_attributes(IssuerHealthResponse, health) if health else None,
        limits={"preset": limits.preset, **limits_by_kind, "renewals_exempt": limits.renewals_exempt},
        budget=[
            build_struct_from_attributes(RateLimitBudgetResponse, level, limit=level.kind) for level in budget.levels
        ],
        paused=[build_struct_from_attributes(IssuerPauseResponse, pause) for pause in budget.pauses],
    )
