"""The viewer of a page, and their rights."""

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
    """An administrator sees and does everything, but can't get private keys; an owner sees only their own certificates.

    An `auditor` sees what administrators see, and does nothing but what they may do as an owner. If `ui.public_read` is
    set, everyone can see everything but change nothing: `public`.
    """

    name: str
    admin: bool = False
    auditor: bool = False
    public: bool = False
    owner: str = ""
    scope: tuple[Scope, ...] = ()
    session: Session | None = None  # None: the public, or a program that sends its token or key
    purpose: str = ""  # of the token or API key that they use
    token: Token | None = attrs.field(default=None, repr=False)  # the token that an owner logged in with, if any
    form_token: str = attrs.field(default="", repr=False)
    others: Collection[str] = ()  # the owners that they can change to
    names: tuple[str, ...] = ()  # patterns; the owner's certificates that they are limited to, without a token
    leads: bool = False  # whether they are a member of the team (domain/team.py) that the owner is

    @property
    def actor(self) -> str:
        """The name in the audit log."""
        if self.token is not None:
            return f"token {self.token.id}"
        return f"oidc {self.name}" if self.session and self.session.proof is Proof.OIDC else "API key"

    @property
    def oversees(self) -> bool:
        """Whether what only administrators see is shown."""
        return self.admin or self.auditor

    @property
    def sees_all(self) -> bool:
        """Whether all owners' certificates are shown."""
        return self.oversees or self.public

    @property
    def read_access(self) -> Access:
        """The certificates that are shown."""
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
        """Return whether that owner's data is shown."""
        return self.sees_all or owner == self.owner

    def may(self, scope: Scope, owner: str | None = None) -> bool:
        """Return whether the viewer has a scope, for that owner's certificates if one is given."""
        looks = self.auditor and scope == Scope.READ
        return self.admin or looks or (Scope(scope).given_by(self.scope) and owner in {None, self.owner})

    def may_change(self, scope: Scope, id: CertificateId) -> bool:
        """Return whether the viewer has a scope for a certificate, and no list of their token excludes it."""
        return self.may(scope, id.owner) and (
            not self.write_access.limited or services().certificates.sees(self.write_access, id.key)
        )

    def require(self, scope: Scope, owner: str, key: str) -> None:
        """Raise CertificateNotFound if it is another owner's, as if it didn't exist; NotAuthenticated; MissingScope."""
        if not self.sees(owner):
            raise CertificateNotFound(key)
        self.require_login()
        if not self.may(scope, owner):
            raise ReadOnly if self.auditor and owner != self.owner else MissingScope(scope)

    def require_login(self) -> None:
        """Raise NotAuthenticated for what the public does not see: who did what, and addresses within networks."""
        if self.public:
            raise NotAuthenticated("log in first")

    def require_admin(self) -> None:
        """Raise NotAuthenticated or AdministratorsOnly."""
        self.require_login()
        if not self.admin:
            raise ReadOnly if self.auditor else AdministratorsOnly

    def manages(self, owner: str = "") -> bool:
        """Return whether the viewer may let others in for an owner, or for any."""
        return self.admin or (self.leads and owner in {"", self.owner})

    def require_manager(self, owner: str) -> None:
        """Raise NotAuthenticated or AdministratorsOnly if they may not."""
        if not self.manages(owner):
            self.require_admin()

    def acting_for(self, owner: str) -> Token:
        """Return the caller for the services. Administrators have no token, so they get one with all scopes."""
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
    """Return who sent this request. Raises NotAuthenticated, and StorageUnavailable if sessions can't be opened."""
    if "viewer" not in g:
        g.seen = services().signals.mark  # before the page's data is read, so that it misses no change
        g.viewer = await _find()
        await services().certificates.prepare(g.viewer.read_access)
        request = current_request()
        request.owner = g.viewer.owner
        if not g.viewer.public:
            request.actor, request.purpose = g.viewer.actor, g.viewer.purpose
    return cast("Viewer", g.viewer)


async def find_overseer() -> Viewer:
    """Return the viewer, an administrator or an auditor. Raises NotAuthenticated, AdministratorsOnly."""
    viewer = await find_viewer()
    if not viewer.oversees:
        viewer.require_admin()
    return viewer


async def _find() -> Viewer:
    request, tokens = current_request(), services().tokens
    if key := request.headers.get("X-API-Key", ""):
        known = check_api_key(key)
        return Viewer(name="administrator", admin=not known.read_only, auditor=known.read_only, purpose=known.purpose)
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
    own = granted.get(session.owner)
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
        others=[one for one in granted if one != session.owner],
        names=own.names if own else (),
        leads=sessions.leads(session),
    )
