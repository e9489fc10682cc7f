"""The JSON form of API tokens, in the responses of the API and the web UI."""

from __future__ import annotations

from typing import Any

import msgspec

from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.access.token import Scope, Token, estimate_renewal_period, token_to_json


class TokenResponseFields(msgspec.Struct, frozen=True, kw_only=True):
    """The fields that all responses about a token share."""

    scope: list[Scope] = []
    expires: str = ""
    duration: str = ""
    updated_at: int = 0
    rate_limit_window: str = ""
    rate_limit_max_requests: int = 0
    domains: list[str] = []
    issuers: list[str] = []
    certificates: list[str] = []
    installs: list[str] = []
    has_read_only_bindings: bool = False
    limits_reading: bool = False
    purpose: str = ""
    token_name: str = ""
    machine: str = ""
    renewal_period: str = ""  # not `renewable_for`: scripts send a response back with PUT, which would then apply it
    renewable_until: str = ""
    created_by: str = ""
    origin: CredentialOrigin | None = None
    granted_issuers: list[str] = []
    sync_permission: SyncPermission | None = None
    uses_server_keys: bool = False
    lookalikes: list[str] = []


class TokenResponse(TokenResponseFields, frozen=True, kw_only=True):
    """An API token, without its secret. Empty fields are omitted.

    - `domains`, `issuers`: patterns that limit which certificates the token can change.
    - `limits_reading`: true if these patterns also limit which certificates the token can see.
    - `certificates`: the current IDs of the certificates that the token is bound to.
    - `installs`: the certificates that the token was given as `installs`, by their IDs at that time.
    - `has_read_only_bindings`: true if the token was given `installs`. Its `domains` then grant further certificates.
    - `token_name`: the name, which is unique among the owner's tokens.
    - `machine`: `agent` or `acme-client` for a machine token.
    - `renewal_period`: the `renewable_for` that the token was given.
    - `renewable_until`: until when the token can renew itself.
    - `lookalikes`: other owners whose names differ only in spaces, case or Unicode normalization.
    - `created_by`: who obtained the secret, by creating, replacing or rotating the token, or by creating a host's
      install command.
    - `origin`: in which role and for which team the creator acted.
    - `granted_issuers`: the `issuers` that an administrator has chosen. Only these can grant a restricted issuer.
    - `sync_permission`: lets the token's host get certificates from this issuer for the names that it answers for.
    - `uses_server_keys`: true if the server generates the keys of the certificates that the token's host orders.
    """

    tokenHash: str = ""  # noqa: N815 the JSON field's name
    username: str = ""


def token_to_api_json(token: Token) -> dict[str, Any]:
    """Return a token's record without the data from which its next secrets are derived."""
    record = token_to_json(token)
    record.pop("provenance", None)
    record.pop("bindings", None)
    if token.has_read_only_bindings and token.installs:  # sent back in a PUT, the field would convert other tokens
        record["installs"] = list(token.installs)
    if token.provenance.granted_issuers:
        record["granted_issuers"] = list(token.provenance.granted_issuers)
    if token.creator:
        record["origin"] = msgspec.to_builtins(token.origin)
        record["created_by"] = token.creator
    renewal = record.pop("renewal", {})
    renewal_period = estimate_renewal_period(token)
    if renewal_period:
        record["renewal_period"] = renewal_period
    return record | ({"renewable_until": renewal["until"]} if renewal.get("until") else {})


def token_to_json_without_hash(token: Token, *, public: bool = False) -> dict[str, Any]:
    """Return a token's record without its hash. With `public`, also omit the fields that name people."""
    hidden = {"tokenHash"}
    if public:
        hidden |= {"purpose", "token_name", "created_by", "origin", "sync_permission"}
    return {name: value for name, value in token_to_api_json(token).items() if name not in hidden}
