"""Identifies the user of the web UI, and checks their permissions."""

from __future__ import annotations

from collections.abc import Collection
from typing import cast

import attrs
from quart import g

from acme_manager.api.auth import bearer_of, check_api_key, refuse_report_only, sends_token
from acme_manager.api.request import current_request, services
from acme_manager.domain.access import EVERYTHING, Access
from acme_manager.domain.certificate import NOBODY, CertificateId
from acme_manager.domain.session import Proof, Session
from acme_manager.domain.token import Scope, Token
from acme_manager.errors import AdministratorsOnly, CertificateNotFound, MissingScope, NotAuthenticated, ReadOnly

COOKIE = "acme_manager_session"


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
    session: Session | None = None  # None for anonymous viewers, and for API clients that send a token or key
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
        return f"oidc {self.name}" if self.session and self.session.proof is Proof.OIDC else "API key"

    @property
    def oversees(self) -> bool:
        """Whether the viewer is an administrator or an auditor."""
        return self.admin or self.auditor

    @property
    def sees_all(self) -> bool:
        """Whether the viewer can see the certificates of all owners."""
        return self.oversees or self.public

    @property
    def read_access(self) -> Access:
        """The certificates that the viewer can see."""
        if self.sees_all:
            return EVERYTHING
        return self.token.read_access if self.token is not None else Access(self.owner, self.names)

    @property
    def write_access(self) -> Access:
        """The certificates that the viewer may change, as far as scopes allow."""
        if self.token is not None:
            return self.token.write_access
        return Access(self.owner, self.names) if self.names else self.read_access

    def sees(self, owner: str) -> bool:
        """Return whether the viewer can see an owner's data."""
        return self.sees_all or owner == self.owner

    def may(self, scope: Scope, owner: str | None = None) -> bool:
        """Return whether the viewer has a scope, for that owner's certificates if one is given."""
        is_auditor_read = self.auditor and scope == Scope.READ
        return self.admin or is_auditor_read or (Scope(scope).given_by(self.scope) and owner in {None, self.owner})

    def may_change(self, scope: Scope, id: CertificateId) -> bool:
        """Return whether the viewer has a scope for a certificate that their token's restrictions don't exclude."""
        return self.may(scope, id.owner) and (
            not self.write_access.limited or services().certificates.sees(self.write_access, id.key)
        )

    def require(self, scope: Scope, owner: str, key: str) -> None:
        """Check that the viewer has a scope for an owner's certificate.

        Raises CertificateNotFound if the viewer can't see the owner, so that its existence stays hidden. Otherwise
        raises NotAuthenticated, ReadOnly or MissingScope.
        """
        if not self.sees(owner):
            raise CertificateNotFound(key)
        self.require_login()
        if not self.may(scope, owner):
            raise ReadOnly if self.auditor and owner != self.owner else MissingScope(scope)

    def require_login(self) -> None:
        """Raise NotAuthenticated for anonymous viewers, who must not see user activity or internal addresses."""
        if self.public:
            raise NotAuthenticated("log in first")

    def require_admin(self) -> None:
        """Raise NotAuthenticated, ReadOnly or AdministratorsOnly unless the viewer is an administrator."""
        self.require_login()
        if not self.admin:
            raise ReadOnly if self.auditor else AdministratorsOnly

    def manages(self, owner: str = "") -> bool:
        """Return whether the viewer may grant access (tokens, hosts) for an owner, or for some owner if none is given."""
        return self.admin or (self.leads and owner in {"", self.owner})

    def require_manager(self, owner: str) -> None:
        """Raise NotAuthenticated, ReadOnly or AdministratorsOnly unless the viewer may grant access for the owner."""
        if not self.manages(owner):
            self.require_admin()

    def acting_for(self, owner: str) -> Token:
        """Return the token with which services act for the viewer.

        Administrators get a synthetic one with all scopes.
        """
        if self.token is not None:
            return self.token
        if self.admin:
            return Token(id=current_request().who, token_hash=NOBODY, username=owner, scope=tuple(Scope))
        return Token(
            id=self.actor,
            token_hash="-",  # noqa: S106
            username=self.owner,
            scope=self.scope,
            domains=self.names,
            limits_reading=True,
        )


async def find_viewer() -> Viewer:
    """Return the viewer of this request. Raises NotAuthenticated, or StorageUnavailable if sessions can't be read."""
    if "viewer" not in g:
        g.seen = services().signals.mark  # before the page's data is read, so that it misses no change
        g.viewer = await _find()
        await services().certificates.prepare(g.viewer.read_access)
        request = current_request()
        request.owner = g.viewer.owner
        if not g.viewer.public:
            request.actor = g.viewer.actor
            request.purpose = g.viewer.purpose
    return cast("Viewer", g.viewer)


async def find_overseer() -> Viewer:
    """Return the viewer, an administrator or an auditor. Raises NotAuthenticated, AdministratorsOnly."""
    viewer = await find_viewer()
    if not viewer.oversees:
        viewer.require_admin()
    return viewer


async def _find() -> Viewer:
    request = current_request()
    tokens = services().tokens
    key = request.headers.get("X-API-Key", "")
    if key:
        api_key = check_api_key(key)
        return Viewer(
            name="administrator", admin=not api_key.read_only, auditor=api_key.read_only, purpose=api_key.purpose
        )
    if sends_token():
        token = tokens.authenticate(bearer_of(request.headers["Authorization"]))
        refuse_report_only(token)
        return Viewer(name=token.username, owner=token.username, scope=token.scope, token=token, purpose=token.purpose)
    if COOKIE in request.cookies:
        session = await services().sessions.open(request.cookies[COOKIE])
        if session is not None:
            return await _of_session(session)
    if services().settings.config.ui.public_read:
        return Viewer(name="", public=True)
    raise NotAuthenticated("log in first")


async def _of_session(session: Session) -> Viewer:
    sessions = services().sessions
    granted = sessions.granted_to(session)
    grant = granted.get(session.owner)
    return Viewer(
        name=session.name,
        admin=session.admin,
        auditor=session.auditor,
        owner=session.owner,
        scope=session.scope,
        session=session,
        purpose=sessions.purpose_of(session),
        token=sessions.token_of(session) if session.proof is Proof.TOKEN else None,
        form_token=await sessions.form_token(session.id),
        others=[owner for owner in granted if owner != session.owner],
        names=grant.names if grant else (),
        leads=sessions.leads(session),
    )
