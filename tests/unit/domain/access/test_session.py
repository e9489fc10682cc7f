"""Tests serialization and expiry of login sessions."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.domain.access.session import (
    LoginMethod,
    LoginSession,
    OidcOwner,
    compute_session_expiry,
    compute_truncated_sha256,
    has_session_ended,
    session_from_json,
    session_to_json,
)
from acme_manager.domain.access.token import NEVER_EXPIRES, Scope, Token
from acme_manager.domain.times import format_go_time

NOW = datetime(2026, 11, 24, 12, tzinfo=UTC)
SESSION = LoginSession(
    id="i", proof=LoginMethod.TOKEN, ground=compute_truncated_sha256("hash"), name="alice", expires_at=NOW
)
TOKEN = Token(id="t", token_hash="hash", username="alice")


@pytest.mark.exhaustive
@given(
    st.builds(
        LoginSession,
        id=st.text(),
        proof=st.sampled_from(LoginMethod),
        ground=st.text(),
        name=st.text(),
        expires_at=st.datetimes(
            min_value=datetime(1970, 1, 2),  # noqa: DTZ001
            max_value=datetime(9999, 1, 1),  # noqa: DTZ001
            timezones=st.just(UTC),
        ).map(lambda at: at.replace(microsecond=0)),
        token_id=st.text(),
        admin=st.booleans(),
        owner=st.text(),
        scope=st.lists(st.sampled_from(Scope)).map(tuple),
    )
)
def test_session_round_trips_through_json(session: LoginSession) -> None:
    record = session_to_json(session)
    if session.id and session.ground and session.name:
        assert session_from_json(record) == session
    else:
        with pytest.raises(ValueError, match=r".+"):
            session_from_json(record)


@pytest.mark.parametrize(
    "changed", [{"proof": "faith"}, {"ends": "soon"}, {"ends": None}, {"scope": ["all"]}, {"scope": 5}, {"id": None}]
)
def test_invalid_session_record_is_rejected(changed: dict[str, object]) -> None:
    record = session_to_json(SESSION) | changed
    if changed == {"id": None}:
        del record["id"]
    with pytest.raises(ValueError, match=r".+"):
        session_from_json(record)


def test_session_expires_at_earlier_of_lifetime_and_token_expiry() -> None:
    begun = NOW.replace(microsecond=7)  # sessions are serialized with whole seconds
    assert (
        compute_session_expiry(begun, 60)
        == compute_session_expiry(NOW, 60, attrs.evolve(TOKEN, expires=NEVER_EXPIRES))
        == NOW + timedelta(seconds=60)
    )
    for seconds in (30, 90):
        token = attrs.evolve(TOKEN, expires=format_go_time(NOW + timedelta(seconds=seconds)))
        assert compute_session_expiry(NOW, 60, token) == NOW + timedelta(seconds=min(60, seconds))
    with pytest.raises(ValueError, match=r".+"):
        compute_session_expiry(NOW, 60, attrs.evolve(TOKEN, expires="soon"))


def test_oidc_owner_description_includes_scopes_and_names() -> None:
    owner = OidcOwner("web", "shop", (Scope.READ, Scope.CREATE))
    assert str(owner) == "web acts as shop (read, create)"
    limited = attrs.evolve(owner, names=("*.example", "a.test"))
    assert str(limited) == "web acts as shop (read, create, only for *.example, a.test)"


def test_session_ends_at_expiry_or_when_credential_changes() -> None:
    before = NOW - timedelta(seconds=1)
    assert not has_session_ended(SESSION, "hash", before)
    assert SESSION.ground == "d04b98f48e8f8bcc15c6ae5ac050801c", "another digest would end those of earlier releases"
    assert has_session_ended(SESSION, "hash", NOW)
    assert has_session_ended(SESSION, "another", before)
    assert has_session_ended(SESSION, None, before)
