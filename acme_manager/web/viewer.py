"""Identifies the user of the web UI, and checks their permissions."""

from __future__ import annotations

from collections.abc import Collection
from typing import cast

import attrs
from quart import g

from acme_manager.api.auth import (
    authenticate_api_key,
    has_bearer_authorization,
    parse_bearer_token,
    refuse_report_only_token,
)
from acme_manager.api.request import current_request, current_services
from acme_manager.domain.access import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.certificate import INTERNAL_TOKEN_HASH, CertificateId
from acme_manager.domain.session import LoginMethod, LoginSession
from acme_manager.domain.token import Scope, Token
from acme_manager.errors import AdministratorsOnly, CertificateNotFound, MissingScope, NotAuthenticated, ReadOnlyRole

SESSION_COOKIE = "acme_manager_session"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Viewer:
    """The user or API client that requests a page, with their permissions.

    An administrator can see and do everything except download private keys. An owner sees only their own certificates.
    An `auditor` sees as much as an administrator, but can change only what they may as an owner. If `ui.public_read` is
    set, anonymous (`public`) viewers can see everything and change nothing.
    """

    name: str
    admin: bool = False
    auditor: bool = False
    public: bool = False
    owner: str = ""
    scope: tuple[Scope, ...] = ()
    session: LoginSession | None = None  # None for anonymous viewers, and for API clients that send a token or key
    purpose: str = ""  # of the viewer's token or API key
    token: Token | None = attrs.field(default=None, repr=False)  # the token that an owner logged in with, if any
    form_token: str = attrs.field(default="", repr=False)
    others: Collection[str] = ()  # the owners that the viewer can switch to
    names: tuple[str, ...] = ()  # name patterns that limit a viewer who has no token
    leads: bool = False  # whether the owner is a team (domain/team.py) with the viewer as a member

    @property
    def actor(self) -> str:
        """The name in the audit log."""
        if self.token is not None:
            return f"token {self.token.id}"
        return f"oidc {self.name}" if self.session and self.session.proof is LoginMethod.OIDC else "API key"

    @property
    def oversees(self) -> bool:
        """Whether the viewer is an administrator or an auditor."""
        return self.admin or self.auditor

    @property
    def sees_all(self) -> bool:
        """Whether the viewer can see the certificates of all owners."""
        return self.oversees or self.public

    @property
    def read_access(self) -> CertificateAccessFilter:
        """The certificates that the viewer can see."""
        if self.sees_all:
            return ALL_CERTIFICATES
        return self.token.read_access if self.token is not None else CertificateAccessFilter(self.owner, self.names)

    @property
    def write_access(self) -> CertificateAccessFilter:
        """The certificates that the viewer may change, as far as scopes allow."""
        if self.token is not None:
            return self.token.write_access
        return CertificateAccessFilter(self.owner, self.names) if self.names else self.read_access

    def can_see_owner(self, owner: str) -> bool:
        """Return whether the viewer can see an owner's data."""
        return self.sees_all or owner == self.owner

    def has_scope(self, scope: Scope, owner: str | None = None) -> bool:
        """Return whether the viewer has a scope, for that owner's certificates if one is given."""
        is_auditor_read = self.auditor and scope == Scope.READ
        return self.admin or is_auditor_read or (Scope(scope).is_granted_by(self.scope) and owner in {None, self.owner})

    def can_change_certificate(self, scope: Scope, id: CertificateId) -> bool:
        """Return whether the viewer has a scope for a certificate that their token's restrictions don't exclude."""
        return self.has_scope(scope, id.owner) and (
            not self.write_access.is_restricted or current_services().certificates.is_visible(self.write_access, id.key)
        )

    def require_scope(self, scope: Scope, owner: str, certificate_key: str) -> None:
        """Check that the viewer has a scope for an owner's certificate.

        Raises CertificateNotFound if the viewer can't see the owner, so that its existence stays hidden. Otherwise
        raises NotAuthenticated, ReadOnly or MissingScope.
        """
        if not self.can_see_owner(owner):
            raise CertificateNotFound(certificate_key)
        self.require_login()
        if not self.has_scope(scope, owner):
            raise ReadOnlyRole if self.auditor and owner != self.owner else MissingScope(scope)

    def require_login(self) -> None:
        """Raise NotAuthenticated for anonymous viewers, who must not see user activity or internal addresses."""
        if self.public:
            raise NotAuthenticated("log in first")

    def require_admin(self) -> None:
        """Raise NotAuthenticated, ReadOnly or AdministratorsOnly unless the viewer is an administrator."""
        self.require_login()
        if not self.admin:
            raise ReadOnlyRole if self.auditor else AdministratorsOnly

    def can_manage_tokens(self, owner: str = "") -> bool:
        """Return whether the viewer may create tokens and enroll hosts for an owner, or for any owner by default."""
        return self.admin or (self.leads and owner in {"", self.owner})

    def require_token_manager(self, owner: str) -> None:
        """Raise NotAuthenticated, ReadOnly or AdministratorsOnly unless the viewer may grant access for the owner."""
        if not self.can_manage_tokens(owner):
            self.require_admin()

    def get_acting_token(self, owner: str) -> Token:
        """Return the token with which services act for the viewer.

        Administrators get a synthetic one with all scopes.
        """
        if self.token is not None:
            return self.token
        if self.admin:
            return Token(
                id=current_request().actor_display_name,
                token_hash=INTERNAL_TOKEN_HASH,
                username=owner,
                scope=tuple(Scope),
            )
        return Token(
            id=self.actor,
            token_hash="-",  # noqa: S106
            username=self.owner,
            scope=self.scope,
            domains=self.names,
            limits_reading=True,
        )


async def get_current_viewer() -> Viewer:
    """Return the viewer of this request. Raises NotAuthenticated, or StorageUnavailable if sessions can't be read."""
    if "viewer" not in g:
        g.seen = current_services().signals.cursor  # before the page's data is read, so that it misses no change
        g.viewer = await _authenticate_viewer()
        await current_services().certificates.prepare_name_index(g.viewer.read_access)
        request = current_request()
        request.owner = g.viewer.owner
        if not g.viewer.public:
            request.actor = g.viewer.actor
            request.purpose = g.viewer.purpose
    return cast("Viewer", g.viewer)


async def require_admin_or_auditor() -> Viewer:
    """Return the viewer, an administrator or an auditor. Raises NotAuthenticated, AdministratorsOnly."""
    viewer = await get_current_viewer()
    if not viewer.oversees:
        viewer.require_admin()
    return viewer


async def _authenticate_viewer() -> Viewer:
    request = current_request()
    tokens = current_services().tokens
    key = request.headers.get("X-API-Key", "")
    if key:
        api_key = authenticate_api_key(key)
        return Viewer(
            name="administrator", admin=not api_key.read_only, auditor=api_key.read_only, purpose=api_key.purpose
        )
    if has_bearer_authorization():
        token = tokens.authenticate(parse_bearer_token(request.headers["Authorization"]))
        refuse_report_only_token(token)
        return Viewer(name=token.username, owner=token.username, scope=token.scope, token=token, purpose=token.purpose)
    if SESSION_COOKIE in request.cookies:
        session = await current_services().sessions.load_session(request.cookies[SESSION_COOKIE])
        if session is not None:
            return await _build_viewer_from_session(session)
    if current_services().settings.config.ui.public_read:
        return Viewer(name="", public=True)
    raise NotAuthenticated("log in first")


async def _build_viewer_from_session(session: LoginSession) -> Viewer:
    sessions = current_services().sessions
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
        others=[owner for owner in granted if owner != session.owner],
        names=grant.names if grant else (),
        leads=sessions.is_team_member(session),
    )
