"""The key ID of EAB credentials, which names the token and the SSO user or invited user who obtained the credentials.

The HMAC key is derived from the key ID. So an account learns its origin at registration, although no EAB credentials
are stored. Credentials that were obtained with the token itself or with a configured key have the token's ID alone.
"""

from __future__ import annotations

import re

import msgspec

from acme_manager.domain.access.origin import API_KEY_ACTOR, CreatorRole, CredentialOrigin, Person
from acme_manager.domain.access.token import Token

_LETTER_BY_ROLE = {CreatorRole.ADMINISTRATOR: "a", CreatorRole.MEMBER: "m"}
_INVITED_USER_LETTER = "u"  # always an administrator
_PERSONAL_KEY_ID = re.compile(
    r"(?P<token_id>.+)_by_(?P<role>[amu])(?P<user>(?:[0-9a-f]{2})+)(?:_r(?P<revision>[0-9]{1,17}))?"
)


class EabKeyId(msgspec.Struct, frozen=True):
    """A parsed key ID. Without `person`, the credentials belong to the holder of the token's secret.

    `user_revision` changes with each offboarding and readmission, and with the key or role of an invited user, so that
    earlier credentials never work again.
    """

    token_id: str
    person: Person | None = None
    role: CreatorRole = CreatorRole.ADMINISTRATOR
    user_revision: int = 0

    @classmethod
    def parse(cls, text: str) -> EabKeyId:
        """Parse what a client has sent. A text in any other form is taken for a token's ID."""
        match = _PERSONAL_KEY_ID.fullmatch(text)
        if match is None:
            return cls(text)
        role = CreatorRole.MEMBER if match["role"] == _LETTER_BY_ROLE[CreatorRole.MEMBER] else CreatorRole.ADMINISTRATOR
        name = bytes.fromhex(match["user"]).decode(errors="replace")
        person = Person(name, has_api_key=match["role"] == _INVITED_USER_LETTER)
        return cls(match["token_id"], person, role, int(match["revision"] or 0))

    @property
    def text(self) -> str:
        """The key ID as clients send it."""
        if self.person is None:
            return self.token_id
        revision_suffix = f"_r{self.user_revision}" if self.user_revision else ""
        letter = _INVITED_USER_LETTER if self.person.has_api_key else _LETTER_BY_ROLE[self.role]
        return f"{self.token_id}_by_{letter}{self.person.name.encode().hex()}{revision_suffix}"

    def get_account_origin(self, token: Token) -> CredentialOrigin:
        """Return the origin of the accounts that register with these credentials."""
        if self.person is None:
            origin = token.origin
        elif self.role is CreatorRole.MEMBER:
            origin = CredentialOrigin.for_member(self.person.name, token.username)
        elif self.person.has_api_key:
            origin = CredentialOrigin.for_administrator(API_KEY_ACTOR, self.person.name)
        else:
            origin = CredentialOrigin.for_administrator(self.person.actor_name)
        return origin.with_parent(f"token {token.id}")
