"""The secrets that tie the steps of a login attempt together, and the validation of its callback. No I/O."""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Mapping

import attrs

from acme_manager.domain.encoding import b64
from acme_manager.errors import LoginFailed

_LONGEST = 200
_WORDS = {
    "access_denied": (
        "the login was cancelled, or the identity provider does not let you use this application: try again, or ask "
        "an administrator for access"
    ),
    "temporarily_unavailable": "the identity provider is temporarily unavailable: try again in a moment",
    "invalid_grant": "the login took too long, or its page was loaded twice: log in again",
    "invalid_client": (
        "the identity provider rejected this server's credentials: ask an administrator to check ui.oidc.client_id "
        "and ui.oidc.client_secret"
    ),
    "unauthorized_client": (
        "the identity provider rejected this server: ask an administrator to check ui.oidc.client_id and "
        "ui.oidc.client_secret, and that the client may use the authorization code flow"
    ),  # Keycloak returns this for a wrong client secret
    "invalid_scope": "the identity provider rejected a requested scope: ask an administrator to correct ui.oidc.scopes",
    "redirect_uri_mismatch": (
        "the redirect URI is not registered at the identity provider: ask an administrator to register it, or to "
        "correct ui.external_url"
    ),
}


@attrs.frozen(kw_only=True)
class LoginAttempt:
    """The secrets of a login in progress. They must be stored where only the user's browser can return them."""

    state: str = attrs.field(repr=False)  # ties the response to the browser that started the login
    nonce: str = attrs.field(repr=False)  # ties the ID token to the request
    verifier: str = attrs.field(repr=False)  # proves that whoever redeems the code has requested it (RFC 7636)

    @property
    def challenge(self) -> str:
        """The code challenge for the verifier, by the method S256 (RFC 7636 section 4.2)."""
        digest = hashlib.sha256(self.verifier.encode("ascii")).digest()
        return b64(digest)


def new_attempt() -> LoginAttempt:
    """Return an attempt with three new secrets of 256 bits each."""
    return LoginAttempt(
        state=secrets.token_urlsafe(32), nonce=secrets.token_urlsafe(32), verifier=secrets.token_urlsafe(32)
    )


def code_in(answer: Mapping[str, str], *, state: str, issuer: str) -> str:
    """Return the authorization code from the provider's redirect (OpenID Connect Core 3.1.2.5, 3.1.2.6).

    Raises LoginFailed if the redirect belongs to no login of this browser, comes from another provider (RFC 9207), or
    reports an error.
    """
    if not hmac.compare_digest(answer.get("state", "").encode(), state.encode()):
        raise LoginFailed(
            "the identity provider's response does not belong to a login started in this browser: log in again"
        )
    if answer.get("iss", issuer) != issuer:
        raise LoginFailed(
            "the response came from a different identity provider than ui.oidc.issuer_url: log in again, or ask an "
            "administrator to check that setting"
        )
    if "error" in answer:
        raise LoginFailed(said(answer.get("error"), answer.get("error_description")))
    if not answer.get("code"):
        raise LoginFailed("the identity provider's response has no authorization code: log in again")
    return answer["code"]


def said(error: object, description: object, *hidden: str) -> str:
    """Explain a provider's error response (RFC 6749 sections 4.1.2.1 and 5.2), and quote it with secrets masked."""
    quoted = ": ".join(str(part) for part in (error, description) if part)
    for secret in filter(None, hidden):
        quoted = quoted.replace(secret, "***")
    quoted = "".join(character if character.isprintable() else " " for character in quoted)[:_LONGEST]
    explanation = _WORDS.get(str(error), "the identity provider refused the login: try again, or ask an administrator")
    return f"{explanation} ({quoted})" if quoted else explanation
