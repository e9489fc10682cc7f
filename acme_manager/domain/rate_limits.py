"""Rate limits of CAs: token buckets (the generic cell rate algorithm), their settings, and the published values.

Let's Encrypt uses the same algorithm, so these buckets are a lower bound: the CA's always hold at least as many tokens.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection, Mapping
from datetime import datetime, timedelta

import attrs
import msgspec

from acme_manager.domain.clock_skew import SKEW

_LAG = timedelta(minutes=5)
_UNITS = {"d": 86400, "h": 3600, "m": 60, "s": 1}


class Limit(msgspec.Struct, frozen=True):
    """A bucket of `count` tokens that refills one token at a time, completely within `period` seconds.

    The methods take `full_at`, the time when the bucket is full again. For an unused bucket, that is any past time.
    """

    count: int
    period: float

    @property
    def interval(self) -> timedelta:
        """The time until one token is refilled."""
        return timedelta(microseconds=-(-round(self.period * 10**6) // self.count))

    @property
    def lag(self) -> timedelta:
        """How much later than this server the CA may count a token.

        The CA counts orders when they arrive, and certificates when they are issued. The lag also covers clock
        differences between nodes.
        """
        return min(_LAG, self._window / 20)

    @property
    def _window(self) -> timedelta:
        return self.interval * self.count

    def wait(self, full_at: datetime, at: datetime, count: int = 1, *, keep: float = 0) -> timedelta:
        """Return how long until the last of `count` tokens can be spent, each as soon as possible.

        `reserve` is the share of the bucket that is left for other orders.
        """
        burst = max(timedelta(), (self._window - self.interval) - self._window * keep)
        return max(timedelta(), self._drained(full_at, at) + self.interval * (count - 1) - burst)

    def spend(self, full_at: datetime, at: datetime) -> datetime:
        """Return the new `full_at` after spending a token; an empty bucket stays empty."""
        counted_at = at + self.lag
        trusted_full_at = full_at if full_at <= self.latest(at) else counted_at
        return min(max(trusted_full_at, counted_at) + self.interval, counted_at + self._window)

    def latest(self, at: datetime) -> datetime:
        """Return the latest plausible `full_at`. A later value was recorded by a clock that was ahead."""
        return at + self._window + self.lag + timedelta(seconds=SKEW)

    def left(self, full_at: datetime, at: datetime) -> int:
        """Return the number of available tokens."""
        return max(0, (self._window - self._drained(full_at, at)) // self.interval)

    def _drained(self, full_at: datetime, at: datetime) -> timedelta:
        trusted_full_at = full_at if full_at <= self.latest(at) else at
        return max(timedelta(), min(trusted_full_at - at, self._window + self.lag))

    @property
    def per(self) -> str:
        """The period as text, like `3h`."""
        unit = next((unit for unit, seconds in _UNITS.items() if self.period % seconds == 0), "s")
        return f"{self.period / _UNITS[unit]:g}{unit}"

    def __str__(self) -> str:
        return f"{self.count}/{self.per}"


class LimitKind(enum.StrEnum):
    """The kinds of rate limits at a CA. The value is the name of the setting."""

    ORDERS = "new_orders"
    DOMAIN = "certificates_per_domain"
    SET = "certificates_per_set"
    FAILURES = "failed_authorizations"
    IN_A_ROW = "consecutive_failures"


class Exempt(enum.StrEnum):
    """Which renewals a CA exempts from its rate limits."""

    NONE = "none"
    ARI = "ari"
    """Orders that replace a certificate in its ARI window (RFC 9773), from all limits but `consecutive_failures`."""
    ALL = "all"
    """As ARI. Other orders for exactly the names of an earlier certificate are exempt from order and domain limits."""


@attrs.frozen(kw_only=True)
class Limits:
    """`issuer.<name>.limits`: a CA's rate limits. `preset` supplies those that are not set individually."""

    preset: str
    new_orders: Limit | None = None  # per account
    certificates_per_domain: Limit | None = None  # per registered domain, IPv4 address or IPv6 /64
    certificates_per_set: Limit | None = None  # per exact set of names
    failed_authorizations: Limit | None = None  # per name
    consecutive_failures: Limit | None = None  # per name, without a success in between
    renewals_exempt: Exempt = Exempt.NONE

    def of(self, kind: LimitKind) -> Limit | None:
        """Return the limit of that kind, None if there is none."""
        limit: Limit | None = getattr(self, kind.value)
        return limit


_HOUR = 3600.0
_DAY = 86400.0
PRESETS = {
    "letsencrypt": Limits(
        preset="letsencrypt",
        new_orders=Limit(300, 3 * _HOUR),
        certificates_per_domain=Limit(50, 7 * _DAY),
        certificates_per_set=Limit(5, 7 * _DAY),
        failed_authorizations=Limit(5, _HOUR),
        consecutive_failures=Limit(1152, 1152 * _DAY),
        renewals_exempt=Exempt.ALL,
    ),
    "letsencrypt-staging": Limits(
        preset="letsencrypt-staging",
        new_orders=Limit(1500, 3 * _HOUR),
        failed_authorizations=Limit(200, _HOUR),
        renewals_exempt=Exempt.ALL,
    ),
    "none": Limits(preset="none"),
}
"""https://letsencrypt.org/docs/rate-limits/ and https://letsencrypt.org/docs/staging-environment/, August 2026."""

_HOSTS = {
    "acme-v02.api.letsencrypt.org": "letsencrypt",
    "acme-staging-v02.api.letsencrypt.org": "letsencrypt-staging",
}


def preset_for(host: str) -> Limits:
    """Return the known limits of the CA whose directory is on that host."""
    return PRESETS[_HOSTS.get(host.lower(), "none")]


FEW_ORDERS = 8
MOST_ORDERS = 500
"""The number of concurrent orders that every CA accepts, and the most that this server places."""

_REQUESTS = 7  # for an order with one name


class Speed(msgspec.Struct, frozen=True):
    """The requests per second to start with, and the maximum that a CA is known to accept.

    `max_by_resource` has the maximum rates of resources with their own limit, by their name in the ACME directory.
    """

    start: float
    most: float
    apart: Mapping[str, float] = {}


_APART = {"newNonce": 18.0, "revokeCert": 9.0}
_SPEEDS = {
    "acme-v02.api.letsencrypt.org": Speed(18, 200, _APART),
    "acme-staging-v02.api.letsencrypt.org": Speed(18, 18, _APART),
    "acme.zerossl.com": Speed(6, 6),
}
"""Let's Encrypt accepts 250 requests, 20 new nonces and 10 revocations per second; its staging environment 20.

See https://letsencrypt.org/docs/rate-limits/ ("Overall Requests Limit") and /docs/staging-environment/. ZeroSSL accepts
7 (go-acme/lego, certificate/certificates.go).
"""
_UNKNOWN = Speed(18, 1000)


def speed_for(host: str) -> Speed:
    """Return the known request rates of the CA whose directory is on that host."""
    return _SPEEDS.get(host.lower(), _UNKNOWN)


def time_for_orders(number: int, each: float, rate: float, at_once: int) -> float:
    """Estimate how long a CA needs for many orders, if it keeps up with `rate` requests per second.

    If `max_concurrency` is 0, each finished order raises the concurrency by one, as in issuance/rate_limiter.py.
    """
    initial_concurrency = at_once or FEW_ORDERS
    final_concurrency = min(initial_concurrency + number, at_once or MOST_ORDERS)
    in_parallel = each * (
        math.log(final_concurrency / initial_concurrency)
        + (number - (final_concurrency - initial_concurrency)) / final_concurrency
    )
    return max(each, number * _REQUESTS / rate, in_parallel)


class ProfileLimits(msgspec.Struct, frozen=True, kw_only=True):
    """How many names are allowed, whether IP addresses are, and whether one of the names becomes the common name."""

    names: int
    addresses: bool = False
    common_name: bool = False


class ClientAuth(enum.Enum):
    """How a CA handles a CSR that also requests client authentication."""

    UNKNOWN = enum.auto()
    LEFT_OUT = enum.auto()
    REFUSED = enum.auto()
    """The CA refuses the CSR, but only after all challenges."""


class KnownCa(msgspec.Struct, frozen=True, kw_only=True):
    """The known capabilities of a CA. The defaults apply to unknown CAs."""

    profiles: Mapping[str, ProfileLimits] = {}  # the default one has the key ""
    takes_lifetime: bool | None = None  # whether orders may request a lifetime (`notAfter`)
    keys: frozenset[str] = frozenset()  # kinds of keys that it certifies, as domain/keys.py writes them
    client_auth: ClientAuth = ClientAuth.UNKNOWN
    address_as_common_name: bool = True  # accepts CSRs whose common name is an IP address
    needs_contact: bool = False  # accepts only accounts with a contact
    remembers: bool = False  # accepts an earlier validation of a name instead of a new one, for some days


_CLASSIC = ProfileLimits(names=100, common_name=True)
_KNOWN = {
    "letsencrypt.org": KnownCa(  # https://letsencrypt.org/docs/profiles/ and /docs/integration-guide/
        profiles={
            "": _CLASSIC,
            "classic": _CLASSIC,
            "tlsserver": ProfileLimits(names=25),
            "shortlived": ProfileLimits(names=25, addresses=True),
        },
        takes_lifetime=False,
        keys=frozenset({"RSA-2048", "RSA-3072", "RSA-4096", "ECDSA-256", "ECDSA-384"}),
        client_auth=ClientAuth.LEFT_OUT,
        address_as_common_name=False,
        remembers=True,
    ),
    "pki.goog": KnownCa(  # https://pki.goog/updates/may2025-clientauth.html
        takes_lifetime=True, client_auth=ClientAuth.REFUSED, needs_contact=True
    ),
    "ssl.com": KnownCa(needs_contact=True),
}


def known_ca(caa_identities: Collection[str]) -> KnownCa:
    """Return the known capabilities of the CA with these CAA identities."""
    return next((_KNOWN[name] for name in caa_identities if name in _KNOWN), KnownCa())
