"""Rate limits of CAs: token buckets (the generic cell rate algorithm), their settings, and the published values.

Let's Encrypt uses the same algorithm. Only the CA knows its real buckets, so the published values are estimates.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection, Mapping
from datetime import datetime, timedelta
from typing import Any

import attrs
import msgspec

from acme_manager.domain.certificates.names import Identifier, IdentifierType
from acme_manager.domain.clock_skew import TOLERATED_CLOCK_SKEW_SECONDS

_SECONDS_BY_UNIT = {"d": 86400, "h": 3600, "m": 60, "s": 1}
_UNIT_NAMES = {"d": "day", "h": "hour", "m": "minute", "s": "second"}


class TokenBucketLimit(msgspec.Struct, frozen=True):
    """A bucket of `count` tokens that refills one token at a time, completely within `period` seconds.

    The methods take `full_at`, the time when the bucket is full again. For an unused bucket, that is any past time.

    `is_estimate` marks a built-in copy of a CA's limit, which serves forecasts and paces scheduled work, but refuses no
    order. Any other limit was configured by an operator, and is enforced.
    """

    count: int
    period: float
    is_estimate: bool = False

    @property
    def interval(self) -> timedelta:
        """The time until one token is refilled."""
        return timedelta(microseconds=-(-round(self.period * 10**6) // self.count))

    @property
    def _window(self) -> timedelta:
        return self.interval * self.count

    def compute_wait_for_tokens(
        self, full_at: datetime, now: datetime, count: int = 1, *, reserve: float = 0
    ) -> timedelta:
        """Return how long until the last of `count` tokens can be spent, each as soon as possible.

        `reserve` is the share of the bucket that is left for other orders.
        """
        burst = max(timedelta(), (self._window - self.interval) - self._window * reserve)
        return max(timedelta(), self._compute_time_until_full(full_at, now) + self.interval * (count - 1) - burst)

    def spend_token(self, full_at: datetime, now: datetime) -> datetime:
        """Return the new `full_at` after spending a token; an empty bucket stays empty."""
        return now + min(self._compute_time_until_full(full_at, now) + self.interval, self._window)

    def compute_latest_plausible_full_time(self, now: datetime) -> datetime:
        """Return the latest plausible `full_at`. A later value was recorded by a clock that was ahead."""
        return now + self._window + timedelta(seconds=TOLERATED_CLOCK_SKEW_SECONDS)

    def count_available_tokens(self, full_at: datetime, now: datetime) -> int:
        """Return the number of available tokens."""
        return max(0, (self._window - self._compute_time_until_full(full_at, now)) // self.interval)

    def _compute_time_until_full(self, full_at: datetime, now: datetime) -> timedelta:
        trusted_full_at = full_at if full_at <= self.compute_latest_plausible_full_time(now) else now
        return max(timedelta(), min(trusted_full_at - now, self._window))

    @property
    def period_text(self) -> str:
        """The period as it follows the word "per", like `hour` or `3 hours`."""
        length, unit = self._split_period()
        return _UNIT_NAMES[unit] if length == 1 else f"{length:g} {_UNIT_NAMES[unit]}s"

    def _split_period(self) -> tuple[float, str]:
        """Return the period's length in the largest unit that divides it, and that unit."""
        unit = next((unit for unit, seconds in _SECONDS_BY_UNIT.items() if self.period % seconds == 0), "s")
        return self.period / _SECONDS_BY_UNIT[unit], unit

    def __str__(self) -> str:
        length, unit = self._split_period()
        return f"{self.count}/{length:g}{unit}"


class RateLimitKind(enum.StrEnum):
    """The kinds of rate limits at a CA. The value is the name of the setting."""

    ORDERS = "new_orders"
    DOMAIN = "certificates_per_domain"
    SET = "certificates_per_set"
    FAILURES = "failed_authorizations"
    CONSECUTIVE_FAILURES = "consecutive_failures"


class RenewalExemption(enum.StrEnum):
    """Which renewals a CA exempts from its rate limits."""

    NONE = "none"
    ARI = "ari"
    """Orders that replace a certificate in its ARI window (RFC 9773), from all limits but `consecutive_failures`."""
    ALL = "all"
    """As ARI. Other orders for exactly the names of an earlier certificate are exempt from order and domain limits."""


@attrs.frozen(kw_only=True)
class CaRateLimits:
    """`issuer.<name>.limits`: a CA's rate limits. `preset` supplies those that are not set individually."""

    preset: str
    new_orders: TokenBucketLimit | None = None  # per account
    certificates_per_domain: TokenBucketLimit | None = None  # per registered domain, IPv4 address or IPv6 /64
    certificates_per_set: TokenBucketLimit | None = None  # per exact set of names
    failed_authorizations: TokenBucketLimit | None = None  # per name
    consecutive_failures: TokenBucketLimit | None = None  # per name, without a success in between
    renewals_exempt: RenewalExemption = RenewalExemption.NONE

    def get_limit(self, kind: RateLimitKind) -> TokenBucketLimit | None:
        """Return the limit of that kind, None if there is none."""
        limit: TokenBucketLimit | None = getattr(self, kind.value)
        return limit

    def without_estimates(self) -> CaRateLimits:
        """Return only the limits that an operator has configured."""
        removed: dict[str, Any] = {}
        for kind in RateLimitKind:
            limit = self.get_limit(kind)
            if limit is not None and limit.is_estimate:
                removed[kind.value] = None
        return attrs.evolve(self, **removed)


_HOUR = 3600.0
_DAY = 86400.0
RATE_LIMIT_PRESETS = {
    "letsencrypt": CaRateLimits(
        preset="letsencrypt",
        new_orders=TokenBucketLimit(300, 3 * _HOUR, is_estimate=True),
        certificates_per_domain=TokenBucketLimit(50, 7 * _DAY, is_estimate=True),
        certificates_per_set=TokenBucketLimit(5, 7 * _DAY, is_estimate=True),
        failed_authorizations=TokenBucketLimit(5, _HOUR, is_estimate=True),
        consecutive_failures=TokenBucketLimit(1152, 1152 * _DAY, is_estimate=True),
        renewals_exempt=RenewalExemption.ALL,
    ),
    "letsencrypt-staging": CaRateLimits(
        preset="letsencrypt-staging",
        new_orders=TokenBucketLimit(1500, 3 * _HOUR, is_estimate=True),
        failed_authorizations=TokenBucketLimit(200, _HOUR, is_estimate=True),
        renewals_exempt=RenewalExemption.ALL,
    ),
    "none": CaRateLimits(preset="none"),
}
"""https://letsencrypt.org/docs/rate-limits/ and https://letsencrypt.org/docs/staging-environment/, August 2026."""

_PRESET_BY_HOST = {
    "acme-v02.api.letsencrypt.org": "letsencrypt",
    "acme-staging-v02.api.letsencrypt.org": "letsencrypt-staging",
}


def get_rate_limit_preset(host: str) -> CaRateLimits:
    """Return the known limits of the CA whose directory is on that host."""
    return RATE_LIMIT_PRESETS[_PRESET_BY_HOST.get(host.lower(), "none")]


INITIAL_CONCURRENT_ORDERS = 8
MAX_CONCURRENT_ORDERS = 500
"""The number of concurrent orders that every CA accepts, and the most that this server places."""

_REQUESTS_PER_ORDER = 7  # for an order with one name


class CaRequestRates(msgspec.Struct, frozen=True):
    """The requests per second to start with, and the maximum that a CA is known to accept.

    `max_by_resource` has the maximum rates of resources with their own limit, by their name in the ACME directory.
    """

    start: float
    max_rate: float
    max_by_resource: Mapping[str, float] = {}


_LETS_ENCRYPT_RESOURCE_RATES = {"newNonce": 18.0, "revokeCert": 9.0}
_REQUEST_RATES_BY_HOST = {
    "acme-v02.api.letsencrypt.org": CaRequestRates(18, 200, _LETS_ENCRYPT_RESOURCE_RATES),
    "acme-staging-v02.api.letsencrypt.org": CaRequestRates(18, 18, _LETS_ENCRYPT_RESOURCE_RATES),
    "acme.zerossl.com": CaRequestRates(6, 6),
}
"""Let's Encrypt accepts 250 requests, 20 new nonces and 10 revocations per second; its staging environment 20.

See https://letsencrypt.org/docs/rate-limits/ ("Overall Requests Limit") and /docs/staging-environment/. ZeroSSL accepts
7 (go-acme/lego, certificate/certificates.go).
"""
_DEFAULT_REQUEST_RATES = CaRequestRates(18, 1000)


def get_ca_request_rates(host: str) -> CaRequestRates:
    """Return the known request rates of the CA whose directory is on that host."""
    return _REQUEST_RATES_BY_HOST.get(host.lower(), _DEFAULT_REQUEST_RATES)


def estimate_seconds_for_orders(order_count: int, seconds_per_order: float, rate: float, max_concurrency: int) -> float:
    """Estimate how long a CA needs for many orders, if it keeps up with `rate` requests per second.

    If `max_concurrency` is 0, each finished order raises the concurrency by one, as in issuance/rate_limiter.py.
    """
    initial_concurrency = max_concurrency or INITIAL_CONCURRENT_ORDERS
    final_concurrency = min(initial_concurrency + order_count, max_concurrency or MAX_CONCURRENT_ORDERS)
    in_parallel = seconds_per_order * (
        math.log(final_concurrency / initial_concurrency)
        + (order_count - (final_concurrency - initial_concurrency)) / final_concurrency
    )
    return max(seconds_per_order, order_count * _REQUESTS_PER_ORDER / rate, in_parallel)


class CertificateProfileLimits(msgspec.Struct, frozen=True, kw_only=True):
    """How many names are allowed, whether IP addresses are, and whether one of the names becomes the common name."""

    names: int
    addresses: bool = False
    common_name: bool = False


class ClientAuthSupport(enum.Enum):
    """How a CA handles a CSR that also requests client authentication."""

    UNKNOWN = enum.auto()
    LEFT_OUT = enum.auto()
    REFUSED = enum.auto()
    """The CA refuses the CSR, but only after all challenges."""


class CaCapabilities(msgspec.Struct, frozen=True, kw_only=True):
    """The known capabilities of a CA. The defaults apply to unknown CAs."""

    profiles: Mapping[str, CertificateProfileLimits] = {}  # the default one has the key ""
    takes_lifetime: bool | None = None  # whether orders may request a lifetime (`notAfter`)
    keys: frozenset[str] = frozenset()  # kinds of keys that it certifies, as domain/certificates/keys.py writes them
    client_auth: ClientAuthSupport = ClientAuthSupport.UNKNOWN
    address_as_common_name: bool = True  # accepts CSRs whose common name is an IP address
    redundant_names: bool = True  # accepts a wildcard together with a name that the wildcard covers
    needs_contact: bool = False  # accepts only accounts with a contact
    reuses_authorizations: bool = False  # accepts an earlier validation of a name instead of a new one, for some days

    def suggest_profile_for_addresses(
        self, names: Collection[Identifier], profile: str, offered_profiles: Collection[str]
    ) -> str:
        """Return advice on the profile to use for IP addresses; empty if no profile suits better than `profile`."""
        if not any(name.type is IdentifierType.IP for name in names):
            return ""
        suitable = [name for name, limits in self.profiles.items() if limits.addresses]
        if suitable:
            return "" if profile in suitable else f"use the profile '{suitable[0]}' for public IP addresses"
        others = ", ".join(f"'{name}'" for name in sorted(offered_profiles) if name != profile)
        return f"IP addresses may need another profile: the CA offers {others}" if others else ""


_CLASSIC = CertificateProfileLimits(names=100, common_name=True)
_CAPABILITIES_BY_CAA_IDENTITY = {
    "letsencrypt.org": CaCapabilities(  # https://letsencrypt.org/docs/profiles/ and /docs/integration-guide/
        profiles={
            "": _CLASSIC,
            "classic": _CLASSIC,
            "tlsserver": CertificateProfileLimits(names=25),
            "shortlived": CertificateProfileLimits(names=25, addresses=True),
        },
        takes_lifetime=False,
        keys=frozenset({"RSA-2048", "RSA-3072", "RSA-4096", "ECDSA-256", "ECDSA-384"}),
        client_auth=ClientAuthSupport.LEFT_OUT,
        address_as_common_name=False,
        redundant_names=False,
        reuses_authorizations=True,
    ),
    "pki.goog": CaCapabilities(  # https://pki.goog/updates/may2025-clientauth.html
        takes_lifetime=True, client_auth=ClientAuthSupport.REFUSED, needs_contact=True
    ),
    "ssl.com": CaCapabilities(needs_contact=True),
}


def get_ca_capabilities(caa_identities: Collection[str]) -> CaCapabilities:
    """Return the known capabilities of the CA with these CAA identities."""
    return next(
        (_CAPABILITIES_BY_CAA_IDENTITY[name] for name in caa_identities if name in _CAPABILITIES_BY_CAA_IDENTITY),
        CaCapabilities(),
    )
