"""`/api/v1/issuers` and `/ratelimits`: the CAs that a caller may use, their health, and rate limit usage."""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import datetime

import msgspec
from quart import Blueprint, Response

from acme_manager.api.auth import require_caller
from acme_manager.api.openapi import API_KEY, BEARER, File, Nothing, describe
from acme_manager.api.request import is_browser, lead_to, services
from acme_manager.api.responses import answer, filled
from acme_manager.config.model import IssuerConfig
from acme_manager.domain.access import EVERYTHING
from acme_manager.domain.rate_limits import LimitKind
from acme_manager.domain.restrictions import allows_issuer
from acme_manager.domain.times import format_time
from acme_manager.domain.token import Token
from acme_manager.ports.issuance import IssuerFacts, Trust
from acme_manager.services.limits.budgets import IssuerBudget, report
from acme_manager.services.limits.rate_limits import Usage
from acme_manager.util.concurrency import together

routes = Blueprint("issuers", __name__, url_prefix="/api/v1/issuers")

_PATIENCE = 1.0  # for a CA to return information that this node has not cached
rate_limit_routes = Blueprint("rate_limits", __name__)


class RateLimit(msgspec.Struct, frozen=True, kw_only=True):
    """An owner's usage of this server's order rate limit for one certificate.

    Times look like `2025-02-09 11:09:01 +0000 UTC`. `Remaining` is the time until the rate limit window ends: `1h5m`,
    `5m10s`, `10s`, or `expired`.
    """

    Owner: str
    Issuer: str
    Domain: str
    Name: str
    RequestCount: int
    MaxRequests: int
    WindowStart: str
    WindowEnd: str
    Remaining: str


RateLimitsAnswer = list[RateLimit]


class IssuerHealthAnswer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of this node's latest health check of a CA.

    `warning` describes a problem that will make future renewals at this CA fail.
    """

    ok: bool
    error: str = ""
    warning: str = ""
    since: str
    checked_at: str


class BudgetAnswer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The remaining capacity of one of a CA's rate limits: `left` out of `count`.

    `about` is the domain, name or set of names that the limit applies to, and is omitted for the limit of the ACME
    account. If the limit is used up, `next_free` is when the next order is possible.
    """

    limit: str
    about: str = ""
    count: int
    left: int
    next_free: str = ""


class PauseAnswer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A pause that a CA has imposed with a rate limit error: no orders are placed before `until`.

    `about` is the affected domain or name. Without `about`, the pause applies to all orders.
    """

    about: str = ""
    until: str


class IssuerAnswer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An issuer: a configured CA. Empty fields are omitted, and times are in RFC 3339.

    - `account`: this server's account at the CA, if known.
    - `restricted`: true if only tokens and teams that list the issuer in their `issuers` may use it.
    - `health`: the latest health check; missing before the first check.
    - `limits`: the CA's rate limits, as configured.
    - `budget`: the remaining capacity of the account's rate limit, and of other limits that are nearly used up.
    """

    name: str
    ca_dir_url: str
    account: str = ""
    fallback: list[str] = []
    restricted: bool = False
    health: IssuerHealthAnswer | msgspec.UnsetType = msgspec.UNSET
    limits: dict[str, str]
    budget: list[BudgetAnswer]
    paused: list[PauseAnswer]


IssuersAnswer = list[IssuerAnswer]


@routes.get("")
@describe({200: IssuersAnswer}, security=(API_KEY, BEARER), problems=(401, 503))
async def list_issuers() -> Response:
    """List issuers.

    The admin API key sees all issuers. A token sees only the issuers that it may use. Rate limit usage per domain or
    name is shown only with the admin API key, because the names may belong to other owners.
    """
    caller = require_caller()
    return answer([issuer for issuer, _, _ in await issuer_records(issuers_of(caller), names=caller is None)])


@routes.get("/<name>/trust")
@describe({200: Trust}, security=(), problems=(404, 503))
async def trust(name: str) -> Response:
    """Get the trust bundle of a private CA.

    Returns the root certificates and the CRLs, in PEM, of an issuer of the type `vault-pki`.
    """
    return answer(await services().private_cas.trust_bundle(name))


@routes.get("/<name>/root.crt")
@describe({200: File}, security=(), problems=(404, 503))
async def root(name: str) -> Response:
    """Download the root certificates of a private CA.

    Returns one PEM file with a content type that makes phones, browsers and Windows offer to install it.
    """
    bundle = await services().private_cas.trust_bundle(name)
    return Response(bundle.roots, content_type="application/x-x509-ca-cert")


async def issuer_records(
    allowed: Callable[[str], bool], *, names: bool
) -> list[tuple[IssuerAnswer, IssuerConfig, IssuerFacts | None]]:
    """Return the response, configuration and CA information of each allowed issuer, sorted by name.

    `include_names` adds the rate limits of individual domains.
    """
    budgets = {name: budget if names else budget.without_names() for name, budget in report(services().budgets).items()}
    configs = [config for name, config in sorted(services().settings.issuers.items()) if allowed(name)]
    infos = await together(_facts, configs)
    return [
        (_shown(config, info, budgets[config.name]), config, info) for config, info in zip(configs, infos, strict=True)
    ]


def issuers_of(token: Token | None) -> Callable[[str], bool]:
    """Return a predicate for the issuer names that a token may see. Without a token, all issuers pass."""
    return lambda name: token is None or allows_issuer(token.issuers, name)


async def _facts(config: IssuerConfig) -> IssuerFacts | None:
    """Return the CA's information, or None unless the CA is healthy: the query could create an account or be slow."""
    health = services().issuer_findings.get(config.name)
    return await services().issuers.facts_of(config.name, _PATIENCE) if health and health.ok else None


def _shown(config: IssuerConfig, facts: IssuerFacts | None, budget: IssuerBudget) -> IssuerAnswer:
    limits = budget.limits
    health = services().issuer_findings.get(config.name)
    limits_by_kind = {kind.value: str(limits.of(kind) or "none") for kind in LimitKind}
    return filled(
        IssuerAnswer,
        config,
        account=facts and facts.account,
        health=health and filled(IssuerHealthAnswer, health),
        limits={"preset": limits.preset, **limits_by_kind, "renewals_exempt": limits.renewals_exempt},
        budget=[filled(BudgetAnswer, level, limit=level.kind) for level in budget.levels],
        paused=[filled(PauseAnswer, pause) for pause in budget.pauses],
    )


@rate_limit_routes.get("/ratelimits")
@describe({200: RateLimitsAnswer, 303: Nothing}, security=(API_KEY, BEARER), problems=(401, 503))
async def rate_limits() -> Response:
    """Show the usage of this server's order rate limits.

    Returns the number of recent orders per certificate. The admin API key sees all certificates, and a token sees only
    its owner's certificates. Browsers are redirected to the Rate limits page.
    """
    if is_browser():
        return lead_to("ui/ratelimits")
    caller = require_caller()
    now = services().clock.now()
    access = caller.read_access if caller else EVERYTHING
    return answer([usage_record(usage, now) for usage in services().rate_limits.list(access)])


def usage_record(usage: Usage, now: datetime) -> RateLimit:
    """Return the usage with the Go program's field names."""
    return RateLimit(
        Owner=usage.owner,
        Issuer=usage.issuer,
        Domain=usage.domain,
        Name=usage.name,
        RequestCount=usage.request_count,
        MaxRequests=usage.max_requests,
        WindowStart=format_time(usage.start),
        WindowEnd=format_time(usage.end()),
        Remaining=_remaining((usage.end() - now).total_seconds()),
    )


def _remaining(seconds: float) -> str:
    """Return the time left as `1h5m`, `5m10s`, `10s`, or `expired`."""
    if seconds <= 0:
        return "expired"
    minutes, remaining_seconds = divmod(math.ceil(seconds), 60)
    if minutes >= 60:
        return f"{minutes // 60}h{minutes % 60}m"
    return f"{minutes}m{remaining_seconds}s" if minutes else f"{remaining_seconds}s"
