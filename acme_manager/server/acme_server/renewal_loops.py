"""Slows down ACME clients that renew in a loop, before they exhaust the rate limits of a CA.

A client is an account at one address. The client has a token bucket for each issuer and set of names, and spends one
token for each version that it renews early. Retries and simultaneous orders see the same version, so they count once.

At a CA that limits the certificates for a set of names, all accounts of one API token at one address are one client:
a container without a volume registers again at each restart.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import datetime

import msgspec
from msgspec.structs import replace

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.issued import find_previous_serials_in_use
from acme_manager.domain.clock_skew import is_recorded_in_future
from acme_manager.domain.limits.ca_rate_limits import CaRateLimits, TokenBucketLimit
from acme_manager.domain.renewal.directive import NO_REQUIREMENTS
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.server.acme_server.lineage import extract_serial_from_ari_id
from acme_manager.server.acme_server.problems import AcmeProblem
from acme_manager.server.acme_server.records import AcmeOrder
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import ReplicatedTable, SharedMapRecords
from acme_manager.server.services.wiring import Services

_EARLY_LIFETIME_FRACTION = 1 / 3  # working clients renew after half of the lifetime, or later
_DEFAULT_LIMIT = TokenBucketLimit(10, 3600.0)
_MIN_EARLY_RENEWALS = 3
_RESERVED_CERTIFICATES = 2  # of the CA's limit: the client's first certificate, and a spare for an emergency


class EarlyRenewalCount(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A client's token bucket for one issuer and set of names."""

    certificate: str  # key
    serial: str  # of the version whose renewal has spent the last token
    address: str
    counted_at: datetime
    full_at: datetime
    alert_until: datetime | None = None  # set by a refusal


class RenewalLoopGuard:
    """Counts early renewals in the shared map. The leader refuses orders, and every node can report the loops."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self._counts = ReplicatedTable(SharedMapRecords(deps.ring, "acme-early-renewal/", EarlyRenewalCount))

    def subscribed(self) -> AbstractContextManager[None]:
        """Keep this node's copy of the counts up to date while the block runs."""
        return self._counts.subscribed()

    def admit_order(
        self, services: Services, order: AcmeOrder, token_id: str, address: str, earlier: Sequence[Certificate]
    ) -> None:
        """Count a new order if it is an early renewal. `earlier` are the token's certificates with the same names.

        Raises AcmeProblem if the client has to wait, and NotLeader, NoQuorum.
        """
        budgets = services.limits.budgets
        ca_limits = budgets.get_limits(order.issuer)
        client_id = token_id
        if ca_limits.certificates_per_set is None:
            client_id = order.account
            earlier = [certificate for certificate in earlier if certificate.acme_account == order.account]
        newest = max(earlier, key=lambda certificate: certificate.issued_at, default=None)
        if newest is None or not self._is_early_renewal(services, order, newest):
            return
        key = _build_count_key(order, client_id, address)
        count = self._counts.get(key)
        if count is not None and count.serial == newest.serial:
            return
        now = self._deps.clock.now()
        limit = _choose_limit(ca_limits)
        full_at = count.full_at if count else now
        wait_seconds = limit.compute_wait_for_tokens(full_at, now).total_seconds()
        if count is not None and wait_seconds:
            if count.alert_until != full_at:
                self._counts.entries.put(key, replace(count, alert_until=full_at))
            raise AcmeProblem(
                "rateLimited",
                "renewal loop: this client keeps renewing new certificates for the same names. Correct the client's "
                "renewal setting, such as renewBefore, --force-renewal or --dry-run, give each host at this address "
                "its own token, or try again after "
                f"{budgets.format_wait_end(wait_seconds)}",
                retry_after=wait_seconds,
            )
        updated = EarlyRenewalCount(
            certificate=newest.key,
            serial=newest.serial,
            address=address,
            counted_at=now,
            full_at=limit.spend_token(full_at, now),
            alert_until=count.alert_until if count and self._is_looping(count) else None,
        )
        self._counts.entries.put(key, updated)

    def get_loops(self) -> Mapping[str, str]:
        """Return the address of a recently refused client, by the key of the certificate."""
        return {count.certificate: count.address for count in self._counts.records() if self._is_looping(count)}

    async def remove_expired_counts(self) -> None:
        """Remove the buckets that are full again. Runs on the leader. Raises NotLeader, NoQuorum."""
        passed = self._deps.clock.certainly_passed_time()
        await self._counts.entries.tidy(lambda _key, count: count.full_at <= passed)

    def _is_looping(self, count: EarlyRenewalCount) -> bool:
        now = self._deps.clock.now()
        if count.alert_until is None or count.alert_until <= now:
            return False
        return not is_recorded_in_future(count.counted_at.timestamp(), now.timestamp())

    def _is_early_renewal(self, services: Services, order: AcmeOrder, newest: Certificate) -> bool:
        """Return True if this server knows no reason for an order."""
        now = self._deps.clock.now()
        validity = get_validity_period(newest)
        if validity is None or now >= validity.start + validity.length * _EARLY_LIFETIME_FRACTION:
            return False
        if newest.revoked_at or self._deps.state.directives.get_requirements(newest) != NO_REQUIREMENTS:
            return False
        if extract_serial_from_ari_id(order.replaces) in find_previous_serials_in_use(newest, order.created_at):
            return False  # another host renews its own version
        plan = services.renewal.plans.plan_renewal_or_none(newest, now)
        return plan is None or now < plan.due


def _build_count_key(order: AcmeOrder, client_id: str, address: str) -> str:
    parts = [client_id, address, order.issuer, *sorted(order.names)]
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()


def _choose_limit(ca_limits: CaRateLimits) -> TokenBucketLimit:
    """Return a limit on early renewals that keeps an endless loop below the CA's limit for one set of names."""
    ca_limit = ca_limits.certificates_per_set
    if ca_limit is None:
        return _DEFAULT_LIMIT
    count = min(max(ca_limit.count - _RESERVED_CERTIFICATES, _MIN_EARLY_RENEWALS), _DEFAULT_LIMIT.count)
    interval = max(ca_limit.interval, _DEFAULT_LIMIT.interval)
    return TokenBucketLimit(count, count * interval.total_seconds())
