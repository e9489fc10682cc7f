"""Sessions as they are sealed, and how long they last."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.domain.session import (
    LoginMethod,
    LoginSession,
    OidcOwner,
    compute_session_expiry,
    compute_truncated_sha256,
    has_session_ended,
    session_from_json,
    session_to_json,
)
from acme_manager.domain.times import format_go_time
from acme_manager.domain.token import NEVER_EXPIRES, Scope, Token

NOW = datetime(2026, 11, 24, 12, tzinfo=UTC)
SESSION = LoginSession(id="i", proof=LoginMethod.TOKEN, ground=compute_truncated_sha256("hash"), name="alice", ends=NOW)
TOKEN = Token(id="t", token_hash="hash", username="alice")


@given(
    st.builds(
        LoginSession,
        id=st.text(),
        proof=st.sampled_from(LoginMethod),
        ground=st.text(),
        name=st.text(),
        ends=st.datetimes(min_value=datetime(1970, 1, 2), max_value=datetime(9999, 1, 1), timezones=st.just(UTC)).map(  # noqa: DTZ001
            lambda at: at.replace(microsecond=0)
        ),
        token_id=st.text(),
        admin=st.booleans(),
        owner=st.text(),
        scope=st.lists(st.sampled_from(Scope)).map(tuple),
    )
)
def test_a_session_comes_back_as_it_was_sealed(session: LoginSession) -> None:
    record = session_to_json(session)
    if session.id and session.ground and session.name:
        assert session_from_json(record) == session
    else:
        with pytest.raises(ValueError, match=r".+"):
            session_from_json(record)


@pytest.mark.parametrize(
    "changed", [{"proof": "faith"}, {"ends": "soon"}, {"ends": None}, {"scope": ["all"]}, {"scope": 5}, {"id": None}]
)
def test_what_is_no_session_is_refused(changed: dict[str, object]) -> None:
    record = session_to_json(SESSION) | changed
    if changed == {"id": None}:
        del record["id"]
    with pytest.raises(ValueError, match=r".+"):
        session_from_json(record)


def test_a_session_ends_with_its_time_or_its_token_whichever_is_first() -> None:
    begun = NOW.replace(microsecond=7)  # it is sealed with whole seconds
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


def test_what_a_group_may_do_is_told_with_its_limits() -> None:
    owner = OidcOwner("web", "shop", (Scope.READ, Scope.CREATE))
    assert str(owner) == "web acts as shop (read, create)"
    limited = attrs.evolve(owner, names=("*.example", "a.test"))
    assert str(limited) == "web acts as shop (read, create, only for *.example, a.test)"


def test_a_session_is_over_at_its_end_and_when_what_it_rests_on_is_not_the_same() -> None:
    before = NOW - timedelta(seconds=1)
    assert not has_session_ended(SESSION, "hash", before)
    assert SESSION.ground == "d04b98f48e8f8bcc15c6ae5ac050801c", "another digest would end those of earlier releases"
    assert has_session_ended(SESSION, "hash", NOW)
    assert has_session_ended(SESSION, "another", before)
    assert has_session_ended(SESSION, None, before)
