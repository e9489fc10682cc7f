"""API tokens: their permissions, and the verification and renewal of their secrets.

A bearer value is base64(`id:secret`); only the SHA-256 of the secret is stored.
"""

from __future__ import annotations

import base64
import binascii
import enum
import hashlib
import hmac
import secrets
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import attrs

from acme_manager.domain.access import Access
from acme_manager.domain.certificate import NOBODY
from acme_manager.domain.encoding import b64
from acme_manager.domain.sanitize import unwrapped
from acme_manager.domain.times import (
    format_time,
    from_milliseconds,
    milliseconds,
    parse_prometheus_duration,
    parse_time,
)
from acme_manager.errors import NotAuthenticated

NEVER = "Never"
_MADE_BY = "made by "
SOON = timedelta(days=14)
_TEMPORARY = timedelta(days=3)


class Scope(enum.StrEnum):
    """A permission of an API token."""

    CREATE = "create"
    READ = "read"
    UPDATE = "update"
    DELETE = "delete"
    REPORT = "report"  # submit discovered certificates; implied by every other scope

    def given_by(self, scopes: Collection[Scope]) -> bool:
        """Return True if these scopes include or imply this scope. All interfaces use this check."""
        return self in scopes or (self is Scope.REPORT and bool(scopes))


EVERY_SCOPE = (Scope.CREATE, Scope.READ, Scope.UPDATE, Scope.DELETE)
"""The scopes that together grant all permissions."""


@attrs.frozen(kw_only=True)
class Renewal:
    """The state with which a token's holder renews its secret, for as long as an administrator allows.

    A lost response, a full disk or cloned hosts must not lock a holder out. So all holders of a secret get the same
    next secret, however often they ask, and each secret stays valid until its own expiry. A secret is replaced only in
    the second half of its lifetime, so at most two are valid at a time.

    Times have the format of `Token.expires`; empty means not set.
    """

    until: str  # the end of the renewal period, and the latest expiry
    key: str = attrs.field(repr=False)
    hash: str = attrs.field(default="", repr=False)  # of the newest secret; empty: never renewed
    earlier_hash: str = attrs.field(default="", repr=False)  # of the previous secret, valid until its expiry
    earlier_expires: str = ""


@attrs.frozen(kw_only=True)
class Token:
    """A stored API token. `expires` is a time in Go's text format, or `Never`; `duration` is stored as requested.

    `token_hash` is the hash of the secret that an administrator handed out, even after renewals. `updated_at` is when
    the newest secret was created (Unix milliseconds; 0: unknown).

    `domains` and `issuers` are patterns; empty allows all. They limit which certificates the token can change and see.
    In the first release they did not limit reading: tokens of that release lack `limits_reading`.

    `certificates` has the keys of the certificates that a host token was created for. The token can access these
    however they are changed, and no others. Earlier releases use the names and issuers that the certificates had, and
    drop the keys when they write the token; services/access/enrollment.py restores them.

    `created_by` is the person or API key that obtained the secret: by creating, replacing or rotating the token, or by
    creating the install command that a host enrolled with.
    """

    id: str
    token_hash: str = attrs.field(repr=False)
    username: str
    scope: tuple[Scope, ...] = ()
    expires: str = NEVER
    duration: str = ""
    updated_at: int = 0
    deleted_at: int = 0
    rate_limit_window: str = ""
    rate_limit_max_requests: int = 0
    domains: tuple[str, ...] = ()
    issuers: tuple[str, ...] = ()
    limits_reading: bool = False
    purpose: str = ""  # a free-text description, such as `Anna, laptop`
    renewal: Renewal | None = None
    certificates: tuple[str, ...] = ()
    created_by: str = ""

    @property
    def creator(self) -> str:
        """Who obtained the secret; empty if unknown. Older records name only team members, in the purpose."""
        member = maker_of(self)
        return self.created_by or (f"oidc {member}" if member else "")

    @property
    def is_report_only(self) -> bool:
        """Whether the token may only submit discovered certificates."""
        return set(self.scope) == {Scope.REPORT}

    @property
    def hashes(self) -> Iterator[str]:
        """The hashes of all secrets that may still be valid."""
        renewal = self.renewal
        if renewal:
            yield from filter(None, (renewal.hash, renewal.earlier_hash))
        yield self.token_hash

    @property
    def has_acme_key(self) -> bool:
        """Whether ACME clients can order with the token's permissions."""
        return bool(self.domains) and Scope.CREATE in self.scope

    @property
    def write_access(self) -> Access:
        """The certificates that the token can change, as far as its scopes allow."""
        is_internal = self.token_hash == NOBODY
        return Access(self.username, self.domains, self.issuers, own=is_internal, keys=self.certificates)

    @property
    def read_access(self) -> Access:
        """The certificates that the token can see."""
        if self.is_report_only:
            return Access(self.username, keys=("",))
        return self.write_access if self.limits_reading else Access(self.username, own=self.write_access.own)

    @property
    def sees_more(self) -> bool:
        """Whether the token sees certificates that it can't change."""
        return not self.is_report_only and self.read_access != self.write_access


def with_maker(purpose: str, member: str) -> str:
    """Return a purpose that ends with the team member who obtained the secret, instead of any earlier member."""
    text = purpose.partition(_MADE_BY)[0].strip().removesuffix(",")
    suffix = f"{_MADE_BY}{member}"
    return f"{text}, {suffix}" if text else suffix


def maker_of(token: Token) -> str:
    """Return the team member who created a token, and so knows its secret; empty if unknown."""
    return token.purpose.rpartition(_MADE_BY)[2] if _MADE_BY in token.purpose else ""


def hash_secret(secret: str) -> str:
    """Return the SHA-256 in lower-case hex, the only form in which a secret is stored."""
    return hashlib.sha256(secret.encode()).hexdigest()


def matches_hash(secret: str, stored: str) -> bool:
    """Compare in constant time. A hash of 40 digits is a SHA-1 from an early Go version, and still accepted."""
    digest = (
        hashlib.sha1(secret.encode(), usedforsecurity=False) if len(stored) == 40 else hashlib.sha256(secret.encode())
    )
    return hmac.compare_digest(digest.hexdigest().encode(), stored.lower().encode())


def make_secret() -> str:
    """Return 32 random bytes as base64url without padding: 43 characters."""
    return secrets.token_urlsafe(32)


def bearer_value(token_id: str, secret: str) -> str:
    """Return what follows `Authorization: Bearer `."""
    return base64.b64encode(f"{token_id}:{secret}".encode()).decode()


def split_bearer(value: str) -> tuple[str, str]:
    """Split a pasted bearer value into ID and secret. Raises NotAuthenticated.

    Padding is optional, because a double click selects the value without the final `=`.
    """
    text = unwrapped(value)
    try:
        token_id, colon, secret = base64.b64decode(text + "=" * (-len(text) % 4), validate=True).decode().partition(":")
    except (binascii.Error, ValueError) as error:
        raise NotAuthenticated("invalid token format") from error
    if not colon:
        raise NotAuthenticated("invalid token format")
    return token_id, secret


def authenticate(token: Token, secret: str, at: datetime) -> None:
    """Raise NotAuthenticated unless the secret is correct and has not expired."""
    matching_hash = next((secret_hash for secret_hash in token.hashes if matches_hash(secret, secret_hash)), None)
    if matching_hash is None:
        raise NotAuthenticated("invalid token")
    try:
        expired = _is_over(_end_of_secret(token, matching_hash), at)
    except ValueError as error:
        raise NotAuthenticated(
            "could not parse token expiration time: the value stored on the server is invalid. Ask an administrator "
            "for a new token"
        ) from error
    if expired:
        raise NotAuthenticated("token expired")


def _end_of_secret(token: Token, hash: str) -> str:
    """Return when the secret with this hash expires, in the form of `Token.expires`."""
    renewal = token.renewal
    if renewal is None or hash == (renewal.hash or token.token_hash):
        return token.expires
    return renewal.earlier_expires if hash == renewal.earlier_hash else ""


def has_expired(token: Token, at: datetime) -> bool:
    """Return True if a token has certainly expired; False if its expiry can't be read."""
    with suppress(ValueError):
        return _is_over(token.expires, at)
    return False


def _is_over(expires: str, at: datetime) -> bool:
    return expires != NEVER and (not expires or parse_time(expires) <= at)


def end_of(expires: str) -> datetime:
    """Parse `Token.expires`. An unreadable value yields a time in the past."""
    try:
        return datetime.max.replace(tzinfo=UTC) if expires == NEVER else parse_time(expires)
    except ValueError:
        return datetime.min.replace(tzinfo=UTC)


def beginning_of(token: Token, end: datetime) -> datetime:
    """Return when the newest secret of a token with this expiry was created.

    Up to format 10 (domain/formats.py), storage lacks this time, so it is computed from the duration. A rotated secret
    keeps the expiry date, so its validity counts from the start of the secret that it replaced.
    """
    candidates = [from_milliseconds(token.updated_at)] if token.updated_at else []
    with suppress(ValueError, OverflowError):
        candidates.append(end - lifetime_of(token))
    return min(candidates, default=datetime.min.replace(tzinfo=UTC))


def lifetime_of(token: Token) -> timedelta:
    """Return how long a secret of a token is valid. Raises ValueError, OverflowError."""
    return timedelta(seconds=parse_prometheus_duration(token.duration))


def ends_soon(made: datetime, end: datetime, now: datetime, notice: timedelta = SOON) -> bool:
    """Return True if a credential is within both the `notice` period and the last quarter of its lifetime.

    A credential that is valid for less than three days is meant to expire, and never counts.
    """
    return end - made >= _TEMPORARY and now < end < now + min(notice, (end - made) / 4)


def expiry_text(until: datetime | None) -> str:
    """Return the value of `Token.expires` for a time; None means that the token never expires."""
    return NEVER if until is None else format_time(until)


_JSON_NAMES = {"token_hash": "tokenHash"}


def token_to_json(token: Token) -> dict[str, Any]:
    """Return the record for the shared map: without zero values, and without the ID."""
    values = {
        _JSON_NAMES.get(field.name, field.name): getattr(token, field.name)
        for field in attrs.fields(Token)
        if field.name != "id"
    }
    if token.renewal is not None:
        values["renewal"] = {name: value for name, value in attrs.asdict(token.renewal).items() if value}
    return {name: list(value) if isinstance(value, tuple) else value for name, value in values.items() if value}


def token_to_secret(token: Token, *, dated: bool = True) -> dict[str, Any]:
    """Return the secret for storage: the Go original's fields, without the plaintext bearer value it also stores.

    Up to format 10 (domain/formats.py), the record has no creation time: `include_updated_at` must then be False.
    """
    defaults = {"id": token.id, "duration": "", "rate_limit_window": "", "rate_limit_max_requests": 0}
    record = defaults | token_to_json(token)
    left_out = {"deleted_at"} if dated else {"deleted_at", "updated_at"}
    return {name: value for name, value in record.items() if name not in left_out}


def token_from_json(token_id: str, record: Mapping[str, Any]) -> Token:
    """Parse a record that we or the Go original wrote. Raises ValueError."""
    if not record.get("tokenHash") or not record.get("username"):
        raise ValueError(f"token {token_id}: tokenHash or username is missing")
    renewal = record.get("renewal")
    if isinstance(renewal, Mapping) and renewal.get("key"):
        renewal = Renewal(**{field.name: str(renewal.get(field.name) or "") for field in attrs.fields(Renewal)})
    else:
        renewal = None
    values: dict[str, Any] = {
        name: str(record.get(name) or "") for name in ("duration", "rate_limit_window", "purpose")
    }
    values["created_by"] = str(record.get("created_by") or "")
    values |= {name: int(record.get(name) or 0) for name in ("updated_at", "deleted_at", "rate_limit_max_requests")}
    values |= {name: tuple(map(str, record.get(name) or ())) for name in ("domains", "issuers", "certificates")}
    return Token(
        id=token_id,
        token_hash=str(record["tokenHash"]),
        username=str(record["username"]),
        scope=tuple(Scope(name) for name in record.get("scope") or ()),
        expires=str(record.get("expires") or NEVER),
        limits_reading=record.get("limits_reading") is True,
        renewal=renewal,
        **values,
    )


def allowed(token: Token, until: datetime | None) -> Token:
    """Return the token as renewable until this time, or as not renewable (None). Its secrets stay valid."""
    renewal = token.renewal
    if until is None:
        return attrs.evolve(token, renewal=attrs.evolve(renewal, until="") if renewal and renewal.hash else None)
    renewal = renewal or Renewal(until="", key=make_secret())
    return attrs.evolve(token, renewal=attrs.evolve(renewal, until=format_time(until)))


def with_validity_of(token: Token, old: Token) -> Token:
    """Return a token that expires when the old one does, and can be renewed for as long.

    The renewal key is new, so that no secret of the old token stays valid or leads to a valid one.
    """
    until = old.renewal.until if old.renewal else ""
    renewal = Renewal(until=until, key=make_secret()) if until else None
    return attrs.evolve(token, expires=old.expires, renewal=renewal)


def last_valid_time(token: Token) -> datetime:
    """Return when a token expires at the latest, if its holder renews it as often as allowed."""
    expires = end_of(token.expires)
    if token.renewal is None or not token.renewal.until:
        return expires
    return max(expires, end_of(token.renewal.until))


def is_due(token: Token, secret: str, at: datetime) -> bool:
    """Return True if the holder of this valid secret should renew the token now."""
    renewal = token.renewal
    if renewal is None or token.expires == NEVER:
        return False
    if renewal.hash and not matches_hash(secret, renewal.hash):  # another holder has renewed, or a response was lost
        return True
    if not renewal.until or (renewal.earlier_expires and parse_time(renewal.earlier_expires) > at):
        return False
    end = parse_time(token.expires)
    return end < parse_time(renewal.until) and at >= end - (end - beginning_of(token, end)) / 2


def renewed(token: Token, secret: str, at: datetime) -> tuple[Token, str]:
    """Return the renewed token and its new secret, or the current token and secret if it is too early.

    `secret` must be valid.
    """
    renewal = token.renewal
    if renewal is None or not is_due(token, secret, at):
        return token, secret
    # The next secret can't be derived without both the renewal key and the current secret.
    next_secret = b64(hmac.new(renewal.key.encode(), secret.encode(), hashlib.sha256).digest())
    if renewal.hash and not matches_hash(secret, renewal.hash):
        return token, next_secret
    end = min(at + lifetime_of(token), parse_time(renewal.until))
    next_renewal = attrs.evolve(
        renewal,
        hash=hash_secret(next_secret),
        earlier_hash=renewal.hash or token.token_hash,
        earlier_expires=token.expires,
    )
    return attrs.evolve(token, expires=format_time(end), updated_at=milliseconds(at), renewal=next_renewal), next_secret
