from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.common.errors import NotAuthenticated
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import (
    NEVER_EXPIRES,
    Scope,
    Token,
    append_creator_to_purpose,
    decode_bearer_token,
    encode_bearer_token,
    estimate_secret_creation_time,
    format_token_expiry,
    generate_token_secret,
    has_token_expired,
    hash_secret,
    is_credential_expiring_soon,
    is_token_renewal_due,
    parse_member_purpose,
    parse_token_expiry,
    renew_token_if_due,
    secret_matches_hash,
    set_token_renewal_period,
    token_from_json,
    token_to_json,
    token_to_storage_record,
    verify_token_secret,
)
from acme_manager.domain.certificates.certificate import INTERNAL_TOKEN_HASH, Certificate
from acme_manager.domain.times import format_go_time, to_unix_milliseconds

NOW = datetime(2026, 11, 24, 12, tzinfo=UTC)
TOKEN = Token(id="t1", token_hash=hash_secret("s3cret"), username="alice", scope=(Scope.READ, Scope.CREATE))


def test_a_bearer_value_is_base64_of_id_and_secret() -> None:
    assert encode_bearer_token("testuser", "testpass") == "dGVzdHVzZXI6dGVzdHBhc3M="
    assert decode_bearer_token("dGVzdHVzZXI6dGVzdHBhc3M=") == ("testuser", "testpass")
    assert decode_bearer_token("dGVzdHVzZXI6dGVzdHBhc3M") == ("testuser", "testpass")  # a double click marks no `=`


@pytest.mark.parametrize(
    "value", ["", "!", "dGVzdA==", base64.b64encode(b"\xff:x").decode(), "dGVzdHVzZXI6dGVzdHBhc", "dGVz*dHVzZXI6eA=="]
)
def test_invalid_bearer_value_is_rejected(value: str) -> None:
    with pytest.raises(NotAuthenticated, match="invalid token format"):
        decode_bearer_token(value)


def test_only_the_right_secret_is_accepted() -> None:
    verify_token_secret(TOKEN, "s3cret", NOW)
    with pytest.raises(NotAuthenticated, match="invalid token"):
        verify_token_secret(TOKEN, "S3cret", NOW)


def test_a_sha1_that_an_early_version_stored_is_honoured() -> None:
    assert secret_matches_hash("testpass", "206c80413b9a96c1312cc346b7d2517b84463edd")
    assert not secret_matches_hash("testpas", "206c80413b9a96c1312cc346b7d2517b84463edd")


def test_token_is_rejected_from_its_expiry_time() -> None:
    token = attrs.evolve(TOKEN, expires=format_token_expiry(NOW))
    verify_token_secret(token, "s3cret", NOW - timedelta(seconds=1))
    with pytest.raises(NotAuthenticated, match="token expired"):
        verify_token_secret(token, "s3cret", NOW)
    with pytest.raises(NotAuthenticated, match="could not parse"):
        verify_token_secret(attrs.evolve(TOKEN, expires="soon"), "s3cret", NOW)


def test_secrets_are_long_and_never_the_same() -> None:
    assert len(generate_token_secret()) == 43
    assert generate_token_secret() != generate_token_secret()


def test_records_round_trip_and_hold_no_clear_value() -> None:
    token = attrs.evolve(TOKEN, domains=("*.example.com",), rate_limit_max_requests=3)
    assert token_from_json("t1", token_to_json(token)) == token
    secret = token_to_storage_record(token)
    assert token_from_json("t1", secret) == token
    assert "token" not in secret
    assert {"id", "tokenHash", "scope", "username", "expires", "duration"} <= set(secret)
    assert "id" not in token_to_json(token)
    assert token_to_storage_record(attrs.evolve(token, updated_at=1))["updated_at"] == 1
    assert token_from_json("t1", secret | {"renewal": {"until": "x"}}) == token, "nothing follows from no key"


@pytest.mark.parametrize(
    "record",
    [
        {},
        {"tokenHash": "x"},
        {"tokenHash": "x", "username": "u", "scope": ["root"]},
        {"tokenHash": "x", "username": "u"},
    ],
)
def test_invalid_token_record_is_rejected(record: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"token|Scope|object"):
        token_from_json("x", record)


def test_the_hash_never_shows_in_a_repr() -> None:
    assert TOKEN.token_hash not in repr(TOKEN)


DAY = timedelta(days=1)
LIFETIME = 90 * DAY
RENEWAL_PERIOD = 365 * DAY


def token(**changes: object) -> Token:
    default = Token(
        id="t1",
        token_hash=hash_secret("first"),
        username="web",
        scope=(Scope.READ,),
        expires=format_token_expiry(NOW + LIFETIME),
        duration="90d",
        updated_at=to_unix_milliseconds(NOW),
    )
    return attrs.evolve(default, **changes)


def is_valid(current: Token, secret: str, day: float) -> bool:
    try:
        verify_token_secret(current, secret, NOW + day * DAY)
    except NotAuthenticated:
        return False
    return True


RENEWABLE = set_token_renewal_period(token(), NOW + RENEWAL_PERIOD)


def test_token_is_renewed_in_second_half_of_lifetime_for_same_duration() -> None:
    assert [is_token_renewal_due(RENEWABLE, "first", NOW + day * DAY) for day in (1, 44, 45, 89)] == [
        False,
        False,
        True,
        True,
    ]
    assert renew_token_if_due(RENEWABLE, "first", NOW + 44 * DAY) == (RENEWABLE, "first")
    after, second = renew_token_if_due(RENEWABLE, "first", NOW + 50 * DAY)
    assert after.expires == format_go_time(NOW + 140 * DAY)
    assert [is_valid(after, second, day) for day in (50, 139, 140)] == [True, True, False]
    assert [is_valid(after, "first", day) for day in (50, 89, 90)] == [True, True, False], "to its own end"
    assert attrs.evolve(after, expires="", updated_at=0, renewal=None) == token(expires="", updated_at=0)


def test_renewal_is_idempotent_for_same_secret() -> None:
    after, second = renew_token_if_due(RENEWABLE, "first", NOW + 50 * DAY)
    assert is_token_renewal_due(after, "first", NOW + 51 * DAY), "an answer may have been lost"
    assert not is_token_renewal_due(after, second, NOW + 51 * DAY)
    assert (
        renew_token_if_due(after, "first", NOW + 51 * DAY)
        == renew_token_if_due(after, "first", NOW + 89 * DAY)
        == (after, second)
    )


def test_renewal_stops_at_period_end_unless_extended() -> None:
    current = RENEWABLE
    secret = "first"
    day = 0
    while is_valid(current, secret, day):
        current, secret = renew_token_if_due(current, secret, NOW + day * DAY)
        day += 1
    assert day == 365
    assert not is_token_renewal_due(current, secret, NOW + 364 * DAY), "the next one would end with it"
    more = set_token_renewal_period(current, NOW + 2 * RENEWAL_PERIOD)
    assert is_token_renewal_due(more, secret, NOW + 364 * DAY)
    after, next_secret = renew_token_if_due(more, secret, NOW + 364 * DAY)
    assert is_valid(after, next_secret, 364 + 89)


def test_secret_creation_time_is_estimated_from_update_time_or_duration() -> None:
    assert (
        estimate_secret_creation_time(token(updated_at=0), NOW + LIFETIME)
        == estimate_secret_creation_time(token(duration="1d"), NOW + LIFETIME)
        == NOW
    )
    assert is_credential_expiring_soon(
        estimate_secret_creation_time(token(updated_at=0, duration="soon"), NOW), NOW, NOW - DAY
    )


def test_only_credentials_living_several_days_count_as_expiring_soon() -> None:
    assert [is_credential_expiring_soon(NOW, NOW + days * DAY, NOW + (days - 0.1) * DAY) for days in (2.9, 3, 90)] == [
        False,
        True,
        True,
    ]
    assert [is_credential_expiring_soon(NOW, NOW + 8 * DAY, NOW + day * DAY) for day in (5.9, 6.1)] == [False, True]
    assert [is_credential_expiring_soon(NOW, NOW + 365 * DAY, NOW + day * DAY) for day in (350.9, 351.1)] == [
        False,
        True,
    ]


def test_token_without_renewal_permission_is_unchanged() -> None:
    for current in (
        token(),
        token(expires="Never"),
        set_token_renewal_period(token(expires="Never"), NOW + RENEWAL_PERIOD),
    ):
        assert not is_token_renewal_due(current, "first", NOW + 80 * DAY)
        assert renew_token_if_due(current, "first", NOW + 80 * DAY) == (current, "first")


def test_last_secret_stays_valid_after_renewal_is_disabled() -> None:
    assert set_token_renewal_period(RENEWABLE, None) == token()
    after, second = renew_token_if_due(RENEWABLE, "first", NOW + 50 * DAY)
    forbidden = set_token_renewal_period(after, None)
    assert [is_valid(forbidden, second, day) for day in (60, 139, 140)] == [True, True, False]
    assert not is_token_renewal_due(forbidden, second, NOW + 139 * DAY)
    assert renew_token_if_due(forbidden, "first", NOW + 60 * DAY) == (forbidden, second), (
        "who has lost the answer gets it"
    )


def test_old_secret_is_reported_expired_and_wrong_secret_invalid() -> None:
    current = RENEWABLE
    secret = "first"
    for day in (50, 100, 150):
        current, secret = renew_token_if_due(current, secret, NOW + day * DAY)
    with pytest.raises(NotAuthenticated, match="token expired"):
        verify_token_secret(current, "first", NOW + 150 * DAY)
    with pytest.raises(NotAuthenticated, match="invalid token"):
        verify_token_secret(current, "another", NOW + 150 * DAY)


def test_renewable_token_round_trips_without_secrets() -> None:
    after, second = renew_token_if_due(RENEWABLE, "first", NOW + 50 * DAY)
    for current in (RENEWABLE, after):
        record = token_to_json(current)
        assert token_from_json("t1", record) == current
        assert all([*record.values(), *record["renewal"].values()]), "zero values take no room"
        assert "first" not in str(record)
        assert second not in str(record)
    assert after.renewal is not None
    assert not {after.renewal.key, after.renewal.hash, after.renewal.earlier_hash} & set(repr(after).split("'"))


Visits = Sequence[tuple[int, int, bool]]


@pytest.mark.exhaustive
@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 44), st.booleans()), max_size=40))
def test_hosts_that_renew_in_time_are_never_rejected(visits: Visits) -> None:
    """Four copies of a host renew in any order, each at least every half lifetime. Some responses are lost."""
    current = set_token_renewal_period(token(), NOW + 100 * RENEWAL_PERIOD)
    day = 0
    secrets: Mapping[int, str] = dict.fromkeys(range(4), "first")
    last_renewal_day = dict.fromkeys(range(4), 0)
    for host, pause, lost in visits:
        day += min(pause, 44 - max(day - last_day for last_day in last_renewal_day.values()))
        for copy in {host, *(other for other, last in last_renewal_day.items() if day - last >= 44)}:
            assert is_valid(current, secrets[copy], day)
            current, next_secret = renew_token_if_due(current, secrets[copy], NOW + day * DAY)
            if not lost or day - last_renewal_day[copy] >= 44:
                secrets = {**secrets, copy: next_secret}
                last_renewal_day[copy] = day
        assert len([*current.secret_hashes]) <= 3
        assert all(current.secret_hashes)


def test_read_access_equals_write_access_except_for_legacy_tokens() -> None:
    sample = Token(
        id="1", token_hash="", username="eve", scope=(Scope.CREATE,), domains=("*.example",), issuers=("le",)
    )
    assert sample.write_access == CertificateAccessFilter("eve", ("*.example",), ("le",))
    assert (sample.read_access, sample.reads_beyond_write_access) == (CertificateAccessFilter("eve"), True)
    assert attrs.evolve(sample, token_hash=INTERNAL_TOKEN_HASH).read_access == CertificateAccessFilter("eve", own=True)
    assert attrs.evolve(sample, certificates=("eve/web",)).write_access.keys == ("eve/web",)
    assert not attrs.evolve(sample, scope=(Scope.REPORT,)).read_access.covers(Certificate(owner="eve"))
    limited = attrs.evolve(sample, limits_reading=True)
    assert (limited.read_access, limited.reads_beyond_write_access) == (sample.write_access, False)


@pytest.mark.parametrize(
    ("domains", "scope", "expected"),
    [(("*",), Scope.CREATE, True), ((), Scope.CREATE, False), (("*",), Scope.READ, False)],
)
def test_acme_clients_order_with_tokens_that_can_create_and_name_domains(
    domains: tuple[str, ...], scope: Scope, expected: bool
) -> None:
    assert Token(id="1", token_hash="", username="eve", scope=(scope,), domains=domains).has_eab_credentials is expected


def test_any_scope_implies_report_scope_only() -> None:
    for scopes, rights in (((), ""), ((Scope.REPORT,), "report"), ((Scope.READ, Scope.DELETE), "read delete report")):
        assert " ".join(scope for scope in Scope if scope.is_granted_by(scopes)) == rights


def test_token_purpose_names_its_creator() -> None:
    assert parse_member_purpose(append_creator_to_purpose("laptop", "Anna")) == "Anna"
    assert append_creator_to_purpose("laptop, made by Anna", "Ben") == "laptop, made by Ben"
    assert parse_member_purpose("laptop") == ""


def test_token_expiry_is_parsed_and_compared() -> None:
    end = datetime(2026, 11, 24, 12, tzinfo=UTC)
    sample = Token(id="1", token_hash="", username="eve", expires=format_go_time(end))
    assert (
        has_token_expired(sample, end - timedelta(seconds=1)),
        has_token_expired(sample, end + timedelta(seconds=1)),
    ) == (
        False,
        True,
    )
    assert not any(has_token_expired(attrs.evolve(sample, expires=text), end) for text in (NEVER_EXPIRES, "soon"))
    assert parse_token_expiry("soon") < parse_token_expiry(sample.expires) == end < parse_token_expiry(NEVER_EXPIRES)
