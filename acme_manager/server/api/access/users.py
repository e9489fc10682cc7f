"""`/api/v1/users`: people who log in with a personal admin API key, which they get through a single-use link."""

from __future__ import annotations

import attrs
from quart import Blueprint, Response

from acme_manager.server.actions.access import users
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.access.users import UserInvitationResponse, UserKeyResponse, UserResponse
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import WRITE_PROBLEMS, describe_route
from acme_manager.server.http_server.requests.auth import describe_admin_route, require_api_key
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.responses.json import json_response

routes = Blueprint("users", __name__, url_prefix="/api/v1")


@attrs.frozen(kw_only=True)
class NewUserParams:
    """The body of POST `/api/v1/users`: the `name` for the audit log, and the `role`, `administrator` or `viewer`."""

    name: str = ""
    role: str = "viewer"


@attrs.frozen(kw_only=True)
class UserRoleParams:
    """A user's new `role`: `administrator` or `viewer`."""

    role: str = ""


@attrs.frozen(kw_only=True)
class UserInvitationParams:
    """The body of POST `/api/v1/users/accept`: the parameter `code` of an invitation link."""

    code: str = attrs.field(default="", repr=False)


@routes.get("/users")
@describe_admin_route({200: list[UserResponse]}, problems=(401, 503))
async def list_users() -> Response:
    """List the invited users.

    There are at most 200 users. SSO users and the keys in the configuration are not listed.
    """
    return json_response(users.list_users(Viewer.from_api_key(require_api_key())))


@routes.post("/users")
@runs_on_leader("user.add")
@describe_admin_route({201: UserInvitationResponse}, body=NewUserParams, problems=(*WRITE_PROBLEMS, 403, 409))
async def add_user() -> Response:
    """Add a user.

    The link works once, and expires after three days. To remove a user, send the user's name as `api_key` to
    POST `/api/v1/users/offboard`.
    """
    params = await read_json_body(NewUserParams, strict=True)
    return json_response(await users.add_user(Viewer.from_api_key(require_api_key()), params.name, params.role), 201)


@routes.put("/users/<id>/role")
@runs_on_leader("user.update")
@describe_admin_route(
    {200: UserResponse}, body=UserRoleParams, problems=(*WRITE_PROBLEMS, 403, 404, 409), preview="GET /api/v1/users"
)
async def change_user_role(id: str) -> Response:
    """Change the role of another user.

    The user keeps the API key, and has to log in again. Tokens that the user has created stay valid: to end
    them or hand them over, use POST `/api/v1/users/{id}/demote`.
    """
    params = await read_json_body(UserRoleParams, strict=True)
    return json_response(await users.change_user_role(Viewer.from_api_key(require_api_key()), id, params.role))


@routes.post("/users/<id>/reinvite")
@runs_on_leader("user.reinvite")
@describe_admin_route(
    {200: UserInvitationResponse}, problems=(*WRITE_PROBLEMS, 403, 404, 409), preview="GET /api/v1/users"
)
async def reinvite_user(id: str) -> Response:
    """Create a new link for another user.

    The user's API key, sessions and earlier link end immediately.
    """
    return json_response(await users.reinvite_user(Viewer.from_api_key(require_api_key()), id))


@routes.post("/users/accept")
@describe_route({200: UserKeyResponse}, body=UserInvitationParams, security=(), problems=WRITE_PROBLEMS)
@runs_on_leader("user.accept")
async def accept_user_invitation() -> Response:
    """Exchange an invitation link for a personal API key.

    Used by `acme-manager login`.
    """
    params = await read_json_body(UserInvitationParams, strict=True)
    return json_response(await users.accept_invitation(params.code))
