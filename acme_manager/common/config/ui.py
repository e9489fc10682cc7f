"""`ui`: who may see the web UI, and the OpenID Connect provider for logins."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any
from urllib.parse import urlsplit

import attrs

from acme_manager.common.config import readers
from acme_manager.common.config.readers import CertificateFile, NonEmptyString, StringList, StrippedString
from acme_manager.common.config.schema import register_required_keys, register_section
from acme_manager.common.errors import InvalidRequest, LoginDenied
from acme_manager.domain.access.patterns import validate_name_pattern
from acme_manager.domain.access.session import (
    LoginPermissions,
    OidcIdentity,
    OidcOwner,
    describe_invalid_owner_name,
    map_groups_to_team_owners,
    merge_owner_grants,
)
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Scope
from acme_manager.domain.certificates.certificate import SERVER_OWNER
from acme_manager.domain.certificates.names import clean_pasted_patterns
from acme_manager.domain.text.name_lists import format_truncated_name_list

_OPENID = "openid"
_MAX_SESSION_SECONDS = 30 * 24 * 3600.0


@attrs.frozen(kw_only=True)
class OidcConfig:
    """`ui.oidc`: the provider, our registration there, and what members of its groups may do here."""

    issuer_url: Annotated[str, _read_oidc_issuer_url]  # must be exactly what the provider calls itself
    client_id: NonEmptyString
    client_secret: StrippedString = attrs.field(default="", repr=False)  # empty: a public client
    scopes: Annotated[tuple[str, ...], _read_oidc_scopes] = (_OPENID, "profile", "email", "groups")
    username_claim: NonEmptyString = "preferred_username"
    groups_claim: NonEmptyString = "groups"
    groups_separator: str = ""  # between groups that arrive as one text; empty: a text is one group
    admin_groups: StringList = ()
    auditor_groups: StringList = ()  # can read everything that administrators see, and change nothing
    owners: tuple[OidcOwner, ...] = ()
    # For people in none of these groups, whose owner is their own username.
    own_username_scope: Annotated[tuple[Scope, ...], _read_permission_scopes] = ()
    locked_users: StringList = attrs.field(default=(), repr=False)  # left out of the repr, on which sessions depend
    ca_file: CertificateFile = None  # PEM; trusted for the provider in addition to the system's roots
    label: str = ""  # the provider's name on the login page; empty: OpenID Connect


@attrs.frozen(kw_only=True)
class UiConfig:
    """`ui`."""

    public_read: bool = False  # show metadata of all certificates and tokens to people who are not logged in
    # In seconds; a session ends earlier if its token does.
    session_duration: Annotated[float, _read_session_duration] = 12 * 3600.0
    external_url: Annotated[str, _read_external_url] = ""  # of the server in browsers, without a trailing slash
    oidc: OidcConfig | None = None


def _read_external_url(value: Any) -> str:
    url = str(readers.read_https_url(value))
    if urlsplit(url).query or urlsplit(url).fragment:
        raise ValueError("must be a URL without '?' and '#', like https://acme.example.com or …/acme")
    return url.rstrip("/")


def _read_oidc_issuer_url(value: Any) -> str:
    url = str(readers.read_https_url(value))
    if urlsplit(url).query or urlsplit(url).fragment:
        raise ValueError("must be the identity provider's issuer URL, without '?' and '#'")
    return url


def _read_session_duration(value: Any) -> float:
    seconds = readers.read_duration(value)
    if not 60 <= seconds <= _MAX_SESSION_SECONDS:
        raise ValueError("must be between 1m and 720h")
    return seconds


def _read_oidc_scopes(value: Any) -> tuple[str, ...]:
    scopes = readers.read_string_list(value)
    if _OPENID not in scopes:
        raise ValueError(f"must include '{_OPENID}': without this scope, the identity provider sends no ID token")
    return scopes


def _read_permission_scopes(value: Any) -> tuple[Scope, ...]:
    try:
        scopes = tuple(map(Scope, readers.read_string_list(value)))
    except ValueError:
        raise ValueError(f"must be a list with any of {', '.join(COMBINABLE_SCOPES)}") from None
    if Scope.VIEW in scopes:
        raise ValueError("can't have 'view', which is only for API tokens: use 'auditor_groups' for read-only users")
    return scopes


def _read_nonempty_permission_scopes(value: Any) -> tuple[Scope, ...]:
    scope = _read_permission_scopes(value)
    if not scope:
        raise ValueError(f"must have at least one of {', '.join(COMBINABLE_SCOPES)}")
    return scope


def _read_owner_name(value: Any) -> str:
    if error := describe_invalid_owner_name(readers.read_string(value)):
        raise ValueError(error)
    return str(value)


def _read_name_patterns(value: Any) -> tuple[str, ...]:
    names = clean_pasted_patterns(readers.read_string_list(value))
    if not names:
        raise ValueError("must have at least one domain pattern; omit the setting to allow all domains")
    for pattern in names:
        try:
            validate_name_pattern(pattern, "names")
        except InvalidRequest as error:
            raise ValueError(f"must be domain patterns, like *.example.com: {error}") from None
    return names


register_section(
    OidcOwner,
    readers={
        "group": readers.read_nonempty_string,
        "owner": _read_owner_name,
        "scope": _read_nonempty_permission_scopes,
        "names": _read_name_patterns,
    },
)
register_required_keys(
    {
        "issuer_url": "the identity provider's issuer URL, like https://login.example.com/realms/main",
        "client_id": "the client ID under which this server is registered with the identity provider",
        "group": "the name of a group at the identity provider",
        "owner": "the certificate owner that the group's members act as (the 'username' of that owner's tokens)",
        "scope": f"the permissions of the group's members, any of {', '.join(COMBINABLE_SCOPES)}",
    }
)

_ASK_FOR_GROUP = "Ask an ACME Manager administrator for access through a group that is listed in ui.oidc.owners."


def resolve_login_rights(identity: OidcIdentity, grants: OidcConfig, teams: Mapping[str, Team]) -> LoginPermissions:
    """Return the rights of a user who logs in with SSO.

    Raises LoginDenied, which says what is missing and who can fix it.
    """
    if set(identity.groups) & set(grants.admin_groups):
        return LoginPermissions(admin=True)
    auditor = bool(set(identity.groups) & set(grants.auditor_groups))
    entries = tuple(number for number, mapping in enumerate(grants.owners) if mapping.group in identity.groups)
    team_grants = map_groups_to_team_owners(identity.groups, teams)
    # Members of a team have all permissions for the team.
    if granted := {
        **merge_owner_grants(grants.owners, entries),
        **team_grants,
    }:
        (first, *others), groups = (
            granted.values(),
            {group for team_name in team_grants for group in teams[team_name].groups},
        )
        return LoginPermissions(
            auditor=auditor,
            owner=first.owner,
            scope=first.scope,
            entries=entries if others or first.names else (),
            groups=tuple(group for group in identity.groups if group in groups),
        )
    if auditor:
        return LoginPermissions(auditor=True)
    if grants.own_username_scope:
        _check_username(identity.username, grants, teams)
        return LoginPermissions(owner=identity.username, scope=grants.own_username_scope)
    mapped = [
        *(mapping.group for mapping in grants.owners),
        *(group for team in teams.values() for group in team.groups),
    ]
    allowed_groups = ", ".join(dict.fromkeys([*grants.admin_groups, *grants.auditor_groups, *mapped]))
    reason = f": the identity provider sent no groups in the claim '{grants.groups_claim}'"
    alternative = "to include your groups in that claim"
    if identity.groups:
        reason = f", but in {format_truncated_name_list(identity.groups)}"
        alternative = "an ACME Manager administrator to allow one of your groups (ui.oidc.owners)"
    raise LoginDenied(
        f"'{identity.username}' is not in any of the groups that may log in here ({allowed_groups}){reason}. Ask the "
        f"administrator of your identity provider to add you to an allowed group, or {alternative}."
    )


def _check_username(username: str, grants: OidcConfig, teams: Mapping[str, Team]) -> None:
    """Raise LoginDenied for an invalid or reserved username. Users may be able to choose their own username."""
    if error := describe_invalid_owner_name(username):
        raise LoginDenied(
            f"You can't log in as {username!r}: your username would be the owner name of your certificates, but it "
            f"{error}. {_ASK_FOR_GROUP}"
        )
    if username == SERVER_OWNER:
        raise LoginDenied(f"The username '{username}' is reserved for this server's own certificates. {_ASK_FOR_GROUP}")
    groups = [
        *(mapping.group for mapping in grants.owners if mapping.owner == username),
        *teams.get(username, Team()).groups,
    ]
    if groups:
        raise LoginDenied(
            f"The username '{username}' is reserved for the group '{groups[0]}', and you are not a member. "
            f"{_ASK_FOR_GROUP}"
        )
