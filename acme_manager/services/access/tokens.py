"""Creates, looks up, authenticates and revokes API tokens, and removes expired tokens."""

from __future__ import annotations

import hashlib
import re
import uuid
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Any

import attrs
import msgspec
import structlog
import trio
from prometheus_client import CollectorRegistry, Counter, Gauge

from acme_manager.config.model import ApiKey
from acme_manager.domain import formats
from acme_manager.domain.certificate import OWNER, RESERVED, Certificate
from acme_manager.domain.invitation_code import InvitationCode
from acme_manager.domain.names import bare_patterns
from acme_manager.domain.patterns import check_effort, check_issuer_pattern, check_name_pattern
from acme_manager.domain.request import TokenParams
from acme_manager.domain.sanitize import unwrapped
from acme_manager.domain.sizes import check_sizes
from acme_manager.domain.times import milliseconds, parse_go_duration, parse_prometheus_duration
from acme_manager.domain.token import (
    NEVER,
    Scope,
    Token,
    allowed,
    authenticate,
    bearer_value,
    end_of,
    expiry_text,
    has_expired,
    hash_secret,
    is_due,
    make_secret,
    matches_hash,
    renewed,
    split_bearer,
    token_from_json,
    with_validity_of,
)
from acme_manager.domain.validation_errors import Complaints
from acme_manager.errors import AcmeManagerError, Conflict, InvalidRequest, NotAuthenticated, TokenNotFound
from acme_manager.ports.cluster import Cluster
from acme_manager.services.access.owners import Owners
from acme_manager.services.access.token_lifetime import allowed_days, check_lifetime
from acme_manager.services.access.token_updates import ALL_FIELDS, with_current_values
from acme_manager.services.access.token_writer import TokenWriter, places_of
from acme_manager.services.audit.log import Audit
from acme_manager.services.runtime.dependencies import Base
from acme_manager.storage import keys
from acme_manager.util.concurrency import KeyedLocks, aside, together

_log = structlog.get_logger(__name__)

_MANY = 200  # more domain patterns are validated in a thread
# A line of a certificate that contains a URL is the base64 of a text with a colon, like a bearer value.
_PEM_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]*-----END CERTIFICATE-----")
# Shorter words can resemble a token by chance, and longer words are something else. Host names have dots.
_WORD = re.compile(r"(?<![\w.+/-])[\w+/-]{16,200}={0,2}(?![\w.+/=-])")
_LONG = 43  # a token's secret is this long, and hardly any other word
_NEW = 5.0  # a cluster that still writes an older format after this has older nodes


class Tokens:
    """Manages and authenticates API tokens. Implements the actions of `/api/v1/token`."""

    def __init__(self, base: Base, owners: Owners) -> None:
        self._storage = base.storage
        self._state = base.state
        self._clock = base.clock
        self._cluster = base.ring
        self._owners = owners
        self._settings = base.context.settings
        self._prefix = base.token_prefix
        can_store_timestamps = partial(self.keep, formats.RENEWED_TOKENS)
        self._writer = TokenWriter(base.storage, base.state, self._prefix, can_store_timestamps)
        # Storage has no conditional deletion, so operations on the same token are serialized.
        self._turns = KeyedLocks()

    async def create(
        self, params: TokenParams, certificates: tuple[str, ...] = (), *, by: str = ""
    ) -> tuple[Token, str]:
        """Create a token, and return it with its bearer value, which can't be retrieved again.

        If `certificates` has keys, the token can access exactly these certificates. `by` is recorded as the creator.

        Raises InvalidRequest, Conflict if older nodes can't store a field, and the errors of
        `TokenWriter.write_with_new_secret`.
        """
        self._state.require_loaded()
        token_id = str(uuid.uuid4())
        async with self._turns.hold(token_id):
            return await self._write(token_id, params, None, certificates, by=by)

    async def replace(
        self, params: TokenParams, *, sent: Collection[str] = ALL_FIELDS, known: str = "", by: str = ""
    ) -> tuple[Token, str]:
        """Give a token new rights and a new secret, and return it with its bearer value (empty with `keep_secret`).

        Fields of `params` that are not in `sent_fields` keep their current values. Without `duration`, so does the
        expiry date. `expected_version` is the result of `compute_secret_version` or `compute_token_version` that the
        caller last saw.

        Raises TokenNotFound, InvalidRequest, Conflict if the token has been changed meanwhile or would stay expired,
        and the errors of `TokenWriter.write_with_new_secret`.
        """
        known = known or mark(self.get(params.id))
        async with self._turns.hold(params.id):
            old = self._seen(params.id, known)
            return await self._write(old.id, with_current_values(params, sent, old), old, sent=sent, by=by)

    async def rotate(self, token_id: str, *, known: str = "", by: str = "", purpose: str = "") -> tuple[Token, str]:
        """Give a token a new secret, and return it with its bearer value. Its rights and expiry date stay the same.

        `expected_version` and `by` are as for `replace_token`. A `purpose` replaces the current purpose.

        Raises TokenNotFound, Conflict if the token has expired or been changed meanwhile, and the errors of
        `TokenWriter.write_with_new_secret`.
        """
        known = known or mark(self.get(token_id))
        async with self._turns.hold(token_id):
            self._seen(token_id, known)
            old, _ = await self._stored(token_id)
            self._require_unexpired(old)
            secret = make_secret()
            token = attrs.evolve(
                with_validity_of(old, old),
                token_hash=hash_secret(secret),
                updated_at=milliseconds(self._clock.now()),
                created_by=self._creator(by),
                purpose=purpose or old.purpose,
            )
            await self._writer.write(token, old)
            return token, bearer_value(token_id, secret)

    def check_lifetime(self, token: Token) -> None:
        """Raise InvalidRequest if a token exceeds the maximum token lifetime of its team."""
        check_lifetime(self._state.team(token.username), token, self._clock.now())

    def allowed_days(self, owner: str, days: int) -> int:
        """Return `days`, or the maximum token lifetime of the owner's team if that is shorter."""
        return allowed_days(self._state.team(owner), days)

    def default_validity(self, params: TokenParams, days: int, renewable_days: int = 0) -> TokenParams:
        """Return `params` with `duration` and `renewable_for` set, as far as the team and all nodes allow."""
        days = self.allowed_days(params.username, days)
        renewable_days = self.allowed_days(params.username, renewable_days)
        is_renewable = renewable_days > days and self.keep(formats.RENEWED_TOKENS)
        return attrs.evolve(params, duration=f"{days}d", renewable_for=f"{renewable_days}d" if is_renewable else "")

    def _require_unexpired(self, token: Token) -> None:
        """Raise Conflict if a new secret with the token's expiry date would be useless."""
        if has_expired(token, self._clock.now()):
            raise Conflict(
                f"token '{token.id}' has expired, and rotating its secret would not extend it. To make it valid "
                "again, select Replace on the Tokens page, or send PUT /api/v1/token with a new 'duration'"
            )

    def _creator(self, name: str) -> str:
        """Return the value for `created_by`: empty until every node keeps that field."""
        return name if self.keep(formats.TOKEN_CREATORS) else ""

    async def limit_reading(self, token_id: str) -> None:
        """Let a token see only certificates that it can change. Raises TokenNotFound, StorageUnavailable."""
        await self._change(token_id, limits_reading=True)

    async def allow_renewal(self, token_id: str, text: str) -> Token:
        """Allow a token to be renewed for `period` from now, and return the updated token.

        An empty period disables renewal. Raises TokenNotFound, InvalidRequest, StorageUnavailable, StorageDenied, and
        Conflict if older nodes can't store renewals or the token has expired.
        """
        await self.require_kept(renewal=bool(text))
        async with self._turns.hold(token_id):
            token, version = await self._stored(token_id)
            renewal_period = renewable_for(text, token.duration)
            if renewal_period and end_of(token.expires) <= self._clock.now():
                raise Conflict(
                    "the token has expired, so it can't be made renewable: select Replace on the Tokens page, or "
                    "send PUT /api/v1/token with a new 'duration'. Then give the new secret to the token's user"
                )
            token = allowed(token, None if renewal_period is None else self._clock.now() + renewal_period)
            if renewal_period is not None:
                self.check_lifetime(token)
            await self._writer.change(token, version)
            return token

    async def extend(self, token_id: str, certificate: Certificate) -> Token:
        """Give a host's token access to one more certificate, and return the updated token.

        Raises TokenNotFound, StorageUnavailable, StorageDenied.
        """
        async with self._turns.hold(token_id):
            token, version = await self._stored(token_id)
            names, issuers = patterns_of(certificate)
            token = attrs.evolve(
                token,
                domains=_joined(token.domains, names),
                issuers=_joined(token.issuers, issuers),
                # A token from an earlier release matches by name until `HostTokenBinder` has bound it.
                certificates=_joined(token.certificates, (certificate.key,)) if token.certificates else (),
            )
            await self._writer.change(token, version)
            return token

    async def follow(self, token_id: str, certificates: Collection[str]) -> None:
        """Limit a token to exactly the certificates with these keys. Raises the errors of `grant_certificate`."""
        await self._change(token_id, certificates=tuple(certificates))

    async def _change(self, token_id: str, **facts: Any) -> None:
        async with self._turns.hold(token_id):
            token, version = await self._stored(token_id)
            await self._writer.change(attrs.evolve(token, **facts), version)

    async def renew(self, bearer: str) -> tuple[Token, str]:
        """Advance a token to its next secret (domain/token.py), and return the token and its bearer value.

        Both are unchanged if renewal is not due or not allowed. Raises NotAuthenticated, TokenNotFound,
        StorageUnavailable, StorageDenied, StaleVersion.
        """
        token_id, secret = split_bearer(bearer)
        async with self._turns.hold(token_id):
            published = self.authenticate(bearer)
            stored, version = await self._stored(token_id)
            now = self._clock.now()
            authenticate(stored, secret, now)
            token, next_secret = renewed(stored, secret, now)
            if token is not stored:
                await self._writer.change(token, version)
            elif token.renewal != published.renewal:  # a leader stopped after storing the renewal, before publishing it
                self._state.tokens.publish(token.id, token)
        return token, bearer_value(token_id, next_secret)

    def renewal_due(self, token: Token, bearer: str) -> bool:
        """Return True if the sender of this valid bearer value should renew the token."""
        return token.renewal is not None and is_due(token, split_bearer(bearer)[1], self._clock.now())

    def get(self, token_id: str) -> Token:
        """Return a token. Raises TokenNotFound."""
        self._state.require_loaded()
        token = self._state.tokens.get(token_id)
        if token is None:
            raise TokenNotFound(token_id)
        return token

    async def _stored(self, token_id: str) -> tuple[Token, int]:
        """Return a token and its version from storage, because it may have been revoked there directly.

        Raises TokenNotFound, StorageUnavailable, StorageDenied.
        """
        published = self.get(token_id)
        stored, version = await self._writer.stored(published)
        if stored is None or stored.token_hash != published.token_hash:
            raise TokenNotFound(token_id)
        return stored, version

    def _seen(self, token_id: str, known: str) -> Token:
        """Return a token if it matches `expected_version`, or if that is empty. Raises TokenNotFound, Conflict."""
        token = self.get(token_id)
        if known not in {"", mark(token), state(token)}:
            raise Conflict(
                f"token '{token_id}' was changed by another request in the meantime: review the token, then repeat "
                "your request"
            )
        return token

    def keep(self, format: int) -> bool:
        """Return True if every node preserves the token fields of this record format (domain/formats.py)."""
        return self._cluster.format() >= format

    async def require_kept(self, *, purpose: bool = False, renewal: bool = False) -> None:
        """Wait until every node can store a token's purpose or renewal. Raises Conflict after a short timeout."""
        if renewal:
            format = formats.RENEWED_TOKENS
        elif purpose:
            format = formats.PURPOSES
        else:
            format = formats.FIRST
        with trio.move_on_after(_NEW):
            while not self.keep(format):  # noqa: ASYNC110 a cluster doesn't announce changes
                await trio.sleep(0.1)
            return
        change = "made renewable" if renewal else "given a purpose"
        raise Conflict(f"a token can't be {change} while some nodes run an older release: upgrade all nodes first")

    def purpose_of(self, actor: str) -> str:
        """Return the purpose of an audit log actor's token, or "" if the token no longer exists."""
        token = self._state.tokens.get(actor.removeprefix("token "))
        return token.purpose if token else ""

    def list(self) -> Sequence[Token]:
        """Return every token, sorted by id."""
        self._state.require_loaded()
        return [token for _, token in self._state.tokens.items()]

    async def revoke(self, token_id: str, *, known: str = "") -> None:
        """Destroy a token and its history. Raises TokenNotFound, and Conflict as `replace_token` does."""
        async with self._turns.hold(token_id):
            self._seen(token_id, known)
            await self._destroy(token_id, await places_of(self._storage, self._prefix, token_id))

    def expired(self, *, surely: bool = False) -> Sequence[Token]:
        """Return the expired tokens, except those without a readable expiry date.

        With `allow_for_clock_error`, return only tokens that have expired even if the clock is wrong.
        """
        cutoff = self._clock.passed() if surely else self._clock.now()
        return [token for _, token in self._state.tokens.items() if has_expired(token, cutoff)]

    def reserved(self) -> Sequence[Token]:
        """Return the tokens whose owner name is reserved for the server, which new tokens can't have."""
        return [token for _, token in self._state.tokens.items() if token.username == OWNER]

    async def remove_expired(self, token_id: str) -> bool:
        """As the leader, destroy an expired token and its history. Raises StorageUnavailable, StorageDenied.

        Storage is authoritative: returns False if it holds a newer token by now, or an unreadable record.
        """
        async with self._turns.hold(token_id):
            if self._state.tokens.get(token_id) is None:
                return False
            paths = await places_of(self._storage, self._prefix, token_id)
            value = (await self._storage.get(paths[0])).value if paths else None
            if value is None:  # soft-deleted in storage, and may be undeleted
                self._state.tokens.withdraw(token_id)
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
            if not has_expired(stored, self._clock.passed()):
                return False  # replaced directly in storage: the reconciler will publish it
            await self._destroy(token_id, paths)
            return True

    async def settle(self) -> None:
        """As the leader, roll back writes with an unknown outcome. Raises StorageUnavailable, StorageDenied."""
        for token_id in tuple(self._writer.doubtful):
            async with self._turns.hold(token_id):
                if token_id in self._writer.doubtful:
                    await self._writer.undo(token_id)
                    del self._writer.doubtful[token_id]

    def authenticate(self, bearer: str) -> Token:
        """Return the token that a bearer value belongs to. Raises NotAuthenticated."""
        token_id, secret = split_bearer(bearer)
        token = self._state.tokens.get(token_id)
        self._state.require_loaded(None if token is None else token.username)
        if token is None:
            raise NotAuthenticated(f"token id '{token_id}' not found")
        authenticate(token, secret, self._clock.now())
        return token

    def check_api_key(self, text: str) -> ApiKey:
        """Return the administrator API key that matches `text`. Raises NotAuthenticated."""
        variants = (text, unwrapped(text), f"{text}\n")  # `echo` adds a line break to the key that is hashed
        for key in self._settings.administrators(self._clock.now()):
            if any(matches_hash(variant, key.hash) for variant in variants):
                return key
        raise NotAuthenticated("API Key not valid")

    def is_credential(self, text: str) -> bool:
        """Return whether a text is the API key, a bearer value, the secret of a token, or a code for a host or node."""
        with suppress(NotAuthenticated):
            split_bearer(text)
            return True
        with suppress(NotAuthenticated):
            self.check_api_key(text)
            return True
        with suppress(InvalidRequest):
            return InvitationCode.read(text).text == text
        secret = text.rpartition(":")[2]
        if len(secret) < _LONG:
            return False
        digest = hash_secret(secret)
        return any(digest in token.hashes for _, token in self._state.tokens.items())

    def refuse_credentials(self, value: object, where: str) -> None:
        """Raise InvalidRequest if the value of a request field (a text or a tuple of texts) contains a credential."""
        texts = value if isinstance(value, tuple) else (value,)
        searched = [_PEM_CERTIFICATE.sub("", text) for text in texts if isinstance(text, str)]
        if any(self.is_credential(word) for text in searched for word in _WORD.findall(text)):
            reason = (
                "the value contains an API key, a token or an enrollment code, which other users could read. Remove "
                "the secret from the request, and rotate the secret if anyone has seen it"
            )
            raise InvalidRequest(f"invalid '{where}' parameter: {reason}", where)

    async def _write(
        self,
        token_id: str,
        params: TokenParams,
        old: Token | None,
        certificates: tuple[str, ...] = (),
        *,
        sent: Collection[str] = ALL_FIELDS,
        by: str,
    ) -> tuple[Token, str]:
        params = attrs.evolve(
            params,
            domains=bare_patterns(params.domains),
            issuers=tuple(issuer.strip() for issuer in params.issuers),
            purpose=params.purpose.strip(),
        )
        validity = await aside(len(params.domains) > _MANY, check_token_params, params)
        if old is None or old.username != params.username:  # earlier releases accepted such owner names
            keys.check_owner(params.username, "username")
            if params.username == OWNER:
                raise InvalidRequest(f"invalid 'username' parameter: '{OWNER}' {RESERVED}", "username")
        self._owners.check_new(params.username, "username", besides=token_id)
        await self.require_kept(purpose=bool(params.purpose), renewal=validity.renewable is not None)
        if Scope.REPORT in params.scope and not self.keep(formats.SIGHTINGS):
            raise Conflict(
                f"a token can't have the scope '{Scope.REPORT}' while some nodes run an older release: upgrade all "
                "nodes first"
            )
        if old and (old.username, old.domains, old.issuers) == (params.username, params.domains, params.issuers):
            certificates = old.certificates
        now = self._clock.now()
        secret = make_secret()
        token = Token(
            id=token_id,
            token_hash=hash_secret(secret),
            username=params.username,
            scope=tuple(Scope(scope) for scope in params.scope),
            expires=expiry_text(None if validity.lifetime is None else now + validity.lifetime),
            duration=params.duration,
            updated_at=milliseconds(now),
            rate_limit_window=params.rate_limit_window,
            rate_limit_max_requests=params.rate_limit_max_requests,
            domains=params.domains,
            issuers=params.issuers,
            purpose=params.purpose,
            certificates=certificates,
            created_by=self._creator(by),
        )
        if token.write_access.limited:  # an old agent would take hidden certificates for deleted ones
            limits_reading = old is None or old.limits_reading or not old.write_access.limited
            token = attrs.evolve(token, limits_reading=limits_reading)
        if params.keep_secret and old is not None:
            stored, version = await self._stored(token_id)
            token = attrs.evolve(token, **{name: getattr(stored, name) for name in _OF_SECRET})
            await self._writer.change(token, version)
            return token, ""
        token = self._with_validity(token, old, sent, None if validity.renewable is None else now + validity.renewable)
        await self._writer.write(token, old)
        return token, bearer_value(token_id, secret)

    def _with_validity(
        self, token: Token, old: Token | None, sent: Collection[str], renewable_until: datetime | None
    ) -> Token:
        """Return a token with the expiry date and renewal from the request if they were sent, or else from `old`.

        Raises Conflict if the token would stay expired, and InvalidRequest if it would exceed its team's limit.
        """
        if old is not None and "duration" not in sent:
            self._require_unexpired(old)
            token = with_validity_of(token, old)
        elif old is not None and token.expires != NEVER:
            token = attrs.evolve(with_validity_of(token, old), expires=token.expires)
        if "renewable_for" in sent:
            token = allowed(token, renewable_until)
        if old is None or old.username != token.username or "duration" in sent or "renewable_for" in sent:
            self.check_lifetime(token)
        return token

    async def _destroy(self, token_id: str, places: Sequence[str]) -> None:
        """Purge all stored copies of a token. The newest goes last, or an older copy could become valid again."""
        for key in reversed(places):
            await self._storage.purge(key)
        self._state.tokens.withdraw(token_id)


def mark(token: Token) -> str:
    """Return a digest that changes whenever a token gets a new secret, and reveals nothing about the secret."""
    return hashlib.sha256(token.token_hash.encode()).hexdigest()[:16]


def state(token: Token) -> str:
    """Return a digest that changes with a token's secret or any of its editable settings."""
    return f"{mark(token)}{hashlib.sha256(repr(facts_of(token)).encode()).hexdigest()[:16]}"


def patterns_of(certificate: Certificate) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the name and issuer patterns for a token that may access one certificate.

    Wildcards are escaped, so the patterns match no other names below a wildcard.
    """
    names = tuple(str(identifier).replace("*", "[*]") for identifier in certificate.identifiers)
    return names, (certificate.issuer,)


def facts_of(token: Token) -> Mapping[str, Any]:
    """Return a token's editable settings, for the audit log."""
    return {
        "owner": token.username,
        "purpose": token.purpose,
        "scope": token.scope,
        "names": token.domains,
        "issuers": token.issuers,
        "certificates": token.certificates,
        "valid for": token.duration,
        "rate limit": f"{token.rate_limit_max_requests or ''} {token.rate_limit_window}".strip(),
        "renewable until": token.renewal.until if token.renewal else "",
    }


def _joined(known: tuple[str, ...], more: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys((*known, *more)))


_OF_SECRET = (
    "token_hash",
    "username",
    "expires",
    "duration",
    "updated_at",
    "renewal",
    "created_by",
)  # unchanged with `keep_secret`
_PURPOSE = 100


class Terms(msgspec.Struct, frozen=True):
    """A token's lifetime (None: unlimited), and the period in which it may be renewed (None: not renewable)."""

    lifetime: timedelta | None
    renewable: timedelta | None


def check_token_params(params: TokenParams) -> Terms:
    """Validate a token request, and return the requested validity. Raises InvalidRequest."""
    check_sizes(params)
    errors = Complaints()
    if params.username:
        errors.collect(keys.token_key, "", params.username, "id")
    else:
        errors.add("username", "missing/empty 'username' parameter")
    if not params.scope:
        errors.add("scope", "missing/empty 'scope' parameter")
    for scope in params.scope:
        if scope not in set(Scope):
            errors.add("scope", f"invalid scope value '{scope}', must be in [create read update delete]")
    if len(params.purpose) > _PURPOSE or not params.purpose.isprintable():
        errors.add("purpose", f"'purpose' must be one line with at most {_PURPOSE} characters")
    errors.collect(_check_window, params.rate_limit_window)
    if params.rate_limit_max_requests < 0:
        errors.add("rate_limit_max_requests", "rate_limit_max_requests must be non-negative")
    for pattern in params.domains:
        errors.collect(check_name_pattern, pattern, "domains")
    for pattern in params.issuers:
        errors.collect(check_issuer_pattern, pattern, "issuers")
    errors.collect(check_effort, params.domains, "domains")
    errors.collect(check_effort, params.issuers, "issuers")
    lifetime = errors.collect(_lifetime, params.duration)
    renewable = errors.collect(renewable_for, params.renewable_for, params.duration)
    if lifetime and renewable and renewable <= lifetime:
        errors.add(
            "renewable_for",
            "'renewable_for' must be longer than 'duration': increase it, or omit it for a token that is not renewable",
        )
    errors.raise_if_any()
    return Terms(lifetime, renewable)


def renewable_for(text: str, duration: str) -> timedelta | None:
    """Return for how long a token with this `duration` may be renewed; None if `text` is empty.

    Raises InvalidRequest.
    """
    field = "renewable_for"
    if not text:
        return None
    if not duration:
        raise InvalidRequest(
            "a token that never expires can't be renewed: set 'duration', or omit 'renewable_for'", field
        )
    try:
        return timedelta(seconds=parse_prometheus_duration(text))
    except (ValueError, OverflowError) as error:
        raise InvalidRequest(f"invalid 'renewable_for' parameter: {error}", field) from error


def _check_window(window: str) -> None:
    try:
        if window:
            parse_go_duration(window)
    except ValueError as error:
        raise InvalidRequest(f"invalid rate_limit_window '{window}': {error}", "rate_limit_window") from error


def _lifetime(duration: str) -> timedelta | None:
    try:
        return timedelta(seconds=parse_prometheus_duration(duration)) if duration else None
    except (ValueError, OverflowError) as error:
        raise InvalidRequest(f"invalid duration for 'expires' parameter: {error}", "duration") from error


_AT_ONCE = 4


class TokenExpiry:
    """Reports expired tokens and removes them from the cluster.

    Tokens are refused from the moment they expire, and every node reports them. A day later (the clock may be wrong),
    the leader destroys them in storage and removes them from the shared map. Tokens whose secret never reached the
    caller are rolled back immediately (token_writer.py).
    """

    def __init__(self, tokens: Tokens, cluster: Cluster, registry: CollectorRegistry, audit: Audit) -> None:
        self._tokens = tokens
        self._cluster = cluster
        self._audit = audit
        self._reported: frozenset[str] = frozenset()
        self._misnamed: frozenset[str] = frozenset()
        self._there = Gauge(
            "acme_manager_tokens_expired",
            "Number of expired API tokens that have not been removed from storage yet",
            registry=registry,
        )
        self._removed = Counter(
            "acme_manager_tokens_removed",
            "Number of expired API tokens that this node has removed from storage as the leader",
            registry=registry,
        )
        self._reserved = Gauge(
            "acme_manager_tokens_reserved",
            f"Number of API tokens with the owner '{OWNER}', which is reserved for the server itself. If above 0, "
            "replace these tokens with tokens of another owner",
            registry=registry,
        )

    async def look(self) -> None:
        """Report expired tokens and, as the leader, remove them.

        A failed removal does not block the others. The first error is raised at the end: StorageUnavailable,
        StorageDenied, OutcomeUnknown.
        """
        self._report_reserved()
        expired = self._tokens.expired()
        for token in expired:
            if token.id not in self._reported:
                _log.info(
                    "API token has expired and is refused from now on. If a client still uses it, give that client a "
                    "new token",
                    id=token.id,
                    username=token.username,
                    expired=token.expires,
                )
        self._reported = frozenset(token.id for token in expired)
        if self._cluster.leads():
            removable = self._tokens.expired(surely=True)
            results = [await self._settle(), *await together(self._remove, removable, at_once=_AT_ONCE)]
            errors = [error for error in results if error is not None]
            self._there.set(len(self._tokens.expired()))
            if errors:
                raise errors[0]
        else:
            self._there.set(len(expired))

    def _report_reserved(self) -> None:
        """Report tokens that earlier releases created with the owner name of the server's own certificates."""
        tokens_by_id = {token.id: token for token in self._tokens.reserved()}
        for token_id in tokens_by_id.keys() - self._misnamed:
            _log.error(
                "token uses the owner name that is reserved for the server's own certificates. The token can't access "
                "these certificates now, but may have read their keys in an earlier release. Replace it with a token "
                f"of another owner, and renew all certificates of '{OWNER}'",
                id=token_id,
                username=tokens_by_id[token_id].username,
            )
        self._misnamed = frozenset(tokens_by_id)
        self._reserved.set(len(tokens_by_id))

    async def _settle(self) -> AcmeManagerError | None:
        try:
            await self._tokens.settle()
        except AcmeManagerError as error:
            _log.error(
                "a token was created or changed, but the caller never received the new secret. The change could not "
                "be rolled back in storage; the rollback will be retried. Check that storage is reachable and "
                "unsealed",
                error=error,
            )
            return error
        return None

    async def _remove(self, token: Token) -> AcmeManagerError | None:
        try:
            if await self._tokens.remove_expired(token.id):
                self._removed.inc()
                _log.info(
                    "expired API token removed from storage. No action is needed", id=token.id, username=token.username
                )
                self._audit.note_own("token.expire", token.id)
        except AcmeManagerError as error:
            _log.error(
                "expired token could not be removed from storage; the token is refused, and removal will be retried. "
                "Check that storage is reachable and unsealed",
                id=token.id,
                username=token.username,
                error=error,
            )
            return error
        return None
