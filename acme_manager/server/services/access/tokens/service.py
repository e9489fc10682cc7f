"""Creates, looks up, authenticates and revokes API tokens, and removes expired tokens."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from itertools import islice
from typing import Any

import attrs
import structlog
from msgspec.structs import replace

from acme_manager.common.config.model import ApiKey
from acme_manager.common.errors import Conflict, NotAuthenticated, TokenNotFound
from acme_manager.common.util.concurrency import KeyedLocks
from acme_manager.domain.access.agent_secret import is_rotation_due, rotate_if_due
from acme_manager.domain.access.binding import BindingGrant, CertificateBinding
from acme_manager.domain.access.origin import (
    SSO_ACTOR_PREFIX,
    UNKNOWN_ADMINISTRATOR,
    CredentialOrigin,
    Person,
)
from acme_manager.domain.access.token import (
    Scope,
    Token,
    copy_token_validity,
    decode_bearer_token,
    encode_bearer_token,
    generate_token_secret,
    has_token_expired,
    hash_secret,
    is_token_renewal_due,
    renew_token_if_due,
    secret_matches_hash,
    token_from_json,
    verify_token_secret,
)
from acme_manager.domain.access.token_versions import compute_secret_version, compute_token_version
from acme_manager.domain.certificates.certificate import SERVER_OWNER, Certificate
from acme_manager.domain.refs import Ref
from acme_manager.domain.relations import Relation
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.domain.text.sanitize import clean_pasted_secret
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.access.offboarding.offboarded_users import OffboardedUsers
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.access.tokens.builder import TokenBuilder
from acme_manager.server.services.access.tokens.credential_scanner import CredentialScanner
from acme_manager.server.services.access.tokens.lifetime import (
    YEAR_DAYS,
    apply_renewal_period,
    extend_end_date,
)
from acme_manager.server.services.access.tokens.lifetime_policy import TokenLifetimePolicy
from acme_manager.server.services.access.tokens.names import TokenNameGuard
from acme_manager.server.services.access.tokens.quota import TokenQuota
from acme_manager.server.services.access.tokens.update_fields import (
    ALL_TOKEN_FIELDS,
    fill_omitted_fields,
)
from acme_manager.server.services.access.tokens.validation import (
    parse_renewal_period,
    parse_requested_lifetime,
)
from acme_manager.server.services.access.tokens.writer import TokenPathListing, TokenWriter, is_same_token
from acme_manager.server.services.access.users.store import UserDirectory
from acme_manager.server.services.backup.revoked_credentials import RevokedCredentials
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

_BindingChange = Callable[[CertificateBinding], CertificateBinding | None]


class Tokens:
    """Manages and authenticates API tokens. Implements the actions of `/api/v1/token`."""

    def __init__(self, deps: NodeDeps, owners: OwnerDirectory, users: OffboardedUsers) -> None:
        self._deps = deps
        self._storage = deps.storage
        self._state = deps.state
        self._clock = deps.clock
        self._users = users
        self._invited_users = UserDirectory(deps)
        self._settings = deps.settings
        self.lifetimes = TokenLifetimePolicy(deps)
        self.builder = TokenBuilder(deps, owners, users, self.lifetimes)
        self.scanner = CredentialScanner(deps, self.authenticate_api_key)
        self._revoked = RevokedCredentials(deps)
        self._writer = TokenWriter(deps, self._revoked)
        self._names = TokenNameGuard(deps, self._writer)
        self._quota = TokenQuota(deps.state.token_index)
        # Storage has no conditional deletion, so operations on the same token are serialized.
        self._token_locks = KeyedLocks()

    @asynccontextmanager
    async def lock_token(self, token_id: str) -> AsyncIterator[None]:
        """Keep other tasks from changing a token while the block runs, and first roll back its unconfirmed write.

        An unconfirmed write is therefore never published, and never rolled back after a later change. Raises
        StorageUnavailable, StorageDenied.
        """
        async with self._token_locks.hold(token_id):
            await self._writer.roll_back_unconfirmed_write(token_id)
            yield

    async def create_token(
        self,
        params: TokenParams,
        certificates: tuple[Ref, ...] = (),
        *,
        origin: CredentialOrigin = UNKNOWN_ADMINISTRATOR,
        host: str = "",
    ) -> tuple[Token, str]:
        """Create a token, and return it with its bearer value, which can't be retrieved again.

        With `certificates`, the token can access exactly these certificates. `origin` says who obtains the
        secret. `host` is the host that is being enrolled.

        Raises InvalidRequest, Conflict if the name is in use or the owner has too many tokens, and the errors of
        `TokenWriter.write_with_new_secret`.
        """
        self._state.require_loaded()
        token_id = str(uuid.uuid4())
        async with self.lock_token(token_id):
            token, bearer = await self.builder.build_token(
                attrs.evolve(params, id=token_id), None, certificates=certificates, origin=origin, host=host
            )
            await self._store_token(token, None, 0)
            return token, bearer

    async def replace_token(
        self,
        params: TokenParams,
        *,
        sent_fields: Collection[str] = ALL_TOKEN_FIELDS,
        expected_version: str = "",
        origin: CredentialOrigin = UNKNOWN_ADMINISTRATOR,
        end_acme_accounts: bool = False,
    ) -> tuple[Token, str]:
        """Give a token new rights and a new secret, and return it with its bearer value (empty with `keep_secret`).

        Fields of `params` that are not in `sent_fields` keep their current values. Without `duration`, so does the
        expiry date. `expected_version` is the result of `compute_secret_version` or `compute_token_version` that the
        caller last saw. With `end_acme_accounts`, the accounts that are registered for the token stop working.

        Raises TokenNotFound, InvalidRequest, Conflict if the token has been changed meanwhile or would stay expired,
        and the errors of `TokenWriter.write_with_new_secret`.
        """
        expected_version = expected_version or compute_secret_version(self.get_token(params.id))
        async with self.lock_token(params.id):
            old, version = await self._read_for_update(params.id)
            self._require_unchanged(params.id, expected_version)
            params = fill_omitted_fields(params, sent_fields, old)
            token, bearer = await self.builder.build_token(
                params, old, sent_fields=sent_fields, origin=origin, end_acme_accounts=end_acme_accounts
            )
            await self._store_token(token, old, version)
            return token, bearer

    async def _store_token(self, token: Token, old: Token | None, old_version: int) -> None:
        async with self._names.reserve_name(token, old):
            with self._quota.reserve(token, old):
                if old is not None and token.token_hash == old.token_hash:
                    await self._writer.update_keeping_secret(token, old_version)
                else:
                    await self._writer.write_with_new_secret(token, old, old_version)

    async def rotate_secret(
        self,
        token_id: str,
        *,
        expected_version: str = "",
        origin: CredentialOrigin = UNKNOWN_ADMINISTRATOR,
        purpose: str = "",
        end_acme_accounts: bool = False,
        allow_expired: bool = False,
    ) -> tuple[Token, str]:
        """Give a token a new secret, and return it with its bearer value. Its rights and expiry date stay the same.

        A `purpose` replaces the current purpose. With `allow_expired`, an expired token gets a secret that works after
        an extension. The other arguments are as for `replace_token`.

        Raises TokenNotFound, Conflict if the token has expired or been changed meanwhile, and the errors of
        `TokenWriter.write_with_new_secret`.
        """
        expected_version = expected_version or compute_secret_version(self.get_token(token_id))
        async with self.lock_token(token_id):
            old, version = await self._read_for_update(token_id)
            self._require_unchanged(token_id, expected_version)
            if not allow_expired:
                self.lifetimes.require_unexpired(old)
            secret = generate_token_secret()
            token = attrs.evolve(
                copy_token_validity(old, old),
                token_hash=hash_secret(secret),
                updated_at=to_unix_milliseconds(self._clock.now()),
                purpose=purpose or old.purpose,
            )
            token = self.builder.record_origin(token, old, origin, end_acme_accounts=end_acme_accounts)
            await self._writer.write_with_new_secret(token, old, version)
            return token, encode_bearer_token(token_id, secret)

    async def restrict_read_access(self, token_id: str) -> None:
        """Let a token see only certificates that it can change. Raises TokenNotFound, StorageUnavailable."""
        await self._update_token_fields(token_id, limits_reading=True)

    async def set_renewal_period(self, token_id: str, period: str) -> Token:
        """Allow a token to be renewed for `period` from now, and return the updated token.

        An empty period disables renewal. Raises TokenNotFound, InvalidRequest, StorageUnavailable, StorageDenied, and
        Conflict if the token has expired.
        """
        async with self.lock_token(token_id):
            token, version = await self._read_for_update(token_id)
            renewal_period = parse_renewal_period(period, bool(token.duration) or token.rules.is_lasting)
            if renewal_period is not None:
                self.lifetimes.require_unexpired(token)
            now = self._clock.now()
            token = apply_renewal_period(token, None if renewal_period is None else now + renewal_period, period, now)
            if renewal_period is not None:
                self.lifetimes.check_lifetime(token)
            await self._writer.update_keeping_secret(token, version)
            return token

    async def extend_token(self, token_id: str, duration: str | None) -> Token:
        """Make a token, also an expired token, valid for `duration` from now (empty: forever), with the same secret.

        None means a year, or the team's maximum lifetime if that is shorter.

        Raises TokenNotFound, InvalidRequest, Conflict, AccessDenied, StorageUnavailable, StorageDenied.
        """
        if duration is None:
            days = self.lifetimes.cap_token_days(self.get_token(token_id).username, YEAR_DAYS)
            duration = f"{days}d"
        lifetime = parse_requested_lifetime(duration)
        async with self.lock_token(token_id):
            token, version = await self._read_for_update(token_id)
            for creator in (token.creator, *token.provenance.enrolled_by):  # a restore can bring their tokens back
                if creator.startswith(SSO_ACTOR_PREFIX):
                    self._users.reject_offboarded(creator.removeprefix(SSO_ACTOR_PREFIX))
            token = extend_end_date(token, None if lifetime is None else self._clock.now() + lifetime)
            self.lifetimes.check_lifetime(token)
            await self._writer.update_keeping_secret(token, version)
            return token

    async def grant_certificates(
        self,
        token_id: str,
        certificates: Sequence[Certificate],
        *origins: CredentialOrigin,
        grants_by_uid: Mapping[str, Sequence[BindingGrant]] | None = None,
    ) -> Token:
        """Give a host's token access to certificates, record the people who grant them, and return the token.

        The new bindings record `grants_by_uid`. Raises TokenNotFound, StorageUnavailable, StorageDenied.
        """
        async with self.lock_token(token_id):
            token, version = await self._read_for_update(token_id)
            bound_uids = {binding.uid for binding in token.bindings}
            new_grants = {uid: grants for uid, grants in (grants_by_uid or {}).items() if uid not in bound_uids}
            names, issuers = build_token_patterns(*certificates)
            enrolled_by = _merge_unique(token.provenance.enrolled_by, tuple(origin.creator for origin in origins))
            token = attrs.evolve(token, provenance=replace(token.provenance, enrolled_by=enrolled_by))
            is_requesting = not token.certificates and not {Scope.CREATE, Scope.UPDATE}.isdisjoint(token.scope)
            if is_requesting:
                token = attrs.evolve(token, has_read_only_bindings=True, domains=token.domains or ("*",))
            elif _awaits_first_certificate(token):
                token = attrs.evolve(token, has_read_only_bindings=False, limits_reading=True)
            if token.has_read_only_bindings:
                token = token.with_added_bindings(map(CertificateBinding.for_certificate, certificates))
            else:
                domains = _merge_unique(token.domains, names)
                token = attrs.evolve(token, domains=domains, issuers=_merge_unique(token.issuers, issuers))
            if token.has_copied_patterns:  # any other token matches by name
                token = token.with_added_certificates(certificate.ref for certificate in certificates)
            token = token.with_changed_bindings(
                lambda binding: binding.with_grants(new_grants.get(binding.uid, binding.grants))
            )
            await self._writer.update_keeping_secret(token, version)
            return token

    async def add_further_grants(self, token_id: str, grants_by_uid: Mapping[str, Sequence[BindingGrant]]) -> None:
        """Record that further commands need existing bindings. Raises the errors of `grant_certificates`."""
        await self.change_grants(
            token_id, lambda binding: binding.with_further_grants(grants_by_uid.get(binding.uid, ()))
        )

    async def change_grants(self, token_id: str, change: _BindingChange) -> None:
        """Change or remove each binding, and store any difference. Raises the errors of `grant_certificates`."""
        token = self.get_token(token_id)
        if token.with_changed_bindings(change).bindings != token.bindings:
            await self.change_keeping_secret(token_id, lambda stored: stored.with_changed_bindings(change))

    async def change_keeping_secret(self, token_id: str, change: Callable[[Token], Token]) -> None:
        """Apply a function to the stored token, and store the result. Raises the errors of `grant_certificates`."""
        async with self.lock_token(token_id):
            token, version = await self._read_for_update(token_id)
            changed = change(token)
            with self._quota.reserve(changed, token):
                await self._writer.update_keeping_secret(changed, version)

    async def set_uses_server_keys(self, token_id: str, *, uses_server_keys: bool) -> Token:
        """Store where the token's host gets new keys, and return the token. Raises as `change_keeping_secret` does."""
        await self.change_keeping_secret(token_id, lambda token: attrs.evolve(token, uses_server_keys=uses_server_keys))
        return self.get_token(token_id)

    async def hand_over_keeping_secret(self, token_id: str, person: Person, successor: CredentialOrigin) -> None:
        """Replace a person with a successor among a token's creators. Raises the errors of `grant_certificates`."""
        async with self.lock_token(token_id):
            token, version = await self._read_for_update(token_id)
            enrolled_by = (
                successor.creator if person.has_actor_name(creator) else creator
                for creator in token.provenance.enrolled_by
            )
            provenance = replace(token.provenance, enrolled_by=tuple(dict.fromkeys(enrolled_by)))
            if person.has_obtained(token.origin):
                provenance = replace(provenance, origin=token.origin.with_creator_of(successor))
            token = attrs.evolve(token, created_by=provenance.origin.creator, provenance=provenance)
            permission = token.sync_permission
            if permission is not None and person.has_obtained(permission.granted_by):
                granted_by = permission.granted_by.with_creator_of(successor)
                token = attrs.evolve(token, sync_permission=replace(permission, granted_by=granted_by))
            await self._writer.update_keeping_secret(token, version)

    @asynccontextmanager
    async def track_change(self) -> AsyncIterator[None]:
        """Make an offboarding wait for a block that checks a person's access, and then grants access to a token."""
        async with self._token_locks.hold(object()):
            yield

    async def wait_for_running_changes(self) -> None:
        """Return once the changes of tokens that have already begun are published, or have failed."""
        await self._token_locks.wait_for_current_holders()

    async def _update_token_fields(self, token_id: str, **changes: Any) -> None:
        async with self.lock_token(token_id):
            token, version = await self._read_for_update(token_id)
            await self._writer.update_keeping_secret(attrs.evolve(token, **changes), version)

    async def renew_token(self, bearer: str) -> tuple[Token, str]:
        """Advance a token to its next secret (domain/access/token.py), and return the token and its bearer value.

        Both are unchanged if renewal is not due or not allowed. Raises NotAuthenticated, TokenNotFound,
        StorageUnavailable, StorageDenied, StaleVersion.
        """
        token_id, secret = decode_bearer_token(bearer)
        async with self.lock_token(token_id):
            self.authenticate(bearer)
            stored, version = await self._read_for_update(token_id)
            now = self._clock.now()
            verify_token_secret(stored, secret, now)
            if stored.rules.rotates_secret:
                token, next_secret = rotate_if_due(stored, secret, now, is_shared=self._may_be_shared(stored))
                if token is not stored and next_secret == secret:  # the agent confirms that it has the new secret
                    await self._revoked.record_new_secret(stored, token)
            else:
                token, next_secret = renew_token_if_due(stored, secret, now)
            if token is not stored:
                await self._writer.update_keeping_secret(token, version)
        return token, encode_bearer_token(token_id, next_secret)

    def is_renewal_due(self, token: Token, bearer: str) -> bool:
        """Return True if the sender of this valid bearer value should renew the token."""
        if token.rules.rotates_secret:
            _, secret = decode_bearer_token(bearer)
            return is_rotation_due(token, secret, self._clock.now(), is_shared=self._may_be_shared(token))
        return token.renewal is not None and is_token_renewal_due(
            token, decode_bearer_token(bearer)[1], self._clock.now()
        )

    def _may_be_shared(self, token: Token) -> bool:
        """Return True if several hosts still report with a token, or if the hosts are not loaded yet."""
        hosts = self._deps.references.follow(Relation.HOST_REPORTS_WITH_TOKEN)
        reports = filter(None, map(hosts.source.table.get, hosts.get_keys(token.id)))
        current_reports = (report for report in reports if token.id not in report.former_senders)
        return len(list(islice(current_reports, 2))) > 1 or not hosts.source.is_complete()

    def get_token(self, token_id: str) -> Token:
        """Return a token. Raises TokenNotFound."""
        self._state.require_loaded()
        token = self._state.tokens.get(token_id)
        if token is None:
            raise TokenNotFound(token_id)
        return token

    async def _read_for_update(self, token_id: str) -> tuple[Token, int]:
        """Return a token and its version from storage, and publish the token if it differs from the shared map.

        The two differ after a write whose outcome was unknown, and after a change directly in storage. Raises
        TokenNotFound, StorageUnavailable, StorageDenied, OutcomeUnknown.
        """
        published = self.get_token(token_id)
        stored, version = await self._writer.read_stored_token(published)
        if stored is None or stored.username != published.username:
            raise TokenNotFound(token_id)
        if not is_same_token(published, stored):
            self._state.tokens.publish(token_id, stored)
        return self.get_token(token_id), version

    async def matches_storage(self, token_id: str) -> bool:
        """Return True if this node has a token, and storage has the same. Raises StorageUnavailable, StorageDenied."""
        published = self._state.tokens.get(token_id)
        if published is None:  # the storage path depends on the owner
            return False
        stored, _ = await self._writer.read_stored_token(published)
        return is_same_token(self._state.tokens.get(token_id), stored)

    def _require_unchanged(self, token_id: str, expected_version: str) -> None:
        """Raise TokenNotFound, or Conflict unless a token matches `expected_version` or that is empty."""
        token = self.get_token(token_id)
        if expected_version not in {"", compute_secret_version(token), compute_token_version(token)}:
            raise Conflict(
                f"token '{token_id}' was changed by another request in the meantime: review the token, then repeat "
                "your request"
            )

    def get_actor_purpose(self, actor: str) -> str:
        """Return the purpose or name of an audit log actor's token, or "" if the token no longer exists."""
        token = self._state.tokens.get(actor.removeprefix("token "))
        return token.actor_label if token else ""

    def list_tokens(self) -> Sequence[Token]:
        """Return every token, sorted by id."""
        self._state.require_loaded()
        return [token for _, token in self._state.tokens.items()]

    def create_path_listing(self) -> TokenPathListing:
        """Return the `listing` for a batch of revocations or removals. Without it, each of them lists all tokens."""
        return TokenPathListing(self._deps)

    async def record_revocations(self, tokens: Sequence[Token]) -> None:
        """Record a batch of revocations in advance, with one write for each record. Raises Unavailable."""
        await self._revoked.record(tokens)

    async def revoke_token(
        self,
        token_id: str,
        *,
        expected_version: str = "",
        listing: TokenPathListing | None = None,
        recorded: Token | None = None,
    ) -> None:
        """Destroy a token and its history. Raises TokenNotFound, and Conflict as `replace_token` does.

        `recorded` is the version of the token whose revocation a batch has already recorded.
        """
        async with self.lock_token(token_id):
            self._require_unchanged(token_id, expected_version)
            token = self.get_token(token_id)
            paths = await (listing or self.create_path_listing()).find_paths(token)
            paths = paths or [self._writer.build_storage_path(token)]
            await self._writer.remove(token_id, paths, revoked_token=None if token == recorded else token)

    def list_expired_tokens(self, *, allow_for_clock_error: bool = False) -> Sequence[Token]:
        """Return the expired tokens, except those without a readable expiry date.

        With `allow_for_clock_error`, return only tokens that have expired even if the clock is wrong.
        """
        cutoff = self._clock.certainly_passed_time() if allow_for_clock_error else self._clock.now()
        candidates = self._state.token_index.list_expiring_before(cutoff + timedelta.resolution)
        return [token for token in candidates if has_token_expired(token, cutoff)]

    def list_tokens_with_reserved_owner(self) -> Sequence[Token]:
        """Return the tokens whose owner name is reserved for the server, which new tokens can't have."""
        return self._state.token_index.list_tokens_of_owner(SERVER_OWNER)

    async def remove_expired_token(self, token_id: str, listing: TokenPathListing | None = None) -> bool:
        """As the leader, destroy an expired token and its history. Raises StorageUnavailable, StorageDenied.

        Storage is authoritative: returns False if it holds a newer token by now, or an unreadable record.
        """
        async with self.lock_token(token_id):
            token = self._state.tokens.get(token_id)
            if token is None:
                return False
            paths = await (listing or self.create_path_listing()).find_paths(token)
            value = (await self._storage.get(paths[0])).value if paths else None
            if value is None:  # soft-deleted in storage, and may be undeleted
                self._state.tokens.unpublish(token_id)
                return True
            try:
                stored = token_from_json(token_id, value)
            except ValueError as error:
                _log.warning(
                    "expired token not removed because its record in storage is damaged; the token is refused, and "
                    "you can revoke it to delete the record",
                    id=token_id,
                    error=str(error),
                )
                return False
            if not has_token_expired(stored, self._clock.certainly_passed_time()):
                return False  # replaced directly in storage: the reconciler will publish it
            await self._writer.remove(token_id, paths)
            return True

    async def roll_back_unconfirmed_writes(self) -> None:
        """As the leader, roll back writes with an unknown outcome. Raises StorageUnavailable, StorageDenied."""
        for token_id in tuple(self._writer.unconfirmed_writes):
            async with self.lock_token(token_id):
                pass  # taking the lock rolls the write back

    def authenticate(self, bearer: str) -> Token:
        """Return the token that a bearer value belongs to. Raises NotAuthenticated."""
        token_id, secret = decode_bearer_token(bearer)
        token = self._state.tokens.get(token_id)
        self._state.require_loaded(None if token is None else token.username)
        if token is None:
            raise NotAuthenticated(f"token id '{token_id}' not found")
        verify_token_secret(token, secret, self._clock.now())
        return token

    def require_same_secret(self, token: Token) -> Token:
        """Return the current state of an authenticated token. Raises NotAuthenticated if it was revoked or rotated."""
        current_token = self._state.tokens.get(token.id)
        if current_token is None or current_token.token_hash != token.token_hash:
            raise NotAuthenticated(f"token id '{token.id}' was revoked or got a new secret during the request")
        return current_token

    def authenticate_api_key(self, text: str) -> ApiKey:
        """Return the administrator API key that matches `text`. Raises NotAuthenticated."""
        variants = (text, clean_pasted_secret(text), f"{text}\n")  # `echo` adds a line break to the key that is hashed
        for key in self._settings.valid_api_keys(self._clock.now()):
            # The hash of an empty key, as in the Go version's guide, must not admit everybody.
            if any(secret_matches_hash(variant, key.hash) for variant in variants if variant.strip()):
                return key
        user_key = self._invited_users.authenticate(text)
        if user_key is not None:
            return user_key
        raise NotAuthenticated("API Key not valid")


def build_token_patterns(*certificates: Certificate) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the name and issuer patterns for a token that may access these certificates.

    Wildcards are escaped, so the patterns match no other names below a wildcard.
    """
    names = (str(name).replace("*", "[*]") for certificate in certificates for name in certificate.identifiers)
    issuers = (certificate.issuer for certificate in certificates)
    return tuple(dict.fromkeys(names)), tuple(dict.fromkeys(issuers))


def _awaits_first_certificate(token: Token) -> bool:
    """Return True for a host that was enrolled without a certificate. Its token then becomes like any other host's."""
    reads_nothing = token.only_installs and not (token.bindings or token.issuers)
    return reads_nothing and token.rules.is_enrolled and set(token.scope) == {Scope.READ}


def _merge_unique(existing: tuple[str, ...], added: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys((*existing, *added)))
