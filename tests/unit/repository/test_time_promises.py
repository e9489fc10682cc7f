"""The manual's promises about time hold with the default settings."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from acme_manager.common.config.model import CommonConfig
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.domain.cluster.server_identity import ServerIdentity
from acme_manager.domain.hosts.installed_crl import InstalledCrl
from acme_manager.domain.private_ca import builtin
from acme_manager.domain.renewal.plan import (
    EMPTY_RENEWAL_STATE,
    AriRenewalWindow,
    RenewalPolicy,
    RenewalState,
    compute_renewal_date,
    plan_renewal,
)
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from acme_manager.server.services.features.private_ca import builtin_ca, publication, signing_ca

DOCS = Path(__file__).parents[3] / "docs"
DAY = timedelta(days=1)
START = datetime(2027, 1, 4, tzinfo=UTC)
DEFAULT_WINDOW = CommonConfig().cert_days_renewal
SERVER_OUTAGE = 7 * DAY
CLIENT_INTERVAL = DAY / 2  # certbot's timer; agents run more often
PRIVATE_LIFETIME_DAYS = 32  # the PKI engine's default
CRL_LIFETIME = timedelta(hours=int(str(builtin_ca._CRL_CONFIG["expiry"]).removesuffix("h")))


def assert_manual_says(page: str, promise: str) -> None:
    assert promise in " ".join((DOCS / page).read_text().split())


def iter_renewal_margins(
    lifetime_days: int, state: RenewalState = EMPTY_RENEWAL_STATE, **fields: str
) -> Iterator[timedelta]:
    """Yield the time left at the renewals of many certificates, and at the end of the windows that ARI suggests."""
    expiry = START + lifetime_days * DAY
    for number in range(30):
        certificate = Certificate(
            owner="team",
            issuer="ca",
            domain=f"host{number}.example",
            issued_at=to_unix_milliseconds(START),
            expires=format_go_time(expiry),
        )
        certificate = replace(certificate, renewal_date=compute_renewal_date(certificate, DEFAULT_WINDOW))
        plan = plan_renewal(replace(certificate, **fields), state, RenewalPolicy(window=DEFAULT_WINDOW), START)
        assert plan is not None
        yield expiry - plan.due
        yield expiry - plan.end


@pytest.mark.parametrize(
    ("row", "lifetimes", "max_share"),
    [
        ("| 10 to 42 days | When between a third and a quarter of the lifetime is left |", (10, 32, 42), 1 / 3),
        ("| Less than 10 days | When between half and a quarter of the lifetime is left |", (1, 6, 9), 1 / 2),
    ],
)
def test_short_lifetimes_are_renewed_in_their_share(row: str, lifetimes: tuple[int, ...], max_share: float) -> None:
    assert_manual_says("certificates/renewal.md", row)
    for days in lifetimes:
        assert all(1 / 4 <= margin / (days * DAY) <= max_share for margin in iter_renewal_margins(days))


def test_long_lifetimes_are_renewed_in_the_default_range() -> None:
    assert_manual_says("certificates/renewal.md", "43 days or more, such as 47, 90 or 200 days | 20 to 30 days before")
    for days in (43, 47, 90, 200):
        assert all(20 * DAY <= margin <= 30 * DAY for margin in iter_renewal_margins(days))


@pytest.mark.parametrize("days", [30, PRIVATE_LIFETIME_DAYS, 42, 43, 90])
def test_certificates_outlast_the_server_outage(days: int) -> None:
    assert_manual_says("overview/limitations.md", "must end within a week")
    assert_manual_says("installation/high-availability.md", "a lifetime of 30 days or more has at least a week left")
    assert min(iter_renewal_margins(days)) >= SERVER_OUTAGE + CLIENT_INTERVAL
    until_expiry = RenewalState(ari=AriRenewalWindow(start=START + days * DAY / 2, end=START + days * DAY))
    assert min(iter_renewal_margins(days, until_expiry, acme_account="client")) >= SERVER_OUTAGE + CLIENT_INTERVAL


def test_private_certificates_keep_their_margin_despite_the_date_of_an_earlier_release() -> None:
    assert_manual_says("certificates/private-ca.md", f"TTL) of {PRIVATE_LIFETIME_DAYS} days")
    assert_manual_says("installation/high-availability.md", "are renewed 8 to 11 days before expiry")
    late_date = format_go_time(START + (PRIVATE_LIFETIME_DAYS - 2.8) * DAY)
    margins = iter_renewal_margins(PRIVATE_LIFETIME_DAYS, renewal_date=late_date)
    assert all(8 * DAY <= margin <= 11 * DAY for margin in margins)


def test_crls_outlast_the_server_outage_and_warn_before_expiry() -> None:
    assert_manual_says("installation/high-availability.md", "expire after 7 to 14 days")
    assert CRL_LIFETIME == 14 * DAY
    assert CRL_LIFETIME * publication._REBUILD_AT_LIFETIME_FRACTION_LEFT >= SERVER_OUTAGE + CLIENT_INTERVAL
    assert_manual_says("certificates/private-ca.md", "Warnings start four days before the expiry")
    crl = InstalledCrl(this_update=START.isoformat(), next_update=(START + CRL_LIFETIME).isoformat())
    assert crl.expires_at - crl.compute_warning_time() == 4 * DAY


def test_own_certificate_outlasts_the_server_outage_at_any_time_of_the_year() -> None:
    identity = ServerIdentity(b"secret")
    for day in range(0, 365, 5):
        now = START + day * DAY
        leaf = parse_leaf_certificate(identity.build_certificate_chain(["acme.example"], now))
        assert leaf.not_after - now > SERVER_OUTAGE


@pytest.mark.parametrize(
    ("promise", "default", "min_days", "max_days"),
    [
        ("| Root | 20 years |", builtin._ROOT_LIFETIME, 20 * 365, 20 * 366),
        ("| Intermediate | 3 years |", builtin._INTERMEDIATE_LIFETIME, 3 * 365, 3 * 366),
        ("About a year before expiry", builtin._INTERMEDIATE_ROTATION_MARGIN, 365, 380),
        ("starts to sign seven days later", builtin.INTERMEDIATE_ACTIVATION_DELAY, 7, 7),
    ],
)
def test_private_ca_keeps_its_schedule(promise: str, default: timedelta, min_days: int, max_days: int) -> None:
    assert_manual_says("certificates/private-ca.md", promise)
    assert min_days * DAY <= default <= max_days * DAY


def test_expiring_ca_is_announced_as_early_as_the_manual_says() -> None:
    assert_manual_says("reference/certificate-rules.md", f"expires within {signing_ca._CA_EXPIRY_NOTICE.days} days")
