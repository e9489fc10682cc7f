"""Parses and validates a provider's ID tokens and discovery document. No I/O.

Tokens are validated by signature, issuer, audience, nonce and times (Core 1.0 section 3.1.3.7).
"""

from __future__ import annotations

import hmac
import warnings
from collections.abc import Mapping
from datetime import datetime
from typing import Any
from urllib.parse import urlsplit

import msgspec
from joserfc import jwt
from joserfc.errors import InvalidKeyIdError, JoseError, SecurityWarning
from joserfc.jwk import JWKRegistry, KeySet, RSAKey
from joserfc.jws import JWSRegistry

from acme_manager.common.config.ui import OidcConfig
from acme_manager.common.errors import IdentityProviderUnavailable, LoginFailed
from acme_manager.common.portable.no_proxy import is_loopback
from acme_manager.domain.access.session import OidcIdentity

ALGORITHMS = frozenset(
    {f"{kind}{size}" for kind in ("RS", "PS", "ES") for size in (256, 384, 512)} | {"EdDSA", "Ed25519"}
)
"""Only asymmetric algorithms: neither `none`, nor a MAC, which could be forged with a public key."""

MAX_CLOCK_SKEW_SECONDS = 60.0
_MIN_RSA_BITS = 2048
_KEY_TYPES = ("RSA", "EC", "OKP")
_MAX_UNIX_TIME = 253402300799  # the latest Unix time that fits into a datetime
_PARSE_ERRORS = (JoseError, ValueError, TypeError, KeyError, RecursionError)  # what joserfc raises for malformed input
_MAX_USERNAME_LENGTH = 255
_DOTS_IF_ENCRYPTED = 4  # RFC 7516 section 3.1; a signed token has two


class UnknownSigningKey(Exception):
    """The token is signed with a key that is not in the set: the provider may have rotated its keys."""


class _IdTokenJwsRegistry(JWSRegistry):
    max_header_length = 8192  # some providers put their certificate chain into the header

    def __init__(self) -> None:
        super().__init__(algorithms=ALGORITHMS, strict_check_header=False)


def parse_signing_keys(jwks: Mapping[str, Any]) -> KeySet:
    """Return the signing keys in a JWK set (RFC 7517 section 5), except unreadable ones and short RSA keys."""
    entries = jwks.get("keys")
    keys = []
    with _suppress_jose_warnings():
        for entry in entries if isinstance(entries, list) else ():
            if not isinstance(entry, dict) or entry.get("kty") not in _KEY_TYPES or entry.get("use", "sig") != "sig":
                continue
            try:
                key = JWKRegistry.import_key(entry)
            except _PARSE_ERRORS:
                continue
            if not isinstance(key, RSAKey) or key.raw_value.key_size >= _MIN_RSA_BITS:
                keys.append(key)
        return KeySet(keys)


def verify_and_decode_jwt(token: str, keys: KeySet) -> dict[str, Any]:
    """Return a token's claims if one of the keys has signed it. Raises UnknownSigningKey and LoginFailed."""
    if token.count(".") == _DOTS_IF_ENCRYPTED:
        raise LoginFailed(
            "the ID token is encrypted, which is not supported: configure the identity provider to sign ID tokens for "
            "this client without encrypting them"
        )
    try:
        with _suppress_jose_warnings():
            return jwt.decode(token, keys, registry=_IdTokenJwsRegistry()).claims
    except InvalidKeyIdError:
        raise UnknownSigningKey from None
    except _PARSE_ERRORS as error:
        error_code = error.error if isinstance(error, JoseError) else "unreadable"
        reason = _JOSE_ERROR_EXPLANATIONS.get(
            error_code, "it is not a signed JWT; check the identity provider's token signing settings"
        )
        raise LoginFailed(f"the ID token is not valid: {reason} ({error_code})") from None


_JOSE_ERROR_EXPLANATIONS = {
    "bad_signature": "its signature is invalid; check ui.oidc.issuer_url and the identity provider's signing keys",
    "unsupported_algorithm": (
        "it is not signed with a supported algorithm; configure the identity provider to use one of "
        f"{', '.join(sorted(ALGORITHMS))}"
    ),
    "exceeded_size": "it is too large; configure the identity provider to include fewer claims or groups",
}


def validate_id_token_claims(
    claims: Mapping[str, Any], *, issuer: str, client_id: str, nonce: str, at: datetime
) -> None:
    """Raise LoginFailed unless the claims are from this issuer, for this client and login, and valid at that time."""
    if claims.get("iss") != issuer:
        raise LoginFailed(
            f"the ID token was issued by {claims.get('iss')!r:.200}, which differs from ui.oidc.issuer_url: correct "
            "that setting"
        )
    audience = claims.get("aud")
    audiences = audience if isinstance(audience, list) else [audience]
    if client_id not in audiences:
        raise LoginFailed(
            "the ID token is for a different application: check that ui.oidc.client_id is the client ID registered at "
            "the identity provider"
        )
    if "azp" in claims and claims["azp"] != client_id:
        raise LoginFailed("the ID token was issued to a different application (claim 'azp'): check ui.oidc.client_id")
    if not hmac.compare_digest(str(claims.get("nonce")).encode(), nonce.encode()):
        raise LoginFailed("the ID token belongs to a different login attempt (wrong nonce): log in again")
    unix_now = at.timestamp()
    if _get_timestamp_claim(claims, "exp") + MAX_CLOCK_SKEW_SECONDS <= unix_now:
        seconds_late = unix_now - _get_timestamp_claim(claims, "exp")
        raise LoginFailed(
            f"the ID token expired {seconds_late:.0f} s ago: synchronize the clocks of the identity provider and this "
            "server"
        )
    for name in ("iat", "nbf"):
        seconds_early = _get_timestamp_claim(claims, name) - unix_now if name == "iat" or name in claims else 0.0
        if seconds_early > MAX_CLOCK_SKEW_SECONDS:
            raise LoginFailed(
                f"the ID token is dated {seconds_early:.0f} s in the future (claim '{name}'): synchronize the clocks "
                "of the identity provider and this server"
            )
    if not isinstance(claims.get("sub"), str) or not claims["sub"]:
        raise LoginFailed(
            "the ID token does not identify a user: configure the identity provider to send the claim 'sub'"
        )


def _get_timestamp_claim(claims: Mapping[str, Any], name: str) -> float:
    value = claims.get(name)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= _MAX_UNIX_TIME:
        raise LoginFailed(
            f"the ID token has no valid time in the claim '{name}': check the identity provider's token settings"
        )
    return float(value)


def _suppress_jose_warnings() -> warnings.catch_warnings[Any]:
    """Silence joserfc: it warns about what we then reject anyway, and about the name `EdDSA`, which providers use."""
    return warnings.catch_warnings(action="ignore", category=SecurityWarning)


def get_nested_claim(claims: Mapping[str, Any], name: str) -> Any:
    """Return a claim by its name or dotted path, such as Keycloak's `resource_access.CLIENT.roles`, or None.

    Claim names may contain dots themselves.
    """
    if name in claims:
        return claims[name]
    parts = name.split(".")
    for end in range(1, len(parts)):
        inner = claims.get(".".join(parts[:end]))
        if not isinstance(inner, Mapping):
            continue
        value = get_nested_claim(inner, ".".join(parts[end:]))
        if value is not None:
            return value
    return None


def build_identity_from_claims(claims: Mapping[str, Any], config: OidcConfig) -> OidcIdentity:
    """Return the identity in verified claims. Raises LoginFailed if a configured claim is missing or invalid."""
    unverified = str(claims.get("email_verified")).lower() == "false"  # Amazon Cognito sends it as text
    if unverified and "email" in {config.username_claim, config.groups_claim}:
        raise LoginFailed(
            "the identity provider has not verified your email address: verify the address there, then log in again"
        )
    username = get_nested_claim(claims, config.username_claim)
    if not isinstance(username, str) or not 0 < len(username) <= _MAX_USERNAME_LENGTH:
        raise LoginFailed(
            f"the identity provider sent no user name in the claim '{config.username_claim}'. Ask an administrator to "
            "set this claim for your user, or to correct ui.oidc.username_claim or ui.oidc.scopes"
        )
    return OidcIdentity(
        subject=claims["sub"],
        username=username,
        groups=_parse_groups_claim(claims, config),
    )


def _parse_groups_claim(claims: Mapping[str, Any], config: OidcConfig) -> tuple[str, ...]:
    name = config.groups_claim
    distributed_claims = claims.get("_claim_names")
    # See OpenID Connect Core 1.0 section 5.6.2.
    if name not in claims and isinstance(distributed_claims, Mapping) and name in distributed_claims:
        raise LoginFailed(
            f"you are in too many groups for the identity provider to send them in the claim '{name}'. Ask an "
            "administrator to configure the provider to send only the groups that are assigned to this application"
        )
    groups = get_nested_claim(claims, name) or []
    if isinstance(groups, Mapping) and all(isinstance(value, Mapping) for value in groups.values()):
        groups = list(groups)  # Zitadel's roles, each with the organisations that grant it
    if isinstance(groups, str):
        parts = groups.split(config.groups_separator) if config.groups_separator else [groups]
        groups = [part.strip() for part in parts if part.strip()]
    if not isinstance(groups, list) or not all(isinstance(group, str) for group in groups):
        raise LoginFailed(
            f"the identity provider's claim '{name}' is not a list of group names: set ui.oidc.groups_claim to the "
            "claim that contains the groups"
        )
    return tuple(groups)


# The discovery document (OpenID Connect Discovery 1.0 sections 3 and 4).
CLIENT_SECRET_BASIC = "client_secret_basic"  # noqa: S105 not a secret
CLIENT_SECRET_POST = "client_secret_post"  # noqa: S105 not a secret


class OidcProviderMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of the discovery document that we use. For a missing optional list, the standard's default applies."""

    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str = ""
    end_session_endpoint: str = ""
    # The methods for clients with a secret, in order of preference.
    authentication: tuple[str, str] = (
        CLIENT_SECRET_BASIC,
        CLIENT_SECRET_POST,
    )
    scopes: frozenset[str] | None = None  # None: the document has no list


def parse_discovery_document(document: Mapping[str, Any], issuer: str) -> OidcProviderMetadata:
    """Read an issuer's discovery document. Raises ProviderUnavailable with the problem and its remedy."""

    def make_unusable_provider_error(message: str) -> IdentityProviderUnavailable:
        return IdentityProviderUnavailable(f"the identity provider {issuer} can't be used: {message}")

    def get_endpoint_url(name: str, *, required: bool = False) -> str:
        url = document.get(name)
        if url is None and not required:
            return ""
        if not isinstance(url, str) or not _is_secure_endpoint_url(url, issuer):
            raise make_unusable_provider_error(
                f"'{name}' in its discovery document is not an https URL; configure the provider to publish https URLs"
            )
        return url

    if document.get("issuer") != issuer:
        published_issuer = f"{document.get('issuer')!r:.200}"
        advice = "set ui.oidc.issuer_url to exactly that URL"
        if "{tenantid}" in published_issuer:  # Microsoft's addresses `common` and `organizations`
            advice = "set ui.oidc.issuer_url to that URL with your tenant ID in place of the placeholder"
        raise make_unusable_provider_error(f"its discovery document names the issuer {published_issuer}; {advice}")
    methods, challenges, algorithms, scopes = (
        _to_string_set(document.get(name))
        for name in (
            "token_endpoint_auth_methods_supported",
            "code_challenge_methods_supported",
            "id_token_signing_alg_values_supported",
            "scopes_supported",
        )
    )
    if challenges and "S256" not in challenges:
        raise make_unusable_provider_error("it does not offer the PKCE method S256; enable S256 at the provider")
    if algorithms and not algorithms & ALGORITHMS:
        raise make_unusable_provider_error(
            f"it signs ID tokens with {', '.join(sorted(algorithms))} only; configure it to use RS256 or ES256"
        )
    return OidcProviderMetadata(
        issuer=issuer,
        authorization_endpoint=get_endpoint_url("authorization_endpoint", required=True),
        token_endpoint=get_endpoint_url("token_endpoint", required=True),
        jwks_uri=get_endpoint_url("jwks_uri", required=True),
        userinfo_endpoint=get_endpoint_url("userinfo_endpoint"),
        end_session_endpoint=get_endpoint_url("end_session_endpoint"),
        authentication=(CLIENT_SECRET_POST, CLIENT_SECRET_BASIC)
        if methods and CLIENT_SECRET_BASIC not in methods
        else (CLIENT_SECRET_BASIC, CLIENT_SECRET_POST),
        scopes=scopes,
    )


def _to_string_set(value: object) -> frozenset[str] | None:
    return frozenset(item for item in value if isinstance(item, str)) if isinstance(value, list) else None


def _is_secure_endpoint_url(url: str, issuer: str) -> bool:
    """Return whether a URL uses TLS, or plain HTTP if the provider runs on this machine."""
    try:
        parts = urlsplit(url)
        host = parts.hostname or ""
    except ValueError:
        return False
    is_local_http = issuer.startswith("http://") and parts.scheme == "http" and is_loopback(host)
    return bool(host) and parts.username is None and (parts.scheme == "https" or is_local_http)
