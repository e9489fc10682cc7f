"""Simulates the renewals that count towards the CAs' rate limits, to find the certificates that expire waiting."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import datetime

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.forecast import (
    FORECAST_HORIZON_SECONDS,
    CertificateRenewalCycle,
    can_renew_all_in_time,
    simulate_rate_limited_orders,
)
from acme_manager.domain.limits.ca_budget import ACCOUNT_BUCKET, RateLimitBucket, get_pause_end, iter_buckets_for_names
from acme_manager.domain.limits.ca_rate_limits import CaRateLimits, RateLimitKind, RenewalExemption, TokenBucketLimit
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.monitoring.catalogue.row import CatalogueRow

_LIMIT_KINDS = (RateLimitKind.ORDERS, RateLimitKind.DOMAIN)
_Renewals = Mapping[str, CertificateRenewalCycle]  # by certificate key


async def predict_rate_limit_outages(
    budgets: CaRateLimitBudgets, limits: Mapping[str, CaRateLimits], rows: Sequence[CatalogueRow], now: datetime
) -> dict[str, float]:
    """Return the Unix time of the outage by certificate key. `limits` are by issuer, and all owners share them."""
    outages = dict[str, float]()
    horizon = now.timestamp() + FORECAST_HORIZON_SECONDS
    for issuer, limited_rows in (await _group_limited_rows(limits, rows, now.timestamp())).items():
        ledger = budgets.get_ledger(issuer)
        resume_at = get_pause_end(ledger, ACCOUNT_BUCKET, now).timestamp()
        shortest = min(row.expires - max(row.due, resume_at) for row in limited_rows)
        for kind in _LIMIT_KINDS:
            limit = limits[issuer].get_limit(kind)
            if limit is None or can_renew_all_in_time(len(limited_rows), shortest, limit):
                continue
            async for bucket, renewals in CooperativeIterator((await _group_by_bucket(kind, limited_rows)).items()):
                full_at = ledger.get(bucket.key, now)
                if full_at > limit.compute_latest_plausible_full_time(now):
                    full_at = now
                expiries = await _simulate_bucket(renewals, limit, full_at.timestamp(), resume_at, horizon)
                async for key, expiry in CooperativeIterator(zip(renewals, expiries, strict=True)):
                    if expiry < outages.get(key, horizon):
                        outages[key] = expiry
    return outages


async def _group_limited_rows(
    limits: Mapping[str, CaRateLimits], rows: Sequence[CatalogueRow], unix_now: float
) -> Mapping[str, Sequence[CatalogueRow]]:
    """Return the certificates whose renewals count towards a rate limit, by issuer."""
    issuers = {name for name, issuer_limits in limits.items() if any(map(issuer_limits.get_limit, _LIMIT_KINDS))}
    rows_by_issuer = defaultdict[str, list[CatalogueRow]](list)
    async for row in CooperativeIterator(rows if issuers else ()):
        issuer = row.certificate.next_issuer
        if issuer not in issuers or min(row.expires, row.overdue_at) <= unix_now:
            continue
        # An exemption for ARI applies too, because certificates are renewed in the window that the CA suggests.
        if limits[issuer].renewals_exempt is RenewalExemption.NONE or row.certificate.actual_issuer != issuer:
            rows_by_issuer[issuer].append(row)
    return rows_by_issuer


async def _group_by_bucket(kind: RateLimitKind, rows: Sequence[CatalogueRow]) -> Mapping[RateLimitBucket, _Renewals]:
    by_bucket = defaultdict[RateLimitBucket, dict[str, CertificateRenewalCycle]](dict)
    async for row in CooperativeIterator(rows):
        cycle = row.renewal_cycle
        if cycle is None:
            continue
        if kind is RateLimitKind.ORDERS:
            by_bucket[ACCOUNT_BUCKET][row.key] = cycle
            continue
        try:
            for bucket in iter_buckets_for_names(kind, row.certificate.identifiers):
                by_bucket[bucket][row.key] = cycle
        except InvalidRequest:  # a record of another program, with names that can't be ordered
            continue
    return by_bucket


async def _simulate_bucket(
    renewals: _Renewals, limit: TokenBucketLimit, full_at: float, resume_at: float, horizon: float
) -> Sequence[float]:
    """Return for each certificate the expiry of the last version that it gets in time, before the horizon."""
    cycles = list(renewals.values())
    expiries = [cycle.expires for cycle in cycles]
    late_indexes = set[int]()
    orders = simulate_rate_limited_orders(cycles, limit, full_at, resume_at)
    async for at, outage_at, index in CooperativeIterator(orders):
        if at >= horizon or len(late_indexes) == len(cycles):
            break
        if outage_at < horizon:
            late_indexes.add(index)
        elif index not in late_indexes:
            expiries[index] = at + cycles[index].lifetime
    return expiries
