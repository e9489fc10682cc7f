"""Rate limits of CAs: as token buckets (the generic cell rate algorithm), as settings, and as CAs have published them.

Let's Encrypt does the same, so our buckets are a lower bound: at any time, its own hold at least as many tokens.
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
    """A bucket of `count` tokens that refills one token at a time, completely within `period` seconds. `full_at` is
    when it is full again; for an unused bucket, any time in the past."""

    count: int
    period: float

    @property
    def interval(self) -> timedelta:
        """The time until one token is refilled."""
        return timedelta(microseconds=-(-round(self.period * 10**6) // self.count))

    @property
    def lag(self) -> timedelta:
        """How much later than us the CA may count: it counts orders when they arrive, and certificates when they are
        issued. This also covers clock differences between nodes."""
        return min(_LAG, self._window / 20)

    @property
    def _window(self) -> timedelta:
        return self.interval * self.count

    def wait(self, full_at: datetime, at: datetime, count: int = 1, *, keep: float = 0) -> timedelta:
        """Return how long until the last of `count` tokens can be spent, each as soon as possible.

        A share of `keep` of the bucket is left for others.
        """
        most = max(timedelta(), (self._window - self.interval) - self._window * keep)
        return max(timedelta(), self._drained(full_at, at) + self.interval * (count - 1) - most)

    def spend(self, full_at: datetime, at: datetime) -> datetime:
        """Return the new `full_at` after spending a token; an empty bucket stays empty."""
        counted = at + self.lag
        known = full_at if full_at <= self.latest(at) else counted
        return min(max(known, counted) + self.interval, counted + self._window)

    def latest(self, at: datetime) -> datetime:
        """Return the latest `full_at` that can be right: a later one was noted by a clock that was ahead."""
        return at + self._window + self.lag + timedelta(seconds=SKEW)

    def left(self, full_at: datetime, at: datetime) -> int:
        """Return the number of available tokens."""
        return max(0, (self._window - self._drained(full_at, at)) // self.interval)

    def _drained(self, full_at: datetime, at: datetime) -> timedelta:
        known = full_at if full_at <= self.latest(at) else at
        return max(timedelta(), min(known - at, self._window + self.lag))

    @property
    def per(self) -> str:
        """The period as text, like `3h`."""
        unit = next((unit for unit, seconds in _UNITS.items() if self.period % seconds == 0), "s")
        return f"{self.period / _UNITS[unit]:g}{unit}"

    def __str__(self) -> str:
        return f"{self.count}/{self.per}"


class LimitKind(enum.StrEnum):
    """What is limited. The value is the name of the setting."""

    ORDERS = "new_orders"
    DOMAIN = "certificates_per_domain"
    SET = "certificates_per_set"
    FAILURES = "failed_authorizations"
    IN_A_ROW = "consecutive_failures"


class Exempt(enum.StrEnum):
    """Which renewals a CA exempts from its rate limits."""

    NONE = "none"
    ARI = "ari"
    """Orders that specify which certificate they replace, in the window that the CA suggests (RFC 9773), from all
    limits but `consecutive_failures`."""
    ALL = "all"
    """Those, and other orders for exactly the names of an earlier certificate: from limits of orders and domains."""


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
"""The number of orders at once that every CA takes, and the most that we place."""

_REQUESTS = 7  # for an order with one name


class Speed(msgspec.Struct, frozen=True):
    """Requests per second: those to begin with, and the most that a CA is known to take.

    `apart`: the most of those that it counts by themselves, by the name of their resource in its directory.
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
"""Let's Encrypt takes 250, of new nonces 20 and of revocations 10, and its staging environment 20
(https://letsencrypt.org/docs/rate-limits/, "Overall Requests Limit", and /docs/staging-environment/), ZeroSSL 7
(go-acme/lego, certificate/certificates.go)."""
_UNKNOWN = Speed(18, 1000)


def speed_for(host: str) -> Speed:
    """Return the known speed of the CA whose directory is on that host."""
    return _SPEEDS.get(host.lower(), _UNKNOWN)


def time_for_orders(number: int, each: float, rate: float, at_once: int) -> float:
    """Return how many seconds a CA needs for orders of `each` seconds, if it keeps up with `rate` requests per second.

    `at_once` are in progress, or 0: each that is done lets us place one more at once, as issuance/rate_limiter.py does.
    """
    first = at_once or FEW_ORDERS
    last = min(first + number, at_once or MOST_ORDERS)
    in_parallel = each * (math.log(last / first) + (number - (last - first)) / last)
    return max(each, number * _REQUESTS / rate, in_parallel)


class ProfileLimits(msgspec.Struct, frozen=True, kw_only=True):
    """How many names are allowed, whether IP addresses are, and whether one of the names becomes the common name."""

    names: int
    addresses: bool = False
    common_name: bool = False


class ClientAuth(enum.Enum):
    """What a CA makes of a CSR for a certificate that can identify a client, too."""

    UNKNOWN = enum.auto()
    LEFT_OUT = enum.auto()
    REFUSED = enum.auto()
    """After all challenges."""


class KnownCa(msgspec.Struct, frozen=True, kw_only=True):
    """What is known about one CA. The defaults mean that nothing is."""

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
    """Return what is known about the CA with these names."""
    return next((_KNOWN[name] for name in caa_identities if name in _KNOWN), KnownCa())
