"""Tests dns-persist-01: which records authorize the account, and the error if none does."""

from __future__ import annotations

from datetime import UTC, datetime

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from acme_manager.common.errors import DnsFailed
from acme_manager.common.ports.challenges import Challenge
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.dns.challenge import get_challenge_record_name, split_challenge_type_and_provider
from acme_manager.server.dns.persist import DnsPersistGrant, DnsPersistSolver
from tests.fakes.dns import MemoryLookup

AT = datetime(2026, 1, 1, tzinfo=UTC)
NOW = int(AT.timestamp())
ACCOUNT = "https://ca.test/acct/1"
GRANT = DnsPersistGrant(issuers=("ca.test", "other.test"), account=ACCOUNT)
WILDCARD_GRANT = replace(GRANT, wildcard=True)


class At:
    def now(self) -> datetime:
        return AT


def challenge(name: str, *, wildcard: bool = False, issuers: tuple[str, ...] = GRANT.issuers) -> Challenge:
    return Challenge(
        parse_identifier(name), "dns-persist-01", "", "", account=ACCOUNT, wildcard=wildcard, issuers=issuers
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("grant", "value", "granted"),
    [
        (GRANT, f"ca.test; accounturi={ACCOUNT}", True),
        (GRANT, f"OTHER.test.;accounturi={ACCOUNT}", True),
        (GRANT, f" \tca.test ; accounturi = {ACCOUNT} ; persistUntil = +{NOW}\t", True),
        (GRANT, f"ca.test; accounturi={ACCOUNT}; note=1; note=2", True),
        (GRANT, f"ca.test; accounturi={ACCOUNT}; a tag=1", True),
        (GRANT, f"ca.test; accounturi={ACCOUNT};", False),
        (GRANT, f"ca.test; accounturi={ACCOUNT}; wildcard", False),
        (GRANT, f"ca.test; accounturi={ACCOUNT}; =1", False),
        (GRANT, f"ca.test; accounturi={ACCOUNT}; note=two words", False),
        (GRANT, f"ca.test; accounturi={ACCOUNT}; note=\N{LATIN SMALL LETTER E WITH ACUTE}", False),
        (GRANT, f"ca.test; accounturi={ACCOUNT}; persistUntil=", False),
        (GRANT, f"ca.test; accounturi={ACCOUNT}; persistUntil={'9' * 5000}", False),
        (GRANT, f"ca.test;\naccounturi={ACCOUNT}", False),
        (GRANT, f"ca.test; accounturi={ACCOUNT}; policy=wildcard; unknown=1", True),
        (GRANT, f"ca.test; accounturi={ACCOUNT}; persistUntil={NOW}", True),
        (GRANT, f"ca.test; accounturi={ACCOUNT}; persistUntil={NOW - 1}", False),
        (GRANT, f"ca.test; accounturi={ACCOUNT}; persistUntil=soon", False),
        (GRANT, f"ca.test; accounturi={ACCOUNT}2", False),
        (GRANT, f"ca.test; accounturi={ACCOUNT.upper()}", False),
        (GRANT, f"evil.test; accounturi={ACCOUNT}", False),
        (GRANT, "ca.test", False),
        (GRANT, f"ca.test; accounturi={ACCOUNT}; accounturi={ACCOUNT}", False),
        (GRANT, "", False),
        (WILDCARD_GRANT, f"ca.test; accounturi={ACCOUNT}", False),
        (WILDCARD_GRANT, f"ca.test; ACCOUNTURI={ACCOUNT}; Policy=WildCard", True),
        (WILDCARD_GRANT, f"ca.test; accounturi={ACCOUNT}; policy=all", False),
    ],
)
def test_record_value_grants_authorization(grant: DnsPersistGrant, value: str, granted: bool) -> None:
    assert grant.is_granted_by(value, AT) is granted


@pytest.mark.exhaustive
@given(value=st.text())
def test_arbitrary_text_grants_nothing(value: str) -> None:
    assert GRANT.is_granted_by(value, AT) is False


@pytest.mark.parametrize("grant", [GRANT, WILDCARD_GRANT])
def test_suggested_record_grants_authorization(grant: DnsPersistGrant) -> None:
    assert grant.is_granted_by(grant.format_txt_value(), AT)


async def test_error_lists_only_missing_records() -> None:
    lookup = MemoryLookup({"_validation-persist.a.test TXT": [f'"ca.test; " "accounturi={ACCOUNT}"']})
    solver = DnsPersistSolver(lambda: lookup, At())
    assert await solver.plan_records([challenge("a.test")]) == ()
    advice = (
        f'create: _validation-persist.a.test. IN TXT "ca.test; accounturi={ACCOUNT}; policy=wildcard",'
        f' _validation-persist.b.test. IN TXT "ca.test; accounturi={ACCOUNT}"'
    )
    with pytest.raises(DnsFailed) as caught:
        await solver.plan_records([challenge("a.test", wildcard=True), challenge("b.test")])
    assert str(caught.value).endswith(advice)
    assert caught.value.cause == "input"


async def test_ca_without_issuer_names_and_ip_address_are_rejected() -> None:
    solver = DnsPersistSolver(lambda: MemoryLookup({}), At())
    for sample in (challenge("a.test", issuers=()), challenge("192.0.2.1")):
        with pytest.raises(DnsFailed, match="needed to create a TXT record for"):
            await solver.plan_records([sample])


async def test_solver_writes_nothing_and_rejects_records_of_other_challenge_types() -> None:
    solver = DnsPersistSolver(lambda: MemoryLookup({}), At())
    async with solver.present(()):
        await solver.remove_records(())
    with pytest.raises(DnsFailed, match="challenge type has since changed"):
        await solver.remove_records([{"type": "dns-01"}])


def test_the_name_of_dns_account_01_is_the_draft_s() -> None:
    """The example of draft-ietf-acme-dns-account-label."""
    sample = Challenge(
        parse_identifier("example.org"),
        "dns-account-01",
        "t",
        "t.k",
        account="https://example.com/acme/acct/ExampleAccount",
    )
    assert get_challenge_record_name(sample) == "_ujmmovf2vn55tgye._acme-challenge.example.org"
    assert get_challenge_record_name(attrs.evolve(sample, type="dns-01")) == "_acme-challenge.example.org"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("rfc2136", ("dns-01", "rfc2136")),
        ("dns-persist-01", ("dns-persist-01", "")),
        ("dns-account-01/rfc2136", ("dns-account-01", "rfc2136")),
        ("dns-account-01", ("dns-01", "dns-account-01")),
        ("", ("dns-01", "")),
    ],
)
def test_a_dns_challenge_may_name_a_method(text: str, expected: tuple[str, str]) -> None:
    assert split_challenge_type_and_provider(text) == expected
