from __future__ import annotations

import pytest

from acme_manager.domain.orders.caa import (
    CaaCheckResult,
    CaaGrant,
    CaaRecord,
    CaaRecordSet,
    CaIdentity,
    evaluate_caa,
    parse_caa_grant,
)

ACCOUNT_URL = "https://ca.test/acct/1"
CA_IDENTITY = CaIdentity(identities=("ca.test", "also.ca.test"), account=ACCOUNT_URL, method="dns-01")


def caa(*records: str) -> CaaRecordSet:
    """Build a record set from records in zone file syntax, such as `0 issue ca.test`."""
    split = (record.split(" ", 2) for record in records)
    return CaaRecordSet(
        at="example.com",
        records=tuple(CaaRecord(flags=int(flags), tag=tag, value=value) for flags, tag, value in split),
    )


def check_caa(*records: str, wildcard: bool = False, identity: CaIdentity = CA_IDENTITY) -> CaaCheckResult:
    return evaluate_caa(caa(*records), identity, wildcard=wildcard)


@pytest.mark.parametrize(
    "records",
    [
        (),
        ("0 issue ca.test",),
        ("0 ISSUE also.ca.test",),
        ("0 issue other.test", "0 issue ca.test"),
        ("0 issue \t ca.test ; ",),
        ("128 issue ca.test",),
        ("0 issuewild other.test",),
        ("0 iodef mailto:a@example.com",),
        ("128 issuemail ;",),
        ("128 issuevmc ca.test", "0 issue ca.test"),
        ("0 tbs unknown", "0 issue ca.test"),
        ("0 issue ca.test; unknown=1",),
        (f"0 issue ca.test; accounturi={ACCOUNT_URL}",),
        (f"0 issue ca.test;AccountURI = {ACCOUNT_URL} ; validationmethods=http-01,dns-01",),
        (f"0 issue ca.test; accounturi={ACCOUNT_URL}2", "0 issue ca.test"),
    ],
)
def test_permitting_records_allow_issuance(records: tuple[str, ...]) -> None:
    assert check_caa(*records).allowed is True


@pytest.mark.parametrize(
    ("records", "reason"),
    [
        (("0 issue other.test",), "is for a different CA"),
        (("0 issue ;",), "allows no CA"),
        (("0 issue ",), "allows no CA"),
        (("0 issue ca.test.",), "malformed"),
        (("0 issue ca..test",), "malformed"),
        (("0 issue ca_test",), "malformed"),
        (("0 issue ca.test other.test",), "malformed"),
        (("0 issue ca.test; accounturi",), "malformed"),
        (("0 issue ca.test; a=b;",), "malformed"),
        (("0 issue ca.test; a=b c",), "malformed"),
        (("0 issue ca.test; validationmethods=é",), "malformed"),
        (("128 tbs anything", "0 issue ca.test"), "is marked critical"),
        (("129 tbs anything",), "is marked critical"),
        (
            (f"0 issue ca.test; accounturi={ACCOUNT_URL}2",),
            f"a different ACME account than this server's ({ACCOUNT_URL})",
        ),
        (("0 issue ca.test; accounturi=",), "a different ACME account"),
        ((f"0 issue ca.test; accounturi={ACCOUNT_URL}; accounturi={ACCOUNT_URL}",), "duplicate"),
        (("0 issue ca.test; validationmethods=http-01",), "does not allow the validation method dns-01"),
        (("0 issue ca.test; validationmethods=",), "does not allow the validation method dns-01"),
        (("0 issue ca.test; validationmethods=dns-01,,http-01",), "malformed 'validationmethods'"),
        (("0 issue ca.test; validationmethods=dns-01; validationmethods=dns-01",), "duplicate"),
    ],
)
def test_forbidding_records_give_reason_and_remedy(records: tuple[str, ...], reason: str) -> None:
    result = check_caa(*records)
    assert result.allowed is False
    assert reason in result.reason
    assert "at example.com" in result.reason
    assert "example.com" in result.remedy


@pytest.mark.parametrize(
    ("records", "reason"),
    [
        (("0 issue CA.Test",), "is for a different CA (CAs differ in how they interpret this)"),
        (("0 issue ca.test", "1 contactemail a@example.com"), "is marked critical"),
        (("0 issue ca.test; AccountURI=https://ca.test/acct/2",), "is for a different ACME account"),
    ],
)
def test_records_that_cas_interpret_differently_are_inconclusive(records: tuple[str, ...], reason: str) -> None:
    result = check_caa(*records)
    assert result.allowed is None
    assert reason in result.reason
    assert "example.com" in result.remedy


def test_issuewild_applies_only_to_wildcards() -> None:
    records = ("0 issue ca.test", "0 issuewild other.test")
    assert check_caa(*records).allowed is True
    refused = check_caa(*records, wildcard=True)
    assert refused.allowed is False
    assert refused.remedy == 'add the record: example.com. CAA 0 issuewild "ca.test"'
    assert check_caa("0 issue other.test", "0 issuewild ca.test", wildcard=True).allowed is True


def test_without_issuewild_a_wildcard_goes_by_issue() -> None:
    assert check_caa("0 issue ca.test", wildcard=True).allowed is True
    assert check_caa("0 issue other.test", wildcard=True).allowed is False


def test_an_account_that_is_not_known_satisfies_no_accounturi() -> None:
    unknown = CaIdentity(identities=("ca.test",), method="dns-01")
    for value in ("", ACCOUNT_URL):
        assert check_caa(f"0 issue ca.test; accounturi={value}", identity=unknown).allowed is False


def test_result_is_inconclusive_without_ca_identities() -> None:
    nameless = CaIdentity(identities=())
    result = check_caa("0 issue ca.test", identity=nameless)
    assert result.allowed is None
    assert 'CAA 0 issue "ca.test" at example.com' in result.reason
    assert check_caa("0 iodef mailto:a@example.com", identity=nameless).allowed is True
    assert check_caa("0 issue ;", "0 issue bad..name", identity=nameless).allowed is None


def test_remedy_keeps_existing_restrictions() -> None:
    result = check_caa("0 issue other.test; accounturi=https://other.test/1; validationmethods=dns-01")
    assert result.remedy == (
        f'add the record: example.com. CAA 0 issue "ca.test; accounturi={ACCOUNT_URL}; validationmethods=dns-01"'
    )


def test_record_is_formatted_in_zone_file_syntax() -> None:
    assert str(CaaRecord(flags=128, tag="issue", value='a"b\\c\x07é')) == '128 issue "a\\"b\\\\c\\007\\233"'


def test_grant_preserves_parameter_order() -> None:
    assert parse_caa_grant("ca.test; b=2 ;a=1=x") == CaaGrant(domain="ca.test", parameters=(("b", "2"), ("a", "1=x")))


@pytest.mark.parametrize(
    ("value", "fault", "suggestion"),
    [
        (f"ca.test; accounturi={ACCOUNT_URL};", "follows a semicolon", f"ca.test; accounturi={ACCOUNT_URL}"),
        ("ca.test; validationmethods=dns-01, http-01", "contains a space", "ca.test; validationmethods=dns-01"),
        ("ca.test.; validationmethods=dns-01", "ends with a dot", "ca.test; validationmethods=dns-01"),
        (f"ca.test accounturi={ACCOUNT_URL}", "not a domain name", f"ca.test; accounturi={ACCOUNT_URL}"),
        ("ca.test; validationmethods:dns-01", "name=value", "ca.test; validationmethods=dns-01"),
    ],
)
def test_malformed_record_is_explained_and_keeps_its_restriction(value: str, fault: str, suggestion: str) -> None:
    result = check_caa(f"0 issue {value}")
    assert fault in result.reason
    assert result.record == f'example.com. CAA 0 issue "{suggestion}"'
    assert check_caa(f"0 issue {value}", f"0 issue {suggestion}").allowed
    assert not check_caa(f"0 issue {value}", identity=CaIdentity(identities=("ca.test",))).record
