"""Where a credential came from: who obtained it, in which role, and from which other credential."""

from __future__ import annotations

import enum

import msgspec

from acme_manager.domain.audit import format_actor_name

SSO_ACTOR_PREFIX = "oidc "
"""The start of an SSO user's name in the audit log."""


class CreatorRole(enum.StrEnum):
    """The role in which a person has obtained a credential. Only administrators can grant restricted issuers."""

    ADMINISTRATOR = "administrator"
    MEMBER = "member"


class CredentialOrigin(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Who obtained a credential. Empty fields are omitted.

    - `creator`: the person or admin API key, as in the audit log; omitted if an earlier release did not record it.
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

    def with_parent(self, parent: str) -> CredentialOrigin:
        """Return the origin of a credential that the same person has derived from the credential `parent`."""
        return msgspec.structs.replace(self, parent=parent)


UNKNOWN_ADMINISTRATOR = CredentialOrigin(role=CreatorRole.ADMINISTRATOR)
