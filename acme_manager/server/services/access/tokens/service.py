"""Creates, looks up, authenticates and revokes API tokens, and removes expired tokens."""

from __future__ import annotations

import hashlib
import re
import uuid
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime, timedelta
from typing import Any

import attrs
import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.config.model import ApiKey
from acme_manager.common.errors import AccessDenied, Conflict, InvalidRequest, NotAuthenticated, TokenNotFound
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import KeyedLocks, PeriodicYielder, run_in_thread_if
from acme_manager.domain.access.agent_secret import is_rotation_due, rotate_if_due
from acme_manager.domain.access.binding import CertificateBinding
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.access.origin import (
    API_KEY_ACTOR,
    SSO_ACTOR_PREFIX,
    UNKNOWN_ADMINISTRATOR,
    CreatorRole,
    CredentialOrigin,
    Person,
)
from acme_manager.domain.access.token import (
    NEVER_EXPIRES,
    MachineKind,
    Scope,
    Token,
    copy_token_validity,
    decode_bearer_token,
    encode_bearer_token,
    format_token_expiry,
    generate_token_secret,
    has_token_expired,
    hash_secret,
    is_token_renewal_due,
    renew_token_if_due,
    secret_matches_hash,
    set_machine_kind,
    set_token_renewal_period,
    token_from_json,
    verify_token_secret,
)
from acme_manager.domain.certificates.certificate import RESERVED_OWNER_MESSAGE, SERVER_OWNER, Certificate
from acme_manager.domain.cluster import formats
from acme_manager.domain.refs import Ref
from acme_manager.domain.relations import Relation
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.domain.text.sanitize import clean_pasted_secret
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.access.offboarding.offboarded_users import OffboardedUsers
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.access.teams.store import TEAMS, describe_unreadable_team
from acme_manager.server.services.access.tokens.installs import apply_installs
from acme_manager.server.services.access.tokens.lifetime import (
    DEFAULT_EXTENSION_DAYS,
    LEGACY_HOST_SECRET_DAYS,
    LIMITED_MACHINE_DAYS,
    allows_lasting_tokens,
    apply_renewal_period,
    cap_token_days,
    check_member_lifetime,
    check_token_lifetime,
    extend_end_date,
)
from acme_manager.server.services.access.tokens.names import TokenNameGuard
from acme_manager.server.services.access.tokens.quota import TokenQuota
from acme_manager.server.services.access.tokens.update_fields import (
    ALL_TOKEN_FIELDS,
    derive_provenance,
    fill_omitted_fields,
    get_sent_installs,
    keep_creating_member,
)
from acme_manager.server.services.access.tokens.validation import (
    TokenValidity,
    check_token_params,
    normalize_token_params,
    parse_renewal_period,
    parse_requested_lifetime,
    reject_view_scope_change,
)
from acme_manager.server.services.access.tokens.writer import TokenPathListing, TokenWriter, is_same_token
from acme_manager.server.services.access.users.store import UserDirectory
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.identities import Identities

_log = structlog.get_logger(__name__)
MAX_INLINE_PATTERNS = 200  # more domain patterns are validated in a thread
# A line of a certificate that contains a URL is the base64 of a text with a colon, like a bearer value.
_PEM_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]*-----END CERTIFICATE-----")
# Shorter words can resemble a token by chance, and longer words are something else. Host names have dots.
_WORD = re.compile(r"(?<![\w.+/-])[\w+/-]{16,200}={0,2}(?![\w.+/=-])")
_MIN_SECRET_CHARACTERS = 43  # a token's secret is this long, and hardly any other word
_FORMAT_UPGRADE_TIMEOUT_SECONDS = 5.0  # a cluster that still writes an older format after this has older nodes
_FIRST_FORMAT_BY_SCOPE = {Scope.REPORT: formats.DISCOVERY, Scope.VIEW: formats.VIEW_SCOPE}
# These fields stay unchanged with `keep_secret`.
_SECRET_BOUND_FIELDS = (
    "token_hash",
    "expires",
    "duration",
    "updated_at",
    "renewal",
)


class Tokens:
    """Manages and authenticates API tokens. Implements the actions of `/api/v1/token`."""

    def __init__(self, deps: NodeDeps, owners: OwnerDirectory, users: OffboardedUsers) -> None:
        self._deps = deps
        self._storage = deps.storage
        self._state = deps.state
        self._clock = deps.clock
        self._cluster = deps.ring
        self._owners = owners
        self._users = users
        self._invited_users = UserDirectory(deps)
        self._identities = Identities(deps)
        self._teams = deps.collections.open(TEAMS, deps.state.teams)
        self._settings = deps.settings
        self._writer = TokenWriter(deps)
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

        Raises InvalidRequest, Conflict if the name is in use, the owner has too many tokens or older nodes can't store
        a field, and the errors of `TokenWriter.write_with_new_secret`.
        """
        self._state.require_loaded()
        token_id = str(uuid.uuid4())
        async with self.lock_token(token_id):
            return await self._validate_and_store_token(
                attrs.evolve(params, id=token_id), None, certificates=certificates, origin=origin, host=host
            )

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
            return await self._validate_and_store_token(
                params,
                old,
                version,
                sent_fields=sent_fields,
                origin=origin,
                end_acme_accounts=end_acme_accounts,
            )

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
                self._require_unexpired(old)
            secret = generate_token_secret()
            token = attrs.evolve(
                copy_token_validity(old, old),
                token_hash=hash_secret(secret),
                updated_at=to_unix_milliseconds(self._clock.now()),
                purpose=purpose or old.purpose,
            )
            token = self._record_origin(token, old, origin, end_acme_accounts=end_acme_accounts)
            await self._writer.write_with_new_secret(token, old, version)
            return token, encode_bearer_token(token_id, secret)

    def check_lifetime(self, token: Token) -> None:
        """Raise InvalidRequest if a token exceeds the maximum token lifetime of its team. Also raises Conflict."""
        if self._teams.is_unreadable(token.username):
            raise Conflict(describe_unreadable_team(token.username))
        check_token_lifetime(self._state.get_team(token.username), token, self._clock.now())

    def cap_token_days(self, owner: str, days: int) -> int:
        """Return `days`, or the maximum token lifetime of the owner's team if that is shorter."""
        return cap_token_days(self._state.get_team(owner), days)

    def apply_default_lifetime(self, params: TokenParams, days: int, renewable_days: int = 0) -> TokenParams:
        """Return `params` with `duration` and `renewable_for` set, as far as the team and all nodes allow."""
        days = self.cap_token_days(params.username, days)
        renewable_days = self.cap_token_days(params.username, renewable_days)
        is_renewable = renewable_days > days and self.cluster_supports_format(formats.RENEWED_TOKENS)
        return attrs.evolve(params, duration=f"{days}d", renewable_for=f"{renewable_days}d" if is_renewable else "")

    def may_create_lasting(self, owner: str, origin: CredentialOrigin) -> bool:
        """Return True if a person may create machine tokens for an owner that never expire. Raises StillStarting."""
        self._teams.require_loaded()
        return not self._teams.is_unreadable(owner) and allows_lasting_tokens(self._state.get_team(owner), origin)

    def apply_machine_lifetime(self, params: TokenParams, origin: CredentialOrigin) -> TokenParams:
        """Return the request for a machine token with the default lifetime for its creator and team.

        Below format 32, the result is an ordinary token, which an agent can renew.
        """
        if not self.cluster_supports_format(formats.MACHINE_TOKENS):
            ordinary = attrs.evolve(params, machine="")
            if params.machine == MachineKind.AGENT:
                return self.apply_default_lifetime(ordinary, LEGACY_HOST_SECRET_DAYS, LIMITED_MACHINE_DAYS)
            params = ordinary
        if self.may_create_lasting(params.username, origin):
            return attrs.evolve(params, duration="")
        days = self._state.get_team(params.username).max_token_days or LIMITED_MACHINE_DAYS
        return attrs.evolve(params, duration=f"{days}d")

    def _require_unexpired(self, token: Token) -> None:
        """Raise Conflict if a token has expired, before a change that keeps its expiry date."""
        if has_token_expired(token, self._clock.now()):
            raise Conflict(
                f"token '{token.id}' has expired, and this change would not extend it. An administrator can extend the "
                f"token with 'acme-manager token extend {token.id}'. For a new secret, select Replace "
                "on the Tokens page, or send PUT /api/v1/token with a new 'duration'"
            )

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

    def _record_origin(
        self, token: Token, old: Token | None, origin: CredentialOrigin, *, host: str = "", end_acme_accounts: bool
    ) -> Token:
        """Return a token with its origin, as far as every node keeps these fields.

        Raises Conflict, and AccessDenied or InvalidRequest if the person may not obtain the token's new secret.
        """
        if old is None or old.token_hash != token.token_hash:  # the request may have begun before an offboarding
            self.reject_removed_creator(origin)
            if origin.role is CreatorRole.MEMBER:
                check_member_lifetime(self._state.get_team(token.username), token, self._clock.now())
                self.check_lifetime(token)
        if self.cluster_supports_format(formats.TOKEN_CREATORS):
            token = attrs.evolve(token, created_by=origin.creator)
        if end_acme_accounts:
            self.require_support_for_ending_accounts()
        if not self.cluster_supports_format(formats.CREDENTIAL_ORIGINS):
            return token
        provenance = derive_provenance(token, old, origin)
        provenance = replace(
            provenance,
            issuer_uids=self._identities.bind_issuer_grants(
                provenance.granted_issuers, old.issuers if old else (), provenance.issuer_uids
            ),
            host=host or provenance.host,
            account_generation=provenance.account_generation + int(end_acme_accounts),
        )
        return attrs.evolve(token, stored_provenance=provenance)

    def require_support_for_ending_accounts(self) -> None:
        """Raise Conflict unless every node refuses the ACME accounts that have been ended."""
        if not self.cluster_supports_format(formats.CREDENTIAL_ORIGINS):
            raise Conflict(
                "a token's ACME accounts can't be ended while some nodes run an older release: upgrade all nodes "
                "first, or revoke the token"
            )

    async def restrict_read_access(self, token_id: str) -> None:
        """Let a token see only certificates that it can change. Raises TokenNotFound, StorageUnavailable."""
        await self._update_token_fields(token_id, limits_reading=True)

    async def set_renewal_period(self, token_id: str, period: str) -> Token:
        """Allow a token to be renewed for `period` from now, and return the updated token.

        An empty period disables renewal. Raises TokenNotFound, InvalidRequest, StorageUnavailable, StorageDenied, and
        Conflict if older nodes can't store renewals or the token has expired.
        """
        await self.wait_for_field_support(renewal=bool(period))
        async with self.lock_token(token_id):
            token, version = await self._read_for_update(token_id)
            renewal_period = parse_renewal_period(period, bool(token.duration or token.machine))
            if renewal_period is not None:
                self._require_unexpired(token)
            now = self._clock.now()
            token = apply_renewal_period(token, None if renewal_period is None else now + renewal_period, period, now)
            if renewal_period is not None:
                self.check_lifetime(token)
            await self._writer.update_keeping_secret(token, version)
            return token

    async def extend_token(self, token_id: str, duration: str | None) -> Token:
        """Make a token, also an expired token, valid for `duration` from now (empty: forever), with the same secret.

        None means a year, or the team's maximum lifetime if that is shorter.

        Raises TokenNotFound, InvalidRequest, Conflict, AccessDenied, StorageUnavailable, StorageDenied.
        """
        if duration is None:
            duration = f"{self.cap_token_days(self.get_token(token_id).username, DEFAULT_EXTENSION_DAYS)}d"
        lifetime = parse_requested_lifetime(duration)
        async with self.lock_token(token_id):
            token, version = await self._read_for_update(token_id)
            for creator in (token.creator, *token.provenance.enrolled_by):  # a restore can bring their tokens back
                if creator.startswith(SSO_ACTOR_PREFIX):
                    self._users.reject_offboarded(creator.removeprefix(SSO_ACTOR_PREFIX))
            token = extend_end_date(token, None if lifetime is None else self._clock.now() + lifetime)
            self.check_lifetime(token)
            await self.wait_for_field_support(machine=bool(token.machine))
            await self._writer.update_keeping_secret(token, version)
            return token

    async def grant_certificate(self, token_id: str, certificate: Certificate, origin: CredentialOrigin) -> Token:
        """Give a host's token access to the certificate of `origin`'s install command, and return the updated token.

        Raises TokenNotFound, StorageUnavailable, StorageDenied.
        """
        async with self.lock_token(token_id):
            token, version = await self._read_for_update(token_id)
            names, issuers = build_token_patterns(certificate)
            if self.cluster_supports_format(formats.OFFBOARDED_USERS):
                enrolled_by = _merge_unique(token.provenance.enrolled_by, (origin.creator,))
                token = attrs.evolve(token, stored_provenance=replace(token.provenance, enrolled_by=enrolled_by))
            is_requesting = not token.certificates and not {Scope.CREATE, Scope.UPDATE}.isdisjoint(token.scope)
            if is_requesting and self.cluster_supports_format(formats.TOKEN_INSTALLS):
                token = attrs.evolve(token, has_read_only_bindings=True, domains=token.domains or ("*",))
            if token.has_read_only_bindings:
                token = token.with_added_bindings([CertificateBinding.for_certificate(certificate)])
            else:
                domains = _merge_unique(token.domains, names)
                token = attrs.evolve(token, domains=domains, issuers=_merge_unique(token.issuers, issuers))
            if token.has_copied_patterns:  # a token of an earlier release matches by name until it is bound
                token = token.with_added_certificates([certificate.ref])
            await self._writer.update_keeping_secret(token, version)
            return token

    async def change_keeping_secret(self, token_id: str, change: Callable[[Token], Token]) -> None:
        """Apply a function to the stored token, and store the result. Raises the errors of `grant_certificate`."""
        async with self.lock_token(token_id):
            token, version = await self._read_for_update(token_id)
            await self._writer.update_keeping_secret(change(token), version)

    async def hand_over_keeping_secret(self, token_id: str, person: Person, successor: CredentialOrigin) -> None:
        """Replace a person with a successor among a token's creators. Raises the errors of `grant_certificate`."""
        async with self.lock_token(token_id):
            token, version = await self._read_for_update(token_id)
            enrolled_by = (
                successor.creator if person.has_actor_name(creator) else creator
                for creator in token.provenance.enrolled_by
            )
            provenance = replace(token.provenance, enrolled_by=tuple(dict.fromkeys(enrolled_by)))
            if person.has_obtained(token.origin):
                provenance = replace(provenance, origin=token.origin.with_creator_of(successor))
            token = attrs.evolve(token, created_by=provenance.origin.creator, stored_provenance=provenance)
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
            if stored.machine == MachineKind.AGENT:
                token, next_secret = rotate_if_due(stored, secret, now, is_shared=self._may_be_shared(stored))
            else:
                token, next_secret = renew_token_if_due(stored, secret, now)
            if token is not stored:
                await self._writer.update_keeping_secret(token, version)
        return token, encode_bearer_token(token_id, next_secret)

    def is_renewal_due(self, token: Token, bearer: str) -> bool:
        """Return True if the sender of this valid bearer value should renew the token."""
        if token.machine == MachineKind.AGENT:
            _, secret = decode_bearer_token(bearer)
            return is_rotation_due(token, secret, self._clock.now(), is_shared=self._may_be_shared(token))
        return token.renewal is not None and is_token_renewal_due(
            token, decode_bearer_token(bearer)[1], self._clock.now()
        )

    def _may_be_shared(self, token: Token) -> bool:
        """Return True if several hosts have reported with a token, or if the hosts are not loaded yet."""
        hosts = self._deps.references.follow(Relation.HOST_REPORTS_WITH_TOKEN)
        return len(hosts.get_keys(token.id)) > 1 or not hosts.source.is_complete()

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
        token = self.get_token(token_id)
        if self.cluster_supports_format(formats.CREDENTIAL_ORIGINS):  # migrates a record before its purpose can change
            token = attrs.evolve(token, stored_provenance=token.provenance)
        return token, version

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

    def cluster_supports_format(self, format: int) -> bool:
        """Return True if every node preserves the token fields of this record format (domain/cluster/formats.py)."""
        return self._cluster.get_data_format() >= format

    async def wait_for_field_support(
        self,
        *,
        purpose: bool = False,
        renewal: bool = False,
        name: bool = False,
        installs: bool = False,
        machine: bool = False,
    ) -> None:
        """Wait until every node can store these fields of a token. Raises Conflict after a short timeout."""
        if machine:
            format = formats.MACHINE_TOKENS
            change = "made a machine token"
        elif installs:
            format = formats.TOKEN_INSTALLS
            change = "given certificates to install"
        elif name:
            format = formats.TOKEN_NAMES
            change = "given a name"
        elif renewal:
            format = formats.RENEWED_TOKENS
            change = "made renewable"
        elif purpose:
            format = formats.PURPOSES
            change = "given a purpose"
        else:
            return
        with trio.move_on_after(_FORMAT_UPGRADE_TIMEOUT_SECONDS):
            while not self.cluster_supports_format(format):  # noqa: ASYNC110 a cluster doesn't announce changes
                await trio.sleep(0.1)
            return
        raise Conflict(f"a token can't be {change} while some nodes run an older release: upgrade all nodes first")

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
        return TokenPathListing(self._writer.deps)

    async def revoke_token(
        self, token_id: str, *, expected_version: str = "", listing: TokenPathListing | None = None
    ) -> None:
        """Destroy a token and its history. Raises TokenNotFound, and Conflict as `replace_token` does."""
        async with self.lock_token(token_id):
            self._require_unchanged(token_id, expected_version)
            token = self.get_token(token_id)
            paths = await (listing or self.create_path_listing()).find_paths(token)
            await self._writer.remove(token_id, paths or [self._writer.build_storage_path(token)])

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

    def is_credential(self, text: str) -> bool:
        """Return whether a text is the API key, a bearer value, the secret of a token, or a code for a host or node."""
        with suppress(NotAuthenticated):
            decode_bearer_token(text)
            return True
        with suppress(NotAuthenticated):
            self.authenticate_api_key(text)
            return True
        with suppress(InvalidRequest):
            return InvitationCode.parse(text).text == text
        secret = text.rpartition(":")[2]
        if len(secret) < _MIN_SECRET_CHARACTERS:
            return False
        return self._state.token_index.has_secret_hash(hash_secret(secret))

    def reject_embedded_credentials(self, text: str, field: str) -> None:
        """Raise InvalidRequest if a short text, such as a query parameter, contains a credential."""
        if any(map(self.is_credential, _list_possible_secrets(text))):
            reason = (
                "the value contains an API key, a token or an enrollment code, which other users could read. Remove "
                "the secret from the request, and rotate the secret if anyone has seen it"
            )
            raise InvalidRequest(f"invalid '{field}' parameter: {reason}", field)

    async def reject_credentials_in_fields(self, fields: Mapping[str, object]) -> None:
        """Raise InvalidRequest if a field of a request body (a text or a tuple of texts) contains a credential.

        Yields to other tasks, because a body can have 60,000 words, and each word is hashed several times.
        """
        yielder = PeriodicYielder()
        for field, value in fields.items():
            for element in value if isinstance(value, tuple) else (value,):
                if isinstance(element, str):
                    for word in _list_possible_secrets(element):
                        self.reject_embedded_credentials(word, field)
                        await yielder.yield_if_due()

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
        await self.wait_for_field_support(
            purpose=bool(params.purpose),
            renewal=validity.renewable is not None,
            name=bool(params.token_name),
            machine=bool(params.machine),
            installs=bool(params.installs) and not (old and old.installs == params.installs),
        )
        for scope, first_format in _FIRST_FORMAT_BY_SCOPE.items():
            if scope in params.scope and not self.cluster_supports_format(first_format):
                raise Conflict(
                    f"a token can't have the scope '{scope}' while some nodes run an older release: upgrade all "
                    "nodes first"
                )
        return validity

    async def _validate_and_store_token(
        self,
        params: TokenParams,
        old: Token | None,
        old_version: int = 0,
        *,
        certificates: tuple[Ref, ...] = (),
        sent_fields: Collection[str] = ALL_TOKEN_FIELDS,
        origin: CredentialOrigin,
        host: str = "",
        end_acme_accounts: bool = False,
    ) -> tuple[Token, str]:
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
        )
        token = apply_installs(self._deps, token, old, get_sent_installs(params, sent_fields, old))
        token = token.with_added_certificates(certificates)
        await self.wait_for_field_support(installs=token.has_read_only_bindings)
        if token.has_restrictions:  # an old agent would take hidden certificates for deleted ones
            limits_reading = old is None or old.limits_reading or not old.has_restrictions
            token = attrs.evolve(token, limits_reading=limits_reading)
        if params.keep_secret and old is not None:
            token = attrs.evolve(token, **{name: getattr(old, name) for name in _SECRET_BOUND_FIELDS})
            if token.machine != old.machine:
                self._require_unexpired(old)
                token = set_machine_kind(token, token.machine)
            token = attrs.evolve(token, purpose=keep_creating_member(token.purpose, old))
            token = self._record_origin(token, old, old.origin, end_acme_accounts=end_acme_accounts)
            async with self._names.reserve_name(token, old):
                with self._quota.reserve(token, old):
                    await self._writer.update_keeping_secret(token, old_version)
            return token, ""
        renewable_until = None if validity.renewable is None else now + validity.renewable
        token = self._apply_validity(token, old, sent_fields, renewable_until, params.renewable_for)
        token = self._record_origin(token, old, origin, host=host, end_acme_accounts=end_acme_accounts)
        async with self._names.reserve_name(token, old):
            with self._quota.reserve(token, old):
                await self._writer.write_with_new_secret(token, old, old_version)
        return token, encode_bearer_token(token.id, secret)

    def _apply_validity(
        self,
        token: Token,
        old: Token | None,
        sent_fields: Collection[str],
        renewable_until: datetime | None,
        renewable_for: str,
    ) -> Token:
        """Return a token with the expiry date and renewal from the request if they were sent, or else from `old`.

        Raises Conflict if the token would stay expired, and InvalidRequest if it would exceed its team's limit.
        """
        if old is not None and "duration" not in sent_fields:
            self._require_unexpired(old)
            token = set_machine_kind(copy_token_validity(token, old), token.machine)
        elif old is not None and token.expires != NEVER_EXPIRES and not token.machine:
            token = attrs.evolve(copy_token_validity(token, old), expires=token.expires)
        if "renewable_for" in sent_fields:
            token = set_token_renewal_period(token, renewable_until, renewable_for)
        if old is None or old.username != token.username or "duration" in sent_fields or "renewable_for" in sent_fields:
            self.check_lifetime(token)
        return token


def compute_secret_version(token: Token) -> str:
    """Return a digest that changes whenever a token gets a new secret, and reveals nothing about the secret."""
    return hashlib.sha256(token.token_hash.encode()).hexdigest()[:16]


def compute_token_version(token: Token) -> str:
    """Return a digest that changes with a token's secret or any of its editable settings."""
    fields_digest = hashlib.sha256(repr(get_token_audit_fields(token)).encode()).hexdigest()[:16]
    return f"{compute_secret_version(token)}{fields_digest}"


def build_token_patterns(certificate: Certificate) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the name and issuer patterns for a token that may access one certificate.

    Wildcards are escaped, so the patterns match no other names below a wildcard.
    """
    names = tuple(str(identifier).replace("*", "[*]") for identifier in certificate.identifiers)
    return names, (certificate.issuer,)


def get_token_audit_fields(token: Token) -> Mapping[str, Any]:
    """Return a token's editable settings, for the audit log."""
    return {
        "owner": token.username,
        **({"token name": token.token_name} if token.token_name else {}),  # the ETags of other tokens stay the same
        **({"machine": token.machine, "expires": token.expires} if token.machine else {}),
        "purpose": token.purpose,
        "scope": token.scope,
        "names": token.domains,
        "issuers": token.issuers,
        "installs" if token.has_read_only_bindings else "certificates": token.certificates,
        "valid for": token.duration,
        "rate limit": f"{token.rate_limit_max_requests or ''} {token.rate_limit_window}".strip(),
        "renewable until": token.renewal.until if token.renewal else "",
    }


def _merge_unique(existing: tuple[str, ...], added: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys((*existing, *added)))


def _list_possible_secrets(text: str) -> list[str]:
    """Return the words of a text that have the form of a secret, except for the lines of PEM certificates."""
    return _WORD.findall(_PEM_CERTIFICATE.sub("", text))
