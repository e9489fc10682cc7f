"""Where a credential came from: who obtained it, in which role, and from which other credential."""

from __future__ import annotations

import enum

import msgspec

from acme_manager.domain.audit.entries import format_actor_name

SSO_ACTOR_PREFIX = "oidc "
"""The start of an SSO user's name in the audit log."""
API_KEY_ACTOR = "API key"
"""The name of every admin API key in the audit log, where the key's purpose tells the keys apart."""
INSTALL_COMMAND_PARENT = "install command"
"""The start of the `parent` of a token that a host got at its enrollment."""


class CreatorRole(enum.StrEnum):
    """The role in which a person has obtained a credential. Only administrators can grant restricted issuers."""

    ADMINISTRATOR = "administrator"
    MEMBER = "member"


class CredentialOrigin(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Who obtained a credential. Empty fields are omitted.

    - `creator`: the person or admin API key, as in the audit log; omitted if unknown.
    - `sso_user`: the creator's username, if the creator was logged in with single sign-on.
    - `team`: the team for which a member acted.
    - `parent`: the credential that this credential was derived from, such as `token ID` or `install command ID`.
    """

    role: CreatorRole
    creator: str = ""
    sso_user: str = ""
    team: str = ""
    parent: str = ""

    @classmethod
    def for_administrator(cls, actor: str, purpose: str = "") -> CredentialOrigin:
        """Return the origin of what an administrator creates. The arguments are as in the audit log."""
        sso_user = actor.removeprefix(SSO_ACTOR_PREFIX) if actor.startswith(SSO_ACTOR_PREFIX) else ""
        return cls(role=CreatorRole.ADMINISTRATOR, creator=format_actor_name(actor, purpose), sso_user=sso_user)

    @classmethod
    def for_member(cls, sso_user: str, team: str) -> CredentialOrigin:
        """Return the origin of what a member of a team creates."""
        return cls(role=CreatorRole.MEMBER, creator=SSO_ACTOR_PREFIX + sso_user, sso_user=sso_user, team=team)

    @property
    def is_install_command(self) -> bool:
        """Whether an install command has delivered the secret, so that no person has seen the secret."""
        return self.parent.startswith(INSTALL_COMMAND_PARENT)

    def with_creator_of(self, successor: CredentialOrigin) -> CredentialOrigin:
        """Return the origin after a hand-over. The role stays, so that the credential gains no rights."""
        return msgspec.structs.replace(self, creator=successor.creator, sso_user=successor.sso_user)

    def with_parent(self, parent: str) -> CredentialOrigin:
        """Return the origin of a credential that the same person has derived from the credential `parent`."""
        return msgspec.structs.replace(self, parent=parent)


class Person(msgspec.Struct, frozen=True):
    """An SSO user by username, or the holder of an admin API key by the key's purpose. Names ignore case."""

    name: str
    has_api_key: bool = False

    @property
    def actor_name(self) -> str:
        """The person as the audit log and `CredentialOrigin.creator` show them."""
        return format_actor_name(API_KEY_ACTOR, self.name) if self.has_api_key else SSO_ACTOR_PREFIX + self.name

    def has_actor_name(self, actor_name: str) -> bool:
        """Return True if an actor, together with its purpose, is this person."""
        return actor_name.casefold() == self.actor_name.casefold()

    def has_obtained(self, origin: CredentialOrigin | None) -> bool:
        """Return True if the person obtained a credential with this origin."""
        return origin is not None and self.has_actor_name(origin.creator)


UNKNOWN_ADMINISTRATOR = CredentialOrigin(role=CreatorRole.ADMINISTRATOR)
