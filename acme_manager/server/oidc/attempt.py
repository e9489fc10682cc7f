"""The secrets that tie the steps of a login attempt together, and the validation of its callback. No I/O."""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Mapping

import attrs

from acme_manager.common.errors import LoginFailed
from acme_manager.domain.text.encoding import encode_base64url

_MAX_QUOTED_ERROR_LENGTH = 200
_OAUTH_ERROR_EXPLANATIONS = {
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
    # Keycloak returns this for a wrong client secret.
    "unauthorized_client": (
        "the identity provider rejected this server: ask an administrator to check ui.oidc.client_id and "
        "ui.oidc.client_secret, and that the client may use the authorization code flow"
    ),
    "invalid_scope": (
        "the identity provider rejected a requested scope: ask an administrator to correct ui.oidc.scopes, for example "
        "to [openid, profile, email] for Keycloak"
    ),
    "redirect_uri_mismatch": (
        "the redirect URI is not registered at the identity provider: ask an administrator to register it, or to "
        "correct ui.external_url"
    ),
}


@attrs.frozen(kw_only=True)
class OidcLoginAttempt:
    """The secrets of a login in progress. They must be stored where only the user's browser can return them."""

    state: str = attrs.field(repr=False)  # ties the response to the browser that started the login
    nonce: str = attrs.field(repr=False)  # ties the ID token to the request
    verifier: str = attrs.field(repr=False)  # proves that whoever redeems the code has requested it (RFC 7636)

    @property
    def challenge(self) -> str:
        """The code challenge for the verifier, by the method S256 (RFC 7636 section 4.2)."""
        digest = hashlib.sha256(self.verifier.encode("ascii")).digest()
        return encode_base64url(digest)


def generate_login_attempt() -> OidcLoginAttempt:
    """Return an attempt with three new secrets of 256 bits each."""
    return OidcLoginAttempt(
        state=secrets.token_urlsafe(32), nonce=secrets.token_urlsafe(32), verifier=secrets.token_urlsafe(32)
    )


def extract_authorization_code(callback_query: Mapping[str, str], *, state: str, issuer: str) -> str:
    """Return the authorization code from the provider's redirect (OpenID Connect Core 3.1.2.5, 3.1.2.6).

    Raises LoginFailed if the redirect belongs to no login of this browser, comes from another provider (RFC 9207), or
    reports an error.
    """
    if not hmac.compare_digest(callback_query.get("state", "").encode(), state.encode()):
        raise LoginFailed(
            "the identity provider's response does not belong to a login started in this browser: log in again"
        )
    if callback_query.get("iss", issuer) != issuer:
        raise LoginFailed(
            "the response came from a different identity provider than ui.oidc.issuer_url: log in again, or ask an "
            "administrator to check that setting"
        )
    if "error" in callback_query:
        raise LoginFailed(explain_oauth_error(callback_query.get("error"), callback_query.get("error_description")))
    if not callback_query.get("code"):
        raise LoginFailed("the identity provider's response has no authorization code: log in again")
    return callback_query["code"]


def explain_oauth_error(error: object, description: object, *secrets_to_mask: str) -> str:
    """Explain a provider's error response (RFC 6749 sections 4.1.2.1 and 5.2), and quote it with secrets masked."""
    quoted = ": ".join(str(part) for part in (error, description) if part)
    for secret in filter(None, secrets_to_mask):
        quoted = quoted.replace(secret, "***")
    quoted = "".join(character if character.isprintable() else " " for character in quoted)[:_MAX_QUOTED_ERROR_LENGTH]
    explanation = _OAUTH_ERROR_EXPLANATIONS.get(
        str(error), "the identity provider refused the login: try again, or ask an administrator"
    )
    return f"{explanation} ({quoted})" if quoted else explanation
