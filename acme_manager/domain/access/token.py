"""API tokens: their permissions, and the verification and renewal of their secrets.

A bearer value is base64(`id:secret`); only the SHA-256 of the secret is stored.
"""

from __future__ import annotations

import base64
import binascii
import enum
import hashlib
import hmac
import math
import secrets
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import attrs
import msgspec

from acme_manager.common.errors import NotAuthenticated, SecretSuperseded, TokenExpired
from acme_manager.domain.access.binding import CertificateBinding
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.holder import HOLDER_RULES, HolderRules, TokenHolder, derive_holder
from acme_manager.domain.access.origin import UNKNOWN_ADMINISTRATOR, CredentialOrigin
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.certificates.certificate import INTERNAL_TOKEN_HASH
from acme_manager.domain.refs import Ref
from acme_manager.domain.text.encoding import encode_base64url
from acme_manager.domain.text.sanitize import clean_pasted_secret
from acme_manager.domain.times import (
    format_go_time,
    from_unix_milliseconds,
    parse_go_time,
    parse_prometheus_duration,
    to_unix_milliseconds,
)

NEVER_EXPIRES = "Never"
_CREATOR_PREFIX = "made by "
HOST_PURPOSE_PREFIX = "host "
"""The start of a host token's purpose. The host name follows."""
_FREE_NAMES_PER_HOST = 100
_CHARACTERS_PER_PATTERN = 64
EXPIRY_NOTICE = timedelta(days=14)
_MIN_LIFETIME_FOR_NOTICE = timedelta(days=3)


class Scope(enum.StrEnum):
    """A permission of an API token."""

    CREATE = "create"
    READ = "read"
    UPDATE = "update"
    DELETE = "delete"
    REPORT = "report"  # submit discovered certificates; implied by every scope above
    VIEW = "view"  # only what needs no particular scope, and changes nothing; always a token's only scope

    def is_granted_by(self, scopes: Collection[Scope]) -> bool:
        """Return True if these scopes include or imply this scope. All interfaces use this check."""
        return self in scopes or (self is Scope.REPORT and any(scope != Scope.VIEW for scope in scopes))


FULL_ACCESS_SCOPES = (Scope.CREATE, Scope.READ, Scope.UPDATE, Scope.DELETE)
"""The scopes that together grant all permissions."""
COMBINABLE_SCOPES = (*FULL_ACCESS_SCOPES, Scope.REPORT)
"""The scopes that one token can have together, and that people can have."""


@attrs.frozen(kw_only=True)
class TokenRenewalState:
    """The state with which a token's holder renews its secret, for as long as an administrator allows.

    A lost response, a full disk or cloned hosts must not lock a holder out. So all holders of a secret get the same
    next secret, however often they ask, and each secret stays valid until its own expiry. A secret is replaced only in
    the second half of its lifetime, so at most two are valid at a time.

    Times have the format of `Token.expires`; empty means not set. An agent token has no `until` and no `period`.
    """

    until: str  # the end of the renewal period, and the latest expiry
    key: str = attrs.field(repr=False)
    hash: str = attrs.field(default="", repr=False)  # of the newest secret; empty: never renewed
    earlier_hash: str = attrs.field(default="", repr=False)  # of the previous secret, valid until its expiry
    earlier_expires: str = ""
    period: str = ""  # `renewable_for` as it was requested; empty if unknown


class TokenProvenance(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Who obtained a token's secret, and what follows from that. Requests can't set these fields.

    `granted_issuers` are those of the token's `issuers` that an administrator has chosen. `host` is the host that the
    token was created for. ACME accounts of an earlier `account_generation` have ended. `enrolled_by` are further
    people whose install commands were run on the host: to add a certificate, or before a rotation changed `origin`.
    The list also has everybody who has granted the token a `sync_permission`.
    `issuer_uids` are the UIDs of the granted issuers that have the name of an earlier issuer.
    `copied_token_id` is the token that a clone has sent with the install command that gave the clone this token.
    """

    origin: CredentialOrigin
    granted_issuers: tuple[str, ...] = ()
    host: str = ""
    account_generation: int = 0
    enrolled_by: tuple[str, ...] = ()
    issuer_uids: tuple[str, ...] = ()
    copied_token_id: str = ""


_PROVENANCE_WITHOUT_GRANTS = TokenProvenance(origin=UNKNOWN_ADMINISTRATOR)


@attrs.frozen(kw_only=True)
class Token:
    """A stored API token. `expires` is a time in Go's text format, or `Never`; `duration` is stored as requested.

    `token_hash` is the hash of the secret that an administrator handed out, even after renewals. `updated_at` is when
    the newest secret was created (Unix milliseconds; 0: unknown).

    `domains` and `issuers` are patterns; empty allows all. They limit which certificates the token can change and,
    with `limits_reading`, which certificates the token can see.

    `certificates` has the keys of the token's `bindings`. Another certificate may have the ID of a binding by now.
    With `has_read_only_bindings`, the token installs these certificates, and its `domains` grant further certificates.
    Otherwise see `has_copied_patterns`.

    `created_by` is the person or API key that obtained the secret: by creating, replacing or rotating the token, or by
    creating the install command that a host enrolled with.

    The default `provenance` is for callers without a stored token, and grants no issuer. Every record has the field.
    """

    id: str
    token_hash: str = attrs.field(repr=False)
    username: str
    scope: tuple[Scope, ...] = ()
    expires: str = NEVER_EXPIRES
    duration: str = ""
    updated_at: int = 0
    deleted_at: int = 0
    rate_limit_window: str = ""
    rate_limit_max_requests: int = 0
    domains: tuple[str, ...] = ()
    issuers: tuple[str, ...] = ()
    limits_reading: bool = False
    purpose: str = ""  # a free-text description, such as `Anna, laptop`
    renewal: TokenRenewalState | None = None
    certificates: tuple[str, ...] = ()
    bindings: tuple[CertificateBinding, ...] = ()
    has_read_only_bindings: bool = False
    created_by: str = ""
    token_name: str = ""  # unique among the tokens of the owner
    provenance: TokenProvenance = _PROVENANCE_WITHOUT_GRANTS
    machine: str = ""  # a MachineKind, or empty; decisions use `holder` and `rules`
    sync_permission: SyncPermission | None = None  # widens no right of the token itself
    uses_server_keys: bool = False  # the server generates the keys of the certificates that the token's host orders

    @property
    def origin(self) -> CredentialOrigin:
        """Who obtained the secret."""
        return self.provenance.origin

    @property
    def creator(self) -> str:
        """Who obtained the secret, as in the audit log; empty if unknown."""
        return self.origin.creator

    @property
    def holder(self) -> TokenHolder:
        """The kind of program that the token was created for."""
        return derive_holder(self.machine, self.provenance.host)

    @property
    def rules(self) -> HolderRules:
        """The rules for the token's holder."""
        return HOLDER_RULES[self.holder]

    @property
    def enrolled_host(self) -> str:
        """The name under which the holder was enrolled; empty if the holder is not enrolled."""
        return self.provenance.host if self.rules.is_enrolled else ""

    @property
    def actor_label(self) -> str:
        """The text that identifies the token in the audit log and in approvals; empty if it has only an ID."""
        return self.purpose or self.token_name

    @property
    def is_report_only(self) -> bool:
        """Whether the token may only submit discovered certificates."""
        return set(self.scope) == {Scope.REPORT}

    @property
    def is_view_only(self) -> bool:
        """Whether the token can neither change anything nor get a private key. This is fixed at its creation."""
        return set(self.scope) == {Scope.VIEW}

    @property
    def secret_hashes(self) -> Iterator[str]:
        """The hashes of all secrets that may still be valid."""
        renewal = self.renewal
        if renewal:
            yield from filter(None, (renewal.hash, renewal.earlier_hash))
        yield self.token_hash

    @property
    def has_eab_credentials(self) -> bool:
        """Whether ACME clients can order with the token's permissions."""
        return bool(self.domains) and Scope.CREATE in self.scope

    @property
    def has_restrictions(self) -> bool:
        """Whether `limits_reading` applies. A pattern that excludes nothing counts too."""
        return bool(self.domains or self.issuers) or self.write_access.is_restricted

    @property
    def has_copied_patterns(self) -> bool:
        """Whether the patterns only repeat the names and issuers of the bound certificates, as after an enrollment."""
        return bool(self.certificates) and not self.has_read_only_bindings

    @property
    def only_installs(self) -> bool:
        """Whether the token can neither request nor change any certificate, whatever its scopes are."""
        return self.has_read_only_bindings and not self.domains

    @property
    def is_limited_to_bindings(self) -> bool:
        """Whether the token covers only chosen certificates, and no names."""
        return self.has_copied_patterns or self.only_installs

    @property
    def implies_all_names(self) -> bool:
        """Whether the token covers all names without the pattern `*`. No new agent token does."""
        return not self.domains and not self.certificates

    @property
    def installs(self) -> tuple[str, ...]:
        """The IDs, as granted and without the owner, of the bound certificates, unless the token can change these."""
        if self.has_copied_patterns and set(self.scope) - {Scope.REPORT} != {Scope.READ}:
            return ()
        return tuple(binding.granted_id for binding in self.bindings)

    def with_bindings(self, bindings: Iterable[CertificateBinding]) -> Token:
        """Return the token with exactly these bindings. Without any, a key that no certificate has keeps it limited."""
        unique = tuple({binding.uid: binding for binding in bindings}.values())
        keys = tuple(dict.fromkeys(binding.key for binding in unique)) or (f"{self.username}/",)
        return attrs.evolve(self, certificates=keys, bindings=unique)

    def with_changed_bindings(self, change: Callable[[CertificateBinding], CertificateBinding | None]) -> Token:
        """Return the token with each binding changed, or removed for None. A token that was never bound stays so."""
        if not self.certificates:
            return self
        return self.with_bindings(filter(None, map(change, self.bindings)))

    def without_bindings(self, is_removed: Callable[[CertificateBinding], bool]) -> Token:
        """Return the token without some of its bindings."""
        return self.with_changed_bindings(lambda binding: None if is_removed(binding) else binding)

    def with_added_certificates(self, refs: Iterable[Ref]) -> Token:
        """Return the token bound to further certificates, whose names and issuers its patterns repeat."""
        return self.with_added_bindings(CertificateBinding(key=ref.name, uid=ref.uid) for ref in refs)

    def with_added_bindings(self, bindings: Iterable[CertificateBinding]) -> Token:
        """Return the token with further bindings, which replace its bindings with the same keys."""
        added = {binding.key: binding.with_first_granted_id(self.bindings) for binding in bindings}
        kept = (binding for binding in self.bindings if binding.key not in added)
        return self.with_bindings((*kept, *added.values())) if added else self

    @property
    def granted_access(self) -> CertificateAccessFilter:
        """The certificates that the token's patterns and bindings cover."""
        keys = self.certificates if self.has_copied_patterns else ()
        return CertificateAccessFilter(
            self.username,
            self.domains,
            self.issuers,
            own=self.token_hash == INTERNAL_TOKEN_HASH,
            keys=("",) if self.only_installs else keys,
            bindings=self.bindings,
        )

    @property
    def write_access(self) -> CertificateAccessFilter:
        """The certificates that the token can change, as far as its scopes allow."""
        if self.has_read_only_bindings:
            return attrs.evolve(self.granted_access, bindings=(), excluded_keys=self.installed_keys)
        return self.granted_access

    @property
    def installed_keys(self) -> tuple[str, ...]:
        """The keys under which the token must not create or change a certificate, because it installs one."""
        if not self.has_read_only_bindings:
            return ()
        return tuple(key for binding in self.bindings for key in binding.lookup_keys)

    @property
    def read_access(self) -> CertificateAccessFilter:
        """The certificates that the token can see."""
        if self.is_report_only:
            return CertificateAccessFilter(self.username, keys=("",))
        if self.limits_reading or self.has_read_only_bindings:
            return self.granted_access
        return CertificateAccessFilter(self.username, own=self.token_hash == INTERNAL_TOKEN_HASH)

    @property
    def reads_beyond_write_access(self) -> bool:
        """Whether the token sees certificates that neither its patterns nor its bindings cover."""
        return not self.is_report_only and self.read_access != self.granted_access


def append_creator_to_purpose(purpose: str, member: str) -> str:
    """Return a purpose that ends with the team member who obtained the secret, instead of any earlier member."""
    text = remove_creator_from_purpose(purpose)
    suffix = f"{_CREATOR_PREFIX}{member}"
    return f"{text}, {suffix}" if text else suffix


def remove_creator_from_purpose(purpose: str) -> str:
    """Return a purpose without the team member that `append_creator_to_purpose` has added."""
    return purpose.partition(_CREATOR_PREFIX)[0].strip().removesuffix(",")


def parse_member_purpose(purpose: str) -> str:
    """Return the team member that a purpose names; empty if it names none."""
    return purpose.rpartition(_CREATOR_PREFIX)[2] if _CREATOR_PREFIX in purpose else ""


def remove_issuer_grants(token: Token) -> Token:
    """Return a token as it applies to a credential that a team member has derived from it."""
    return attrs.evolve(token, provenance=msgspec.structs.replace(token.provenance, granted_issuers=()))


def hash_secret(secret: str) -> str:
    """Return the SHA-256 in lower-case hex, the only form in which a secret is stored."""
    return hashlib.sha256(secret.encode()).hexdigest()


def secret_matches_hash(secret: str, stored_hash: str) -> bool:
    """Compare in constant time. A hash of 40 digits is a SHA-1 from an early Go version, and still accepted."""
    digest = (
        hashlib.sha1(secret.encode(), usedforsecurity=False)
        if len(stored_hash) == 40
        else hashlib.sha256(secret.encode())
    )
    return hmac.compare_digest(digest.hexdigest().encode(), stored_hash.lower().encode())


def generate_token_secret() -> str:
    """Return 32 random bytes as base64url without padding: 43 characters."""
    return secrets.token_urlsafe(32)


def encode_bearer_token(token_id: str, secret: str) -> str:
    """Return what follows `Authorization: Bearer `."""
    return base64.b64encode(f"{token_id}:{secret}".encode()).decode()


def decode_bearer_token(value: str) -> tuple[str, str]:
    """Split a pasted bearer value into ID and secret. Raises NotAuthenticated.

    Padding is optional, because a double click selects the value without the final `=`.
    """
    text = clean_pasted_secret(value)
    try:
        token_id, colon, secret = base64.b64decode(text + "=" * (-len(text) % 4), validate=True).decode().partition(":")
    except (binascii.Error, ValueError) as error:
        raise NotAuthenticated("invalid token format") from error
    if not colon:
        raise NotAuthenticated("invalid token format")
    return token_id, secret


def verify_token_secret(token: Token, secret: str, now: datetime) -> None:
    """Raise NotAuthenticated unless the secret is correct and has not expired."""
    matching_hash = next(
        (secret_hash for secret_hash in token.secret_hashes if secret_matches_hash(secret, secret_hash)), None
    )
    if matching_hash is None:
        raise NotAuthenticated("invalid token")
    try:
        expired = _is_expiry_reached(_get_secret_expiry(token, matching_hash), now)
    except ValueError as error:
        raise NotAuthenticated(
            "could not parse token expiration time: the value stored on the server is invalid. Ask an administrator "
            "for a new token"
        ) from error
    if not expired:
        return
    if matching_hash == next(token.secret_hashes):
        raise TokenExpired(f"token expired: {describe_token_extension(token)}")
    if has_token_expired(token, now):  # an agent tries its oldest secret last, and shows only that response
        raise NotAuthenticated(f"token expired: {describe_token_extension(token)}, if the client has the newest secret")
    raise SecretSuperseded(
        "token expired: a newer secret has superseded this secret. Ask an administrator for a new token"
    )


def describe_token_extension(token: Token) -> str:
    """Return the advice for a client whose token has expired."""
    return (
        f"ask an administrator to run 'acme-manager token extend {token.id}'. After an extension, this "
        "client works again without a change"
    )


def _get_secret_expiry(token: Token, secret_hash: str) -> str:
    """Return when the secret with this hash expires, in the form of `Token.expires`."""
    renewal = token.renewal
    if renewal is None or secret_hash == (renewal.hash or token.token_hash):
        return token.expires
    if secret_hash != renewal.earlier_hash:
        return ""
    return min(renewal.earlier_expires, token.expires, key=parse_token_expiry)


def has_token_expired(token: Token, now: datetime) -> bool:
    """Return True if a token has certainly expired; False if its expiry can't be read."""
    with suppress(ValueError):
        return _is_expiry_reached(token.expires, now)
    return False


def _is_expiry_reached(expires: str, now: datetime) -> bool:
    return expires != NEVER_EXPIRES and (not expires or parse_go_time(expires) <= now)


def count_quota_patterns(token: Token) -> int:
    """Return how many patterns a token adds to its owner's total. A long pattern counts several times.

    The token of an enrolled host repeats the names of its certificates, so its first names are free.
    """
    domains = token.domains[_FREE_NAMES_PER_HOST:] if token.has_copied_patterns else token.domains
    grants = token.sync_permission.grants if token.sync_permission else ()
    return sum(1 + len(pattern) // _CHARACTERS_PER_PATTERN for pattern in (*domains, *token.issuers, *grants))


def parse_token_expiry(expires: str) -> datetime:
    """Parse `Token.expires`. An unreadable value yields a time in the past."""
    try:
        return datetime.max.replace(tzinfo=UTC) if expires == NEVER_EXPIRES else parse_go_time(expires)
    except ValueError:
        return datetime.min.replace(tzinfo=UTC)


def estimate_secret_creation_time(token: Token, expires_at: datetime) -> datetime:
    """Return when the newest secret of a token with this expiry was created.

    The time is also computed from the duration, because `updated_at` may be unknown. A rotated secret keeps the expiry
    date, so its validity counts from the start of the secret that it replaced.
    """
    candidates = [from_unix_milliseconds(token.updated_at)] if token.updated_at else []
    with suppress(ValueError, OverflowError):
        candidates.append(expires_at - parse_token_lifetime(token))
    return min(candidates, default=datetime.min.replace(tzinfo=UTC))


def parse_token_lifetime(token: Token) -> timedelta:
    """Return how long a secret of a token is valid. Raises ValueError, OverflowError."""
    return timedelta(seconds=parse_prometheus_duration(token.duration))


def is_credential_expiring_soon(
    created_at: datetime, expires_at: datetime, now: datetime, notice: timedelta = EXPIRY_NOTICE
) -> bool:
    """Return True if a credential is within both the `notice` period and the last quarter of its lifetime.

    A credential that is valid for less than three days is meant to expire, and never counts.
    """
    if expires_at - created_at < _MIN_LIFETIME_FOR_NOTICE:
        return False
    return compute_expiry_notice_time(created_at, expires_at, notice) < now < expires_at


def compute_expiry_notice_time(created_at: datetime, expires_at: datetime, notice: timedelta) -> datetime:
    """Return from when a credential is within both the `notice` period and the last quarter of its lifetime."""
    return expires_at - min(notice, (expires_at - created_at) / 4)


def is_token_short_lived(token: Token) -> bool:
    """Return True if a token is valid for less than three days, and so is meant to expire."""
    expires_at = parse_token_expiry(token.expires)
    return expires_at - estimate_secret_creation_time(token, expires_at) < _MIN_LIFETIME_FOR_NOTICE


def format_token_expiry(until: datetime | None) -> str:
    """Return the value of `Token.expires` for a time; None means that the token never expires."""
    return NEVER_EXPIRES if until is None else format_go_time(until)


_JSON_NAMES = {"token_hash": "tokenHash"}


def token_to_json(token: Token) -> dict[str, Any]:
    """Return the record for the shared map: without zero values, and without the ID."""
    values = {
        _JSON_NAMES.get(field.name, field.name): getattr(token, field.name)
        for field in attrs.fields(Token)
        if field.name != "id"
    }
    values["provenance"] = msgspec.json.decode(msgspec.json.encode(token.provenance))  # without tuples
    values["bindings"] = msgspec.json.decode(msgspec.json.encode(token.bindings))
    if token.sync_permission is not None:
        values["sync_permission"] = msgspec.to_builtins(token.sync_permission)
    if token.renewal is not None:
        values["renewal"] = {name: value for name, value in attrs.asdict(token.renewal).items() if value}
    return {name: list(value) if isinstance(value, tuple) else value for name, value in values.items() if value}


def token_to_storage_record(token: Token) -> dict[str, Any]:
    """Return the secret for storage: the Go original's fields, without the plaintext bearer value it also stores."""
    defaults = {"id": token.id, "duration": "", "rate_limit_window": "", "rate_limit_max_requests": 0}
    record = defaults | token_to_json(token)
    return {name: value for name, value in record.items() if name != "deleted_at"}


def token_from_json(token_id: str, record: Mapping[str, Any]) -> Token:
    """Parse a record in its current shape. Raises ValueError."""
    if not record.get("tokenHash") or not record.get("username"):
        raise ValueError(f"token {token_id}: tokenHash or username is missing")
    renewal = record.get("renewal")
    if isinstance(renewal, Mapping) and renewal.get("key"):
        renewal = TokenRenewalState(
            **{field.name: str(renewal.get(field.name) or "") for field in attrs.fields(TokenRenewalState)}
        )
    else:
        renewal = None
    values: dict[str, Any] = {
        name: str(record.get(name) or "") for name in ("duration", "rate_limit_window", "purpose", "token_name")
    }
    values |= {name: str(record.get(name) or "") for name in ("created_by", "machine")}
    values |= {name: int(record.get(name) or 0) for name in ("updated_at", "deleted_at", "rate_limit_max_requests")}
    values |= {name: tuple(map(str, record.get(name) or ())) for name in ("domains", "issuers", "certificates")}
    return Token(
        id=token_id,
        token_hash=str(record["tokenHash"]),
        username=str(record["username"]),
        scope=tuple(Scope(name) for name in record.get("scope") or ()),
        expires=str(record.get("expires") or NEVER_EXPIRES),
        limits_reading=record.get("limits_reading") is True,
        bindings=msgspec.convert(record.get("bindings") or (), tuple[CertificateBinding, ...]),
        has_read_only_bindings=record.get("has_read_only_bindings") is True,
        uses_server_keys=record.get("uses_server_keys") is True,
        renewal=renewal,
        provenance=msgspec.convert(record.get("provenance"), TokenProvenance),
        sync_permission=msgspec.convert(record.get("sync_permission"), SyncPermission | None),
        **values,
    )


def set_token_renewal_period(token: Token, until: datetime | None, period: str = "") -> Token:
    """Return the token as renewable until this time, or as not renewable (None). Its secrets stay valid.

    `period` is the duration from which the time was computed.
    """
    renewal = token.renewal
    if until is None:
        return attrs.evolve(
            token, renewal=attrs.evolve(renewal, until="", period="") if renewal and renewal.hash else None
        )
    renewal = renewal or TokenRenewalState(until="", key=generate_token_secret())
    return attrs.evolve(token, renewal=attrs.evolve(renewal, until=format_go_time(until), period=period))


def set_machine_kind(token: Token, machine: str) -> Token:
    """Return an unexpired token as a machine token, or as an ordinary token (empty). Its final expiry stays."""
    if machine and token.renewal and token.renewal.until:
        expires = max(token.expires, token.renewal.until, key=parse_token_expiry)
        token = attrs.evolve(set_token_renewal_period(token, None), expires=expires)
    return attrs.evolve(token, machine=machine)


def copy_token_validity(token: Token, old_token: Token) -> Token:
    """Return a token that expires when the old one does, and can be renewed for as long.

    The renewal key is new, so that no secret of the old token stays valid or leads to a valid one.
    """
    old_renewal = old_token.renewal
    renewal = None
    if old_renewal and old_renewal.until:
        renewal = TokenRenewalState(until=old_renewal.until, key=generate_token_secret(), period=old_renewal.period)
    return attrs.evolve(token, expires=old_token.expires, renewal=renewal)


def compute_latest_token_expiry(token: Token) -> datetime:
    """Return when a token expires at the latest, if its holder renews it as often as allowed."""
    expires = parse_token_expiry(token.expires)
    if token.renewal is None or not token.renewal.until:
        return expires
    return max(expires, parse_token_expiry(token.renewal.until))


def get_requested_renewal_period(token: Token) -> str:
    """Return the `renewable_for` of a token; empty if it is unknown, or would not be valid for a new token."""
    period = token.renewal.period if token.renewal else ""
    with suppress(ValueError):
        if parse_prometheus_duration(period) > parse_prometheus_duration(token.duration):
            return period
    return ""


def estimate_renewal_period(token: Token) -> str:
    """Return the `renewable_for` that describes a token; empty if the token can't be renewed.

    If only the end of the period is known, the period counts from the creation of the newest secret.
    """
    requested_period = get_requested_renewal_period(token)
    if requested_period:
        return requested_period
    extension = compute_latest_token_expiry(token) - parse_token_expiry(token.expires)
    with suppress(ValueError, OverflowError):
        if extension:
            return f"{math.ceil((parse_token_lifetime(token) + extension) / timedelta(days=1))}d"
    return ""


def is_previous_secret(token: Token, secret: str) -> bool:
    """Return True if a valid secret has a successor, because another holder has renewed or a response was lost."""
    return (
        token.renewal is not None and bool(token.renewal.hash) and not secret_matches_hash(secret, token.renewal.hash)
    )


def derive_next_secret(renewal: TokenRenewalState, secret: str) -> str:
    """Return a secret's successor, which can't be derived without both the renewal key and the secret."""
    return encode_base64url(hmac.new(renewal.key.encode(), secret.encode(), hashlib.sha256).digest())


def is_token_renewal_due(token: Token, secret: str, now: datetime) -> bool:
    """Return True if the holder of this valid secret should renew the token now."""
    renewal = token.renewal
    if is_previous_secret(token, secret):
        return True
    if renewal is None or not renewal.until or token.expires == NEVER_EXPIRES:
        return False
    end = parse_go_time(token.expires)
    if now < parse_token_expiry(renewal.earlier_expires) < end:
        return False
    return end < parse_go_time(renewal.until) and end - now <= parse_token_lifetime(token) / 2


def renew_token_if_due(token: Token, secret: str, now: datetime) -> tuple[Token, str]:
    """Return the renewed token and its new secret, or the current token and secret if it is too early.

    `secret` must be valid.
    """
    renewal = token.renewal
    if renewal is None or not is_token_renewal_due(token, secret, now):
        return token, secret
    next_secret = derive_next_secret(renewal, secret)
    if is_previous_secret(token, secret):
        return token, next_secret
    end = min(now + parse_token_lifetime(token), parse_go_time(renewal.until))
    next_renewal = attrs.evolve(
        renewal,
        hash=hash_secret(next_secret),
        earlier_hash=renewal.hash or token.token_hash,
        earlier_expires=token.expires,
    )
    return attrs.evolve(
        token, expires=format_go_time(end), updated_at=to_unix_milliseconds(now), renewal=next_renewal
    ), next_secret
