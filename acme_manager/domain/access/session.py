"""Web UI sessions: who is logged in, with which permissions, for how long, and what ends a session early.

With single sign-on, an OpenID Connect provider confirms a user's identity, which determines the permissions.

Sessions are not stored: the browser keeps them, encrypted (services/access/sessions/service.py), so any node can open
them. Each request checks the session's credential again. If that is revoked, replaced or reconfigured, the session ends
immediately.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any

import attrs
import msgspec

from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import FULL_ACCESS_SCOPES, NEVER_EXPIRES, Scope, Token
from acme_manager.domain.times import parse_go_time


@attrs.frozen
class OidcOwner:
    """An entry of `ui.oidc.owners`: members of the group act like a token of the owner with these scopes."""

    group: str
    owner: str  # the username of its tokens, and therefore of its certificates
    scope: tuple[Scope, ...]
    names: tuple[str, ...] = ()  # patterns for the names of certificates that they see and change; empty: all

    def __str__(self) -> str:
        limits = f", only for {', '.join(self.names)}" if self.names else ""
        return f"{self.group} acts as {self.owner} ({', '.join(self.scope)}{limits})"


class OidcIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """A user, as confirmed by the identity provider."""

    subject: str  # unique at this provider, and never reassigned
    username: str
    groups: tuple[str, ...]


class LoginPermissions(msgspec.Struct, frozen=True):
    """The permissions of a user. Administrators have no owner, because they are not restricted to one.

    An `auditor` sees what administrators see. An auditor who also acts for an owner may change what that owner may.
    """

    admin: bool = False
    auditor: bool = False
    owner: str = ""
    scope: tuple[Scope, ...] = ()
    entries: tuple[int, ...] = ()  # indexes of the matching `ui.oidc.owners`, if these have several owners or names
    groups: tuple[str, ...] = ()  # the user's groups that teams list (domain/access/team.py)


def map_groups_to_team_owners(groups: Collection[str], teams: Mapping[str, Team]) -> Mapping[str, OidcOwner]:
    """Return, by owner, full permissions for each team that lists one of these groups."""
    group_by_owner = {
        owner: next((group for group in team.groups if group in groups), "") for owner, team in sorted(teams.items())
    }
    return {owner: OidcOwner(group, owner, FULL_ACCESS_SCOPES) for owner, group in group_by_owner.items() if group}


def describe_invalid_owner_name(owner: str) -> str:
    """Return why a text can't be an owner name, which is part of storage paths; empty if it is valid."""
    is_path_segment = owner.isprintable() and "/" not in owner and not owner.startswith(".")
    if is_path_segment and owner and owner.strip() == owner:
        return ""
    return "must be a name without slashes that does not start with a dot, because it is used in storage paths"


def merge_owner_grants(owners: Sequence[OidcOwner], indexes: Iterable[int]) -> Mapping[str, OidcOwner]:
    """Return the permissions that the entries of `ui.oidc.owners` at these indexes grant, by owner.

    Entries for one owner add up, unless any has names: then only the first counts. Otherwise, a user who may read all
    certificates and change a few could change all.
    """
    granted: dict[str, list[OidcOwner]] = {}
    for index in indexes:
        granted.setdefault(owners[index].owner, []).append(owners[index])
    return {
        owner: mappings[0] if any(mapping.names for mapping in mappings) else _merge_scopes(mappings)
        for owner, mappings in granted.items()
    }


def _merge_scopes(mappings: Sequence[OidcOwner]) -> OidcOwner:
    scopes = {scope for mapping in mappings for scope in mapping.scope}
    return attrs.evolve(mappings[0], scope=tuple(scope for scope in Scope if scope in scopes))


class LoginMethod(enum.StrEnum):
    """The method with which a user has logged in."""

    API_KEY = "api_key"
    TOKEN = "token"  # noqa: S105 a kind, not a secret
    OIDC = "oidc"


class LoginSession(msgspec.Struct, frozen=True, kw_only=True):
    """A login session.

    `ground` is a digest of its credential: the hash of the API key or token, or the OIDC settings.
    """

    id: str
    proof: LoginMethod
    ground: str
    name: str  # for display, and for the audit log
    expires_at: datetime = msgspec.field(name="ends")  # aware, whole seconds
    token_id: str = ""
    user_id: str = ""  # if the API key belongs to an invited user
    admin: bool = False
    auditor: bool = False  # sees what administrators see
    owner: str = ""
    scope: tuple[Scope, ...] = ()
    entries: tuple[int, ...] = ()  # see LoginPermissions; a configuration change ends the session
    groups: tuple[str, ...] = ()  # see LoginPermissions; whether teams still list them is looked up


def compute_truncated_sha256(text: str) -> str:
    """Return half a SHA-256 in hex: enough to detect a change, but the original can't be recovered."""
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def build_api_key_login(key_hash: str, now: datetime) -> LoginSession:
    """Return a session that stands for an admin API key, so that the key can be checked again later."""
    ground = compute_truncated_sha256(key_hash)
    return LoginSession(
        id="-", proof=LoginMethod.API_KEY, ground=ground, name="administrator", expires_at=now, admin=True
    )


def compute_session_expiry(started_at: datetime, lifetime_seconds: float, token: Token | None = None) -> datetime:
    """Return when a session ends: after its lifetime, or with its token. Raises ValueError for an invalid expiry."""
    end = started_at.replace(microsecond=0) + timedelta(seconds=lifetime_seconds)
    if token is None or token.expires == NEVER_EXPIRES:
        return end
    return min(end, parse_go_time(token.expires))


def has_session_ended(session: LoginSession, current_credential: str | None, now: datetime) -> bool:
    """Return True if the session has expired, or its credential has changed or no longer exists (None)."""
    return (
        now >= session.expires_at
        or current_credential is None
        or compute_truncated_sha256(current_credential) != session.ground
    )


def session_to_json(session: LoginSession) -> dict[str, Any]:
    """Return the record to encrypt."""
    record = msgspec.structs.asdict(session)
    record["ends"] = int(record.pop("expires_at").timestamp())
    return {name: value for name, value in record.items() if value}


def session_from_json(record: Mapping[str, Any]) -> LoginSession:
    """Parse a record, which another version may have written. Raises ValueError."""
    return msgspec.convert(record, LoginSession, strict=False)  # which reads the time from a number
