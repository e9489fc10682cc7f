"""The certificates of the simulated year: names, lifetimes, renewal settings and individual failures."""

from __future__ import annotations

from datetime import datetime, timedelta
from random import Random

import attrs

from acme_manager.domain.certificates.certificate import CertificateParams
from tests.unit.server.services.harness import NOW

DAY = timedelta(days=1)
HOUR = timedelta(hours=1)

LIFETIMES = {f"days{days}": days * DAY for days in (398, 200, 100, 64, 47, 45)} | {"hours160": 160 * HOUR}
"""By the name of the CA's profile."""

ARI, PLAIN = "le", "test"
"""A CA that answers RFC 9773, and one that does not, for which the first stands in."""

_PER_DOMAIN = 10
_WINDOWS = ("", "", "", "30", "10-20", "25-35")  # renewal_days; empty: the configuration's


@attrs.frozen
class ValidationFailure:
    """A period in which a name can't be validated, and the CA's error during that period."""

    start: datetime
    end: datetime
    code: str


@attrs.frozen(eq=False)
class Member:
    """One certificate of the fleet."""

    params: CertificateParams
    joins: timedelta
    validation_failures: tuple[ValidationFailure, ...]
    for_good: bool  # its validation failure never ends, so expiry is unavoidable

    @property
    def names(self) -> frozenset[str]:
        """All names of the certificate."""
        return frozenset({self.params.domain, *filter(None, self.params.san.split(","))})

    @property
    def lifetime(self) -> timedelta:
        """Return the lifetime of each of its certificates."""
        return LIFETIMES[self.params.profile]

    def failure_at(self, at: datetime) -> ValidationFailure | None:
        """Return the validation failure that applies at a time, if any."""
        return next((failure for failure in self.validation_failures if failure.start <= at < failure.end), None)

    def well(self, start: datetime, end: datetime) -> bool:
        """Return True if no validation failure applies between two times."""
        return all(failure.end < start or end < failure.start for failure in self.validation_failures)


def make_fleet(
    count: int, length: timedelta, rng: Random, *, share_of_ari: float, share_of_short_lived: float, crowd: int
) -> list[Member]:
    """Create the fleet. The crowd arrives on the first day, and half of the rest within two days.

    One certificate in 100 has a permanent validation failure, and one in ten has temporary failures.
    """
    domains = ["crowd.example" if number < crowd else f"t{number // _PER_DOMAIN}.example" for number in range(count)]
    arrival = [DAY if number < crowd else (2 if number % 2 else 14) * DAY for number in range(count)]
    return [
        _member(number, domain, latest * rng.random(), length, rng, share_of_ari, share_of_short_lived)
        for number, (domain, latest) in enumerate(zip(domains, arrival, strict=True))
    ]


def _member(
    number: int,
    registered: str,
    joins: timedelta,
    length: timedelta,
    rng: Random,
    share_of_ari: float,
    share_of_short_lived: float,
) -> Member:
    domain = f"h{number}.{registered}"
    names = list(LIFETIMES)
    profile = names[-1] if rng.random() < share_of_short_lived else names[number % (len(names) - 1)]
    params = CertificateParams(
        domain=domain,
        san=f"www.{domain}" if number % 3 == 0 else "",
        issuer=ARI if rng.random() < share_of_ari else PLAIN,
        profile=profile,
        renewal_days=rng.choice(_WINDOWS),
    )
    for_good = number % 100 == 50
    return Member(params, joins, _draw_failures(number, LIFETIMES[profile], length, rng, for_good=for_good), for_good)


def _draw_failures(
    number: int, lifetime: timedelta, length: timedelta, rng: Random, *, for_good: bool
) -> tuple[ValidationFailure, ...]:
    if for_good:
        code = rng.choice(("caa", "dns", "unauthorized"))
        return (ValidationFailure(NOW + length * rng.uniform(0.1, 0.6), datetime.max.replace(tzinfo=NOW.tzinfo), code),)
    if number % 10 != 7:
        return ()
    failures = []
    for _ in range(rng.randint(1, 3)):
        start = NOW + length * rng.random()
        failures.append(
            ValidationFailure(
                start, start + lifetime * rng.uniform(0.005, 0.1), rng.choice(("dns", "connection", "caa"))
            )
        )
    return tuple(failures)
