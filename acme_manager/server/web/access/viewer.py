"""Identifies the user of the web UI."""

from __future__ import annotations

from typing import cast

from quart import g

from acme_manager.common.errors import NotAuthenticated
from acme_manager.domain.access.session import LoginMethod, LoginSession
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.auth import (
    authenticate_api_key,
    authenticate_bearer,
    has_bearer_authorization,
    parse_bearer_token,
    refuse_report_only_token,
)
from acme_manager.server.http_server.requests.request import current_request, current_services

SESSION_COOKIE = "acme_manager_session"


async def get_current_viewer() -> Viewer:
    """Return the viewer of this request. Raises NotAuthenticated, or StorageUnavailable if sessions can't be read."""
    if "viewer" not in g:
        # Take the cursor before the page's data is read, so that the page misses no change.
        g.change_cursor = current_services().activity.signals.cursor
        await _set_current_viewer(await _authenticate_viewer(strict=False))
    return cast("Viewer", g.viewer)


async def reauthenticate_viewer() -> Viewer:
    """Return the viewer with the rights that apply right now, before a form changes anything.

    Raises the errors of `get_current_viewer`.
    """
    viewer = await _authenticate_viewer(strict=True)
    viewer.require_login()
    await _set_current_viewer(viewer)
    return viewer


async def _set_current_viewer(viewer: Viewer) -> None:
    g.viewer = viewer
    await current_services().certificates.actions.prepare_name_index(viewer.read_access)
    request = current_request()
    request.owner = viewer.owner
    request.is_from_admin = viewer.admin
    if not viewer.public:
        request.actor = viewer.actor
        request.purpose = viewer.purpose
    if viewer.token is not None:
        current_services().activity.fetches.record_token_use_outside_api(viewer.token.id)


async def require_admin_or_auditor() -> Viewer:
    """Return the viewer, an administrator or an auditor. Raises NotAuthenticated, AdministratorsOnly."""
    viewer = await get_current_viewer()
    viewer.require_admin_or_auditor()
    return viewer


async def _authenticate_viewer(*, strict: bool) -> Viewer:
    request = current_request()
    key = request.headers.get("X-API-Key", "")
    if key:
        return Viewer.from_api_key(authenticate_api_key(key))
    if has_bearer_authorization():
        token = authenticate_bearer(parse_bearer_token(request.headers["Authorization"]))
        refuse_report_only_token(token)
        return Viewer.from_token(token)
    if SESSION_COOKIE in request.cookies:
        session = await current_services().access.sessions.load_session(request.cookies[SESSION_COOKIE], strict=strict)
        if session is not None:
            return await _build_viewer_from_session(session)
    if current_services().settings.config.ui.public_read:
        return Viewer(name="", public=True)
    raise NotAuthenticated("log in first")


async def _build_viewer_from_session(session: LoginSession) -> Viewer:
    sessions = current_services().access.sessions
    granted = sessions.get_granted_owners(session)
    grant = granted.get(session.owner)
    return Viewer(
        name=session.name,
        admin=session.admin,
        auditor=session.auditor,
        owner=session.owner,
        scope=session.scope,
        session=session,
        purpose=sessions.get_credential_purpose(session),
        token=sessions.get_login_token(session) if session.proof is LoginMethod.TOKEN else None,
        form_token=await sessions.compute_csrf_token(session.id),
        other_owners=[owner for owner in granted if owner != session.owner],
        names=grant.names if grant else (),
        is_team_member=sessions.is_team_member(session),
    )
