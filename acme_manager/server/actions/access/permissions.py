"""Defines the caller's permissions, which API routes and web pages share."""

from __future__ import annotations

from collections.abc import Collection

import attrs
from msgspec.structs import replace

from acme_manager.common.config.model import ApiKey
from acme_manager.common.errors import (
    AdministratorsOnly,
    CertificateNotFound,
    MissingScope,
    NotAuthenticated,
    ReadOnlyRole,
)
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter, Owner
from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.access.session import LoginMethod, LoginSession, build_api_key_login
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Scope, Token
from acme_manager.domain.certificates.certificate import INTERNAL_TOKEN_HASH, CertificateId
from acme_manager.server.http_server.requests.auth import (
    has_bearer_authorization,
    refuse_report_only_token,
    require_any_token,
    require_api_key,
)
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.access.users.store import get_key_user_id, get_login_credential


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Viewer:
    """The user or API client that sends a request, with their permissions.

    An administrator can see and do everything, but needs a setting for keys. An owner sees only their own certificates.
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
    api_key: ApiKey | None = attrs.field(default=None, repr=False)  # the API key that an API client has sent
    form_token: str = attrs.field(default="", repr=False)
    other_owners: Collection[str] = ()  # the owners that the viewer can switch to
    names: tuple[str, ...] = ()  # name patterns that limit a viewer who has no token
    is_team_member: bool = False  # whether the owner is a team (domain/access/team.py) with the viewer as a member

    @classmethod
    def from_api_key(cls, api_key: ApiKey) -> Viewer:
        """Return the administrator who has an API key, or the auditor who has a read-only key."""
        return cls(
            name="administrator",
            admin=not api_key.read_only,
            auditor=api_key.read_only,
            purpose=api_key.purpose,
            api_key=api_key,
        )

    @classmethod
    def from_token(cls, token: Token) -> Viewer:
        """Return the owner who has a token."""
        return cls(name=token.username, owner=token.username, scope=token.scope, token=token, purpose=token.actor_label)

    @property
    def actor(self) -> str:
        """The name in the audit log."""
        if self.token is not None:
            return f"token {self.token.id}"
        return f"oidc {self.name}" if self.session and self.session.proof is LoginMethod.OIDC else "API key"

    @property
    def login(self) -> LoginSession | None:
        """The session, or a stand-in for the API key in the request, with which the access can be checked later."""
        if self.api_key is None:
            return self.session
        login = build_api_key_login(get_login_credential(self.api_key), current_services().clock.now())
        return replace(login, admin=self.admin, auditor=self.auditor, user_id=get_key_user_id(self.api_key))

    @property
    def origin(self) -> CredentialOrigin:
        """The origin of the credentials that the viewer creates as an administrator or as a team member."""
        if self.admin:
            return CredentialOrigin.for_administrator(self.actor, self.purpose)
        return CredentialOrigin.for_member(self.name, self.owner)

    @property
    def is_admin_or_auditor(self) -> bool:
        """Whether the viewer is an administrator or an auditor."""
        return self.admin or self.auditor

    @property
    def is_machine(self) -> bool:
        """Whether the viewer has the token of an agent or an ACME client."""
        return self.token is not None and not self.token.rules.may_be_person

    def can_name_places(self, owner: str) -> bool:
        """Return whether the viewer can say where downloaded files of an owner's certificates are installed."""
        return self.admin or (self.owner == owner and Scope.READ in self.scope and not self.is_machine)

    @property
    def sees_all(self) -> bool:
        """Whether the viewer can see the certificates of all owners."""
        return self.is_admin_or_auditor or self.public

    @property
    def can_read_audit_log(self) -> bool:
        """Whether the viewer can open the audit log. A token needs the scope `read`."""
        return not self.public and (self.token is None or Scope.READ.is_granted_by(self.token.scope))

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
        return self.read_access.covers(Owner(owner))

    def has_scope(self, scope: Scope, owner: str | None = None) -> bool:
        """Return whether the viewer has a scope, for that owner's certificates if one is given."""
        is_auditor_read = self.auditor and scope == Scope.READ
        return self.admin or is_auditor_read or (Scope(scope).is_granted_by(self.scope) and owner in {None, self.owner})

    def can_change_certificate(self, scope: Scope, id: CertificateId) -> bool:
        """Return whether the viewer has a scope for a certificate that their token's restrictions don't exclude."""
        return self.has_scope(scope, id.owner) and (
            not self.write_access.is_restricted
            or current_services().certificates.actions.is_visible(self.write_access, id.key)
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

    def require_admin_or_auditor(self) -> None:
        """Raise NotAuthenticated or AdministratorsOnly unless the viewer is an administrator or an auditor."""
        if not self.is_admin_or_auditor:
            self.require_admin()

    def can_manage_tokens(self, owner: str = "") -> bool:
        """Return whether the viewer may create tokens and enroll hosts for an owner, or for any owner by default."""
        return self.admin or (self.is_team_member and owner in {"", self.owner})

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
                scope=COMBINABLE_SCOPES,
            )
        return Token(
            id=self.actor,
            token_hash="-",  # noqa: S106
            username=self.owner,
            scope=self.scope,
            domains=self.names,
            limits_reading=True,
        )


def authenticate_api_caller(*, is_dry_run: bool = False) -> Viewer:
    """Return the caller of an API route, even if its token's only scope is `report`. A token takes precedence.

    Raises NotAuthenticated, and ReadOnlyRole for a write with a read-only key. `is_dry_run` marks a POST request that
    changes nothing.
    """
    if "X-API-Key" in current_request().headers and not has_bearer_authorization():
        return Viewer.from_api_key(require_api_key(is_dry_run=is_dry_run))
    return Viewer.from_token(require_any_token())


async def require_viewer(*, is_dry_run: bool = False) -> Viewer:
    """Return the caller of an API route, with the rights that it has in the web UI.

    Raises MissingScope for a token whose only scope is `report`, and the errors of `authenticate_api_caller`.
    """
    viewer = authenticate_api_caller(is_dry_run=is_dry_run)
    if viewer.token is not None:
        refuse_report_only_token(viewer.token)
    await current_services().certificates.actions.prepare_name_index(viewer.read_access)
    return viewer
