from __future__ import annotations

import attrs
import pytest

from acme_manager.common.errors import LoginFailed
from acme_manager.server.oidc.attempt import OidcLoginAttempt, extract_authorization_code, generate_login_attempt

ISSUER = "https://login.example"


def test_the_challenge_is_that_of_the_example_in_rfc_7636_appendix_b() -> None:
    attempt = OidcLoginAttempt(state="s", nonce="n", verifier="dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk")
    assert attempt.challenge == "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM"


def test_attempts_have_unique_secrets_hidden_from_repr() -> None:
    attempts = [generate_login_attempt() for _ in range(100)]
    secrets = {secret for attempt in attempts for secret in attrs.astuple(attempt)}
    assert len(secrets) == 300
    assert {len(secret) for secret in secrets} == {43}  # RFC 7636 section 4.1 wants at least that for a verifier
    assert repr(attempts[0]) == "OidcLoginAttempt()"


def test_code_is_extracted_from_matching_response() -> None:
    assert (
        extract_authorization_code({"state": "s", "code": "c", "session_state": "x"}, state="s", issuer=ISSUER) == "c"
    )
    assert extract_authorization_code({"state": "s", "code": "c", "iss": ISSUER}, state="s", issuer=ISSUER) == "c"


@pytest.mark.parametrize(
    ("parameters", "message"),
    [
        ({}, "does not belong to a login started in this browser"),
        ({"code": "c"}, "does not belong to a login"),
        ({"code": "c", "state": "other"}, "does not belong to a login"),
        ({"code": "c", "state": "ä"}, "does not belong to a login"),
        ({"error": "access_denied", "state": "other"}, "does not belong to a login"),
        ({"code": "c", "state": "s", "iss": "https://login.example/"}, "from a different identity provider"),
        ({"state": "s"}, "has no authorization code"),
        ({"state": "s", "code": ""}, "has no authorization code"),
        ({"state": "s", "error": "access_denied"}, r"cancelled, .* \(access_denied\)"),
        (
            {"state": "s", "error": "invalid_scope", "error_description": "Invalid scopes: groups"},
            r"correct ui\.oidc\.scopes",
        ),
        ({"state": "s", "error": "<b>\n" * 200, "code": "c"}, "refused the login"),
    ],
)
def test_invalid_authorization_response_is_rejected(parameters: dict[str, str], message: str) -> None:
    with pytest.raises(LoginFailed, match=message) as caught:
        extract_authorization_code(parameters, state="s", issuer=ISSUER)
    assert str(caught.value).isprintable()
    assert len(str(caught.value)) < 300
