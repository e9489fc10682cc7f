"""The key ID of EAB credentials, which names the token and the SSO user who obtained the credentials.

The HMAC key is derived from the key ID. So an account learns its origin at registration, although no EAB credentials
are stored. Credentials that were obtained with the token itself or with an admin API key have the token's ID alone.
"""

from __future__ import annotations

import re

import msgspec

from acme_manager.domain.access.origin import SSO_ACTOR_PREFIX, CreatorRole, CredentialOrigin
from acme_manager.domain.access.token import Token

_LETTER_BY_ROLE = {CreatorRole.ADMINISTRATOR: "a", CreatorRole.MEMBER: "m"}
_PERSONAL_KEY_ID = re.compile(
    r"(?P<token_id>.+)_by_(?P<role>[am])(?P<user>(?:[0-9a-f]{2})+)(?:_r(?P<revision>[0-9]{1,9}))?"
)


class EabKeyId(msgspec.Struct, frozen=True):
    """A parsed key ID. Without `sso_user`, the credentials belong to the holder of the token's secret.

    `user_revision` changes with each offboarding and readmission, so that earlier credentials never work again.
    """

    token_id: str
    sso_user: str = ""
    role: CreatorRole = CreatorRole.ADMINISTRATOR
    user_revision: int = 0

    @classmethod
    def parse(cls, text: str) -> EabKeyId:
        """Parse what a client has sent. A text in any other form is taken for a token's ID."""
        match = _PERSONAL_KEY_ID.fullmatch(text)
        if match is None:
            return cls(text)
        role = next(role for role, letter in _LETTER_BY_ROLE.items() if letter == match["role"])
        sso_user = bytes.fromhex(match["user"]).decode(errors="replace")
        return cls(match["token_id"], sso_user, role, int(match["revision"] or 0))

    @property
    def text(self) -> str:
        """The key ID as clients send it."""
        if not self.sso_user:
            return self.token_id
        revision_suffix = f"_r{self.user_revision}" if self.user_revision else ""
        return f"{self.token_id}_by_{_LETTER_BY_ROLE[self.role]}{self.sso_user.encode().hex()}{revision_suffix}"

    def get_account_origin(self, token: Token) -> CredentialOrigin:
        """Return the origin of the accounts that register with these credentials."""
        if not self.sso_user:
            origin = token.origin
        elif self.role is CreatorRole.MEMBER:
            origin = CredentialOrigin.for_member(self.sso_user, token.username)
        else:
            origin = CredentialOrigin.for_administrator(SSO_ACTOR_PREFIX + self.sso_user)
        return origin.with_parent(f"token {token.id}")
