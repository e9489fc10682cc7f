"""Turns a request into a validated token record."""

from __future__ import annotations

from collections.abc import Collection

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import AccessDenied, InvalidRequest
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import run_in_thread_if
from acme_manager.domain.access.origin import (
    API_KEY_ACTOR,
    CreatorRole,
    CredentialOrigin,
    Person,
)
from acme_manager.domain.access.token import (
    Scope,
    Token,
    TokenProvenance,
    encode_bearer_token,
    format_token_expiry,
    generate_token_secret,
    hash_secret,
    set_machine_kind,
)
from acme_manager.domain.certificates.certificate import RESERVED_OWNER_MESSAGE, SERVER_OWNER
from acme_manager.domain.refs import Ref
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.access.offboarding.offboarded_users import OffboardedUsers
from acme_manager.server.services.access.restricted_keys import RestrictedKeys
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.access.tokens.installs import apply_installs
from acme_manager.server.services.access.tokens.lifetime import (
    check_member_lifetime,
)
from acme_manager.server.services.access.tokens.lifetime_policy import TokenLifetimePolicy
from acme_manager.server.services.access.tokens.update_fields import (
    ALL_TOKEN_FIELDS,
    derive_provenance,
    get_sent_installs,
    keep_creating_member,
)
from acme_manager.server.services.access.tokens.validation import (
    TokenValidity,
    check_token_params,
    normalize_token_params,
    reject_view_scope_change,
)
from acme_manager.server.services.access.users.store import UserDirectory
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.identities import Identities

MAX_INLINE_PATTERNS = 200  # more domain patterns are validated in a thread
# These fields stay unchanged with `keep_secret`.
_SECRET_BOUND_FIELDS = (
    "token_hash",
    "expires",
    "duration",
    "updated_at",
    "renewal",
)


class TokenBuilder:
    """Builds new and changed tokens, and records who obtains their secrets. Stores nothing."""

    def __init__(
        self,
        deps: NodeDeps,
        owners: OwnerDirectory,
        users: OffboardedUsers,
        lifetimes: TokenLifetimePolicy,
    ) -> None:
        self._deps = deps
        self._state = deps.state
        self._clock = deps.clock
        self._settings = deps.settings
        self._owners = owners
        self._users = users
        self._invited_users = UserDirectory(deps)
        self._identities = Identities(deps)
        self._restricted_keys = RestrictedKeys(deps)
        self._lifetimes = lifetimes

    async def build_token(
        self,
        params: TokenParams,
        old: Token | None,
        *,
        certificates: tuple[Ref, ...] = (),
        sent_fields: Collection[str] = ALL_TOKEN_FIELDS,
        origin: CredentialOrigin,
        host: str = "",
        end_acme_accounts: bool = False,
    ) -> tuple[Token, str]:
        """Return the token that a request asks for, with its bearer value (empty if the secret of `old` stays).

        Raises InvalidRequest, Conflict, AccessDenied.
        """
        params = normalize_token_params(params)
        validity = await self.validate_params(params, old)
        now = self._clock.now()
        secret = generate_token_secret()
        token = Token(
            id=params.id,
            token_hash=hash_secret(secret),
            username=old.username if old and params.keep_secret else params.username,
            scope=tuple(Scope(scope) for scope in dict.fromkeys(params.scope)),
            expires=format_token_expiry(None if validity.lifetime is None else now + validity.lifetime),
            duration=params.duration,
            updated_at=to_unix_milliseconds(now),
            rate_limit_window=params.rate_limit_window,
            rate_limit_max_requests=params.rate_limit_max_requests,
            domains=params.domains,
            issuers=params.issuers,
            purpose=params.purpose,
            token_name=params.token_name,
            machine=params.machine,
            # The host decides which rules apply. `record_origin` completes the provenance.
            provenance=TokenProvenance(origin=origin, host=host or (old.provenance.host if old else "")),
        )
        if old is not None and old.username == token.username:
            token = attrs.evolve(token, sync_permission=old.sync_permission, uses_server_keys=old.uses_server_keys)
        token = apply_installs(self._deps, token, old, get_sent_installs(params, sent_fields, old))
        token = token.with_added_certificates(certificates)
        if token.has_restrictions:  # an old agent would take hidden certificates for deleted ones
            limits_reading = old is None or old.limits_reading or not old.has_restrictions
            token = attrs.evolve(token, limits_reading=limits_reading)
        if params.keep_secret and old is not None:
            if origin.role is CreatorRole.MEMBER:
                unchanged_uids = [binding.uid for binding in old.bindings] if Scope.READ in old.scope else []
                self._restricted_keys.require_member_access(token, unchanged_uids)
            token = attrs.evolve(token, **{name: getattr(old, name) for name in _SECRET_BOUND_FIELDS})
            if token.machine != old.machine:
                self._lifetimes.require_unexpired(old)
                token = set_machine_kind(token, token.machine)
            token = attrs.evolve(token, purpose=keep_creating_member(token.purpose, old))
            token = self.record_origin(token, old, old.origin, end_acme_accounts=end_acme_accounts)
            return token, ""
        renewable_until = None if validity.renewable is None else now + validity.renewable
        token = self._lifetimes.apply_validity(token, old, sent_fields, renewable_until, params.renewable_for)
        token = self.record_origin(token, old, origin, host=host, end_acme_accounts=end_acme_accounts)
        return token, encode_bearer_token(token.id, secret)

    async def validate_params(self, params: TokenParams, old: Token | None) -> TokenValidity:
        """Check the normalized request for a new token, or for a change of `old`. Raises InvalidRequest, Conflict."""
        validity = await run_in_thread_if(len(params.domains) > MAX_INLINE_PATTERNS, check_token_params, params)
        if old is not None:
            reject_view_scope_change(old, params)
        if old is None or old.username != params.username:  # earlier releases accepted such owner names
            keys.reject_reserved_owner(params.username, "username")
            if params.username == SERVER_OWNER:
                raise InvalidRequest(
                    f"invalid 'username' parameter: '{SERVER_OWNER}' {RESERVED_OWNER_MESSAGE}", "username"
                )
        self._owners.check_new_owner_name(params.username, "username", excluded_token_id=old.id if old else "")
        return validity

    def reject_removed_creator(self, origin: CredentialOrigin) -> None:
        """Raise AccessDenied if the person who obtains a credential was offboarded or removed during the request."""
        self._users.reject_offboarded(origin.sso_user)
        # An install command has checked its creator's key, whose name in the configuration may have changed since.
        if origin.sso_user or origin.parent or not origin.creator.endswith(f"({API_KEY_ACTOR})"):
            return
        key_holders = (Person(key.purpose, has_api_key=True) for key in self._settings.common.administrators)
        is_configured = any(holder.has_obtained(origin) for holder in key_holders)
        if not is_configured and self._invited_users.find_actor(origin.creator) is None:
            raise AccessDenied(f"'{origin.creator}' was removed during this request, and can't obtain credentials")

    def record_origin(
        self, token: Token, old: Token | None, origin: CredentialOrigin, *, host: str = "", end_acme_accounts: bool
    ) -> Token:
        """Return a token with its origin.

        Raises Conflict, and AccessDenied or InvalidRequest if the person may not obtain the token's new secret.
        """
        if old is None or old.token_hash != token.token_hash:  # the request may have begun before an offboarding
            self.reject_removed_creator(origin)
            if origin.role is CreatorRole.MEMBER:
                check_member_lifetime(self._state.get_team(token.username), token, self._clock.now())
                self._lifetimes.check_lifetime(token)
                self._restricted_keys.require_member_access(token)
        token = attrs.evolve(token, created_by=origin.creator)
        provenance = derive_provenance(token, old, origin)
        provenance = replace(
            provenance,
            issuer_uids=self._identities.bind_issuer_grants(
                provenance.granted_issuers, old.issuers if old else (), provenance.issuer_uids
            ),
            host=host or provenance.host,
            account_generation=provenance.account_generation + int(end_acme_accounts),
        )
        return attrs.evolve(token, provenance=provenance)

    def apply_installs(self, token: Token, old: Token | None, installs: Collection[str] | None) -> Token:
        """Return a token with the bindings that `installs` asks for. Raises InvalidRequest."""
        return apply_installs(self._deps, token, old, installs)
