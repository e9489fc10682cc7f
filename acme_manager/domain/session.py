"""Who is logged in to the web UI, and what they may do: for how long, and what ends that early.

An OpenID Connect provider vouches for the identity of people, from which their rights follow.

Sessions are not stored: the browser has them, encrypted (services/access/sessions.py), so any node can open them. Each
request checks again what a session is based on; if that is revoked, replaced or reconfigured, the session ends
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

from acme_manager.domain.team import Team
from acme_manager.domain.times import parse_time
from acme_manager.domain.token import EVERY_SCOPE, NEVER, Scope, Token


@attrs.frozen
class OidcOwner:
    """`ui.oidc.owners[]`: members of the group may see and do what a token of that owner with these scopes may."""

    group: str
    owner: str  # the username of its tokens, and therefore of its certificates
    scope: tuple[Scope, ...]
    names: tuple[str, ...] = ()  # patterns for the names of certificates that they see and change; empty: all

    def __str__(self) -> str:
        limits = f", only for {', '.join(self.names)}" if self.names else ""
        return f"{self.group} acts as {self.owner} ({', '.join(self.scope)}{limits})"


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """A person, as confirmed by the provider."""

    subject: str  # unique at this provider, and never reassigned
    username: str
    groups: tuple[str, ...]


class LoginRights(msgspec.Struct, frozen=True):
    """What a person may do. Administrators have no owner: they are not restricted to one.

    An `auditor` sees what administrators see, and may change what an owner may, if they are one, too.
    """

    admin: bool = False
    auditor: bool = False
    owner: str = ""
    scope: tuple[Scope, ...] = ()
    entries: tuple[int, ...] = ()  # those of `ui.oidc.owners` that apply, if they are for several owners, or have names
    groups: tuple[str, ...] = ()  # those that teams name (domain/team.py)


def acting_for(groups: Collection[str], teams: Mapping[str, Team]) -> Mapping[str, OidcOwner]:
    """Return the owners for whom members of these groups do everything."""
    found = {owner: next((one for one in team.groups if one in groups), "") for owner, team in sorted(teams.items())}
    return {owner: OidcOwner(group, owner, EVERY_SCOPE) for owner, group in found.items() if group}


def owner_complaint(owner: str) -> str:
    """Return why a text can't be an owner, which is part of paths in storage; empty if it can."""
    good = owner.isprintable() and "/" not in owner and not owner.startswith(".") and owner.strip() == owner != ""
    return (
        ""
        if good
        else "must be a name without slashes that does not start with a dot, because it is used in storage paths"
    )


def granted_by(owners: Sequence[OidcOwner], entries: Iterable[int]) -> Mapping[str, OidcOwner]:
    """Return what some entries of `ui.oidc.owners` allow, by owner.

    Those for one owner add up, unless any has names: then the first counts alone. Otherwise, who may read all and
    change a little could change all.
    """
    granted: dict[str, list[OidcOwner]] = {}
    for number in entries:
        granted.setdefault(owners[number].owner, []).append(owners[number])
    return {owner: found[0] if any(one.names for one in found) else _sum(found) for owner, found in granted.items()}


def _sum(found: Sequence[OidcOwner]) -> OidcOwner:
    scopes = {scope for one in found for scope in one.scope}
    return attrs.evolve(found[0], scope=tuple(one for one in Scope if one in scopes))


class Proof(enum.StrEnum):
    """How somebody logged in."""

    API_KEY = "api_key"
    TOKEN = "token"  # noqa: S105 a kind, not a secret
    OIDC = "oidc"


class Session(msgspec.Struct, frozen=True, kw_only=True):
    """One login. `ground` is a digest of what it is based on: the API key's hash, the token's, or the OIDC settings."""

    id: str
    proof: Proof
    ground: str
    name: str  # for people, and for the audit log
    ends: datetime  # aware, whole seconds
    token_id: str = ""
    admin: bool = False
    auditor: bool = False  # sees what administrators see; earlier releases take them for an owner without certificates
    owner: str = ""
    scope: tuple[Scope, ...] = ()
    entries: tuple[int, ...] = ()  # see LoginRights: a change of the configuration ends the session
    groups: tuple[str, ...] = ()  # likewise; whether they still are a team's is looked up


def short_hash(text: str) -> str:
    """Return half a SHA-256 in hex: enough to detect a change, but the original can't be recovered."""
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def end_of(began: datetime, seconds: float, token: Token | None = None) -> datetime:
    """Return when a session ends: after `seconds`, or with its token. Raises ValueError if its expiry is invalid."""
    end = began.replace(microsecond=0) + timedelta(seconds=seconds)
    if token is None or token.expires == NEVER:
        return end
    return min(end, parse_time(token.expires))


def is_over(session: Session, ground: str | None, now: datetime) -> bool:
    """Return whether a session has ended. `ground` is what it would be based on now, None if that no longer exists."""
    return now >= session.ends or ground is None or short_hash(ground) != session.ground


def session_to_json(session: Session) -> dict[str, Any]:
    """Return the record to encrypt."""
    record = msgspec.structs.asdict(session) | {"ends": int(session.ends.timestamp())}
    return {name: value for name, value in record.items() if value}


def session_from_json(record: Mapping[str, Any]) -> Session:
    """Parse a record, which another version may have written. Raises ValueError."""
    return msgspec.convert(record, Session, strict=False)  # which reads the time from a number
