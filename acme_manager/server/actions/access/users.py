"""Lists, invites and changes users. An offboarding removes a user."""

from __future__ import annotations

import unicodedata
from datetime import datetime
from urllib.parse import urlsplit

import msgspec

from acme_manager.common.errors import InvalidRequest, NotAuthenticated
from acme_manager.common.portable.no_proxy import is_local_host
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.access.origin import API_KEY_ACTOR
from acme_manager.domain.refs import ObjectKind, Ref, generate_uid
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.endpoint import get_shareable_server_url
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.access.users.management import INVALID_LINK_MESSAGE, ActingAdministrator, UserStatus
from acme_manager.server.services.access.users.store import User, UserRole


class UserResponse(msgspec.Struct, frozen=True, kw_only=True):
    """An invited user. A later user with the same name has another `id`.

    `invited_at` and `invited_by` describe the latest link. `link_expires_at` is null unless the status is `invited`.
    """

    id: str
    name: str
    role: UserRole
    status: UserStatus
    invited_at: datetime
    invited_by: str
    link_expires_at: datetime | None


class UserInvitationResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A user, and the single-use `link` to send to that user. The link is shown only once.

    `warnings` are the reasons why the link may not work for that user.
    """

    user: UserResponse
    link: str
    warnings: list[str]


class UserKeyResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A user's personal `api_key`, for the login page and for `X-API-Key`. The key is shown only once."""

    name: str
    api_key: str


def require_acting_administrator(viewer: Viewer) -> ActingAdministrator:
    """Return the viewer as the author of a change. Raises the errors of `Viewer.require_admin`."""
    viewer.require_admin()
    login = viewer.login
    assert login is not None
    return ActingAdministrator(viewer.origin.creator, login)


def list_users(viewer: Viewer) -> list[UserResponse]:
    """Return all invited users, sorted by name."""
    viewer.require_admin_or_auditor()
    return [_describe_user(user) for user in current_services().access.user_directory.list_users()]


async def add_user(viewer: Viewer, name: str, role: str) -> UserInvitationResponse:
    """Add a user. Raises the errors of `UserManagement.add`."""
    administrator = require_acting_administrator(viewer)
    name = unicodedata.normalize("NFKC", name.strip())
    uid = generate_uid()
    current_request().set_audit_subject(Ref(kind=ObjectKind.USER, name=name, uid=uid))
    user, code = await current_services().access.users.add(uid, name, _parse_and_audit_role(role), administrator)
    return _describe_invitation(user, code)


async def reinvite_user(viewer: Viewer, uid: str) -> UserInvitationResponse:
    """Replace a user's key or link with a new link. Raises NotFound, Conflict."""
    administrator = require_acting_administrator(viewer)
    users = current_services().access.users
    current_request().set_audit_subject(users.get_user(uid).ref)
    user, code = await users.reinvite(uid, administrator)
    return _describe_invitation(user, code)


async def change_user_role(viewer: Viewer, uid: str, role: str) -> UserResponse:
    """Change a user's role. Raises InvalidRequest, NotFound, Conflict."""
    administrator = require_acting_administrator(viewer)
    users = current_services().access.users
    current_request().set_audit_subject(users.get_user(uid).ref)
    return _describe_user(await users.set_role(uid, _parse_and_audit_role(role), administrator))


def find_invited_user(code: str) -> User:
    """Return the user of a link, without using the link. Raises NotAuthenticated."""
    try:
        parsed_code = InvitationCode.parse(code)
    except InvalidRequest:
        raise NotAuthenticated(INVALID_LINK_MESSAGE) from None
    return current_services().access.users.find_invited_user(parsed_code)


async def accept_invitation(code: str) -> UserKeyResponse:
    """Exchange the code of a link for the user's API key. Raises NotAuthenticated, and the errors of storage."""
    user = find_invited_user(code)
    request = current_request()
    request.actor = API_KEY_ACTOR
    request.purpose = user.name
    request.set_audit_subject(user.ref)
    return UserKeyResponse(name=user.name, api_key=await current_services().access.users.accept(user))


def _parse_and_audit_role(text: str) -> UserRole:
    try:
        role = UserRole(text)
    except ValueError:
        raise InvalidRequest("the role must be 'administrator' or 'viewer'", "role") from None
    current_request().set_audit_detail(f"role: {role}")
    return role


def _describe_user(user: User) -> UserResponse:
    status = current_services().access.users.get_status(user)
    return UserResponse(
        id=user.uid,
        name=user.name,
        role=user.role,
        status=status,
        invited_at=user.invited_at.replace(microsecond=0),
        invited_by=user.invited_by,
        link_expires_at=user.link_expires_at.replace(microsecond=0) if status is UserStatus.INVITED else None,
    )


def _describe_invitation(user: User, code: InvitationCode) -> UserInvitationResponse:
    link = f"{get_shareable_server_url()}/ui/invitation?code={code.text}"
    warnings = []
    host = urlsplit(link).hostname or ""
    if is_local_host(host):
        warnings.append(f"The link works only on the server itself. Replace {host} with the server's name.")
    return UserInvitationResponse(user=_describe_user(user), link=link, warnings=warnings)
