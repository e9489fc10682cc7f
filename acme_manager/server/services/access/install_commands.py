"""Records who created an install command, checks that person's access again, and lists and cancels open commands."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from operator import attrgetter

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import AccessDenied, Conflict, NotFound
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.access.restrictions import build_administrator_token
from acme_manager.domain.access.session import LoginSession, session_from_json, session_to_json
from acme_manager.domain.access.token import Token
from acme_manager.domain.audit.subjects import AuditSubject, build_owned_subject
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.access.invitations import TEAM_FIELD, Invitation, InvitationStore
from acme_manager.server.services.access.sessions.service import WebSessions


class InstallCommandCreator(msgspec.Struct, frozen=True, kw_only=True):
    """Who creates an install command. `actor` and `actor_purpose` are as in the audit log."""

    actor: str
    actor_purpose: str = ""
    login: LoginSession | None = None  # the credential that has to be valid when the command is used

    @classmethod
    def from_invitation(cls, invitation: Invitation) -> InstallCommandCreator:
        """Return who created an install command."""
        return cls.from_record_fields(invitation.record)

    @classmethod
    def from_record_fields(cls, fields: Mapping[str, str]) -> InstallCommandCreator:
        """Parse the result of `to_record_fields`. Missing fields are unknown."""
        login = session_from_json(json.loads(fields["login"])) if fields.get("login") else None
        return cls(actor=fields.get("actor", ""), actor_purpose=fields.get("actor_purpose", ""), login=login)

    @property
    def origin(self) -> CredentialOrigin:
        """The origin of what the creator grants. Earlier releases did not record the role."""
        if self.login is None or self.login.admin:
            return CredentialOrigin.for_administrator(self.actor, self.actor_purpose)
        return CredentialOrigin.for_member(self.login.name, self.login.owner)

    def to_record_fields(self) -> dict[str, str]:
        """Return the fields for the record of an invitation or a migration."""
        fields = {"actor": self.actor, "actor_purpose": self.actor_purpose}
        if self.login is not None:
            fields["login"] = json.dumps(session_to_json(replace(self.login, id="-")))
            if not self.login.admin:
                fields[TEAM_FIELD] = self.login.owner
        return fields


class OpenInstallCommand(msgspec.Struct, frozen=True, kw_only=True):
    """An install command that has not been used, cancelled or expired."""

    id: str
    owner: str
    certificate: CertificateId | None  # None if the host proposes its certificates, or gets only roots and CRLs
    trusted_issuer: str
    origin: CredentialOrigin
    expires_at: datetime
    is_permanently_refused: bool

    @property
    def certificate_key(self) -> str:
        """The key of the certificate; empty if the command has none."""
        return self.certificate.key if self.certificate else ""

    @property
    def title(self) -> str:
        """What the command installs."""
        if self.trusted_issuer:
            return f"the roots and CRLs of {self.trusted_issuer}"
        return self.certificate_key or "the sites of a new host"

    @property
    def audit_subject(self) -> AuditSubject:
        """The subject of the command's audit entries."""
        return self.certificate or build_new_host_subject(self.owner)

    @property
    def sort_key(self) -> SortKey:
        """The place in a list: the latest command first."""
        return -self.expires_at.timestamp(), self.id


def build_new_host_subject(owner: str) -> Ref:
    """Return the audit subject of an install command that has neither a certificate nor a host yet."""
    return build_owned_subject(ObjectKind.HOST, owner, "(new host)")


@attrs.frozen(kw_only=True, eq=False, repr=False)
class InstallCommands:
    """Manages the install commands that were created, but not used yet. Methods that wait raise storage errors."""

    invitations: InvitationStore
    sessions: WebSessions

    def require_authorized_creator(self, invitation: Invitation) -> None:
        """Raise AccessDenied unless the creator of a command may still enroll hosts. A logout changes nothing."""
        self.require_right_to_enroll(InstallCommandCreator.from_invitation(invitation))

    def require_right_to_enroll(self, creator: InstallCommandCreator) -> None:
        """Like `require_authorized_creator`, for a command that outlives its invitation."""
        if creator.login is not None and not self._may_enroll_hosts(creator.login):
            raise AccessDenied(
                "the install command no longer works, because the permissions of its creator were removed or "
                "changed: create a new install command"
            )

    def get_acting_token(self, person: InstallCommandCreator, owner: str) -> Token:
        """Return the current rights of a person who has confirmed a host's certificates. Raises AccessDenied."""
        login = person.login
        if login is None or not self._may_enroll_hosts(login):
            raise AccessDenied(
                "the confirmation no longer holds, because the permissions of the person who confirmed were removed "
                "or changed: create a new install command"
            )
        if login.admin:
            return build_administrator_token(owner, person.origin.creator)
        grant = self.sessions.get_granted_owners(login)[owner]
        return Token(
            id=person.actor,
            token_hash="-",  # noqa: S106 the token has no secret
            username=owner,
            scope=grant.scope,
            domains=grant.names,
            limits_reading=True,
        )

    def _may_enroll_hosts(self, login: LoginSession) -> bool:
        return self.sessions.is_credential_still_valid(login) and (login.admin or self.sessions.is_team_member(login))

    def _is_permanently_refused(self, invitation: Invitation) -> bool:
        """Return True if a command can never work again, because an invited user's former credential never returns.

        Other creators can regain their access, for example through a team's groups, so their commands stay cancellable.
        """
        login = InstallCommandCreator.from_invitation(invitation).login
        return login is not None and bool(login.user_id) and not self._may_enroll_hosts(login)

    async def list_open_commands(self) -> Sequence[OpenInstallCommand]:
        """Return the open commands of all owners, the latest first."""
        commands = [
            OpenInstallCommand(
                id=invitation.id,
                owner=invitation.sealed_payload.partition("/")[0],
                certificate=CertificateId.from_key(invitation.sealed_payload) if invitation.has_certificate else None,
                trusted_issuer=invitation.trusted_issuer,
                origin=InstallCommandCreator.from_invitation(invitation).origin,
                expires_at=datetime.fromisoformat(invitation.record["expires"]),
                is_permanently_refused=self._is_permanently_refused(invitation),
            )
            for invitation in await self.invitations.list_unused_invitations()
            if invitation.is_for_host
        ]
        return sorted(commands, key=attrgetter("sort_key"))

    async def list_ids_of_owner(self, owner: str) -> list[str]:
        """Return the IDs of the open commands for an owner's certificates."""
        return [command.id for command in await self.list_open_commands() if command.owner == owner]

    async def cancel_commands_of_owner(self, owner: str, by: str) -> None:
        """Cancel the open commands for an owner's certificates."""
        for command_id in await self.list_ids_of_owner(owner):
            with suppress(NotFound, Conflict):  # the command has just expired or been used
                await self.invitations.cancel_invitation(command_id, by)
