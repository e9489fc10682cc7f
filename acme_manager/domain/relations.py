"""The ways in which a record can depend on an object. `services/impact/effects.py` says what actions do to each."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator, Mapping
from typing import Protocol, TypeVar

import attrs

from acme_manager.domain.access.patterns import escape_glob_pattern
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer

T = TypeVar("T")


class Relation(enum.Enum):
    """A kind of reference. Its name starts with the dependent, and ends with the object that is referred to."""

    ACME_CLIENT_HAS_CERTIFICATE = enum.auto()
    API_CLIENT_HAS_CERTIFICATE = enum.auto()
    ENDPOINT_EXPECTS_CERTIFICATE = enum.auto()
    ENDPOINT_SERVES_CERTIFICATE = enum.auto()
    HOST_HAS_CERTIFICATE = enum.auto()
    PERSON_HAS_CERTIFICATE = enum.auto()
    REQUEST_EDITS_CERTIFICATE = enum.auto()
    TOKEN_BOUND_TO_CERTIFICATE = enum.auto()

    ACCOUNT_BOUND_TO_TOKEN = enum.auto()
    API_CLIENT_USES_TOKEN = enum.auto()
    HOST_ENROLLED_WITH_TOKEN = enum.auto()
    HOST_REPORTS_WITH_TOKEN = enum.auto()
    REQUEST_SENT_WITH_TOKEN = enum.auto()

    ACCOUNT_OF_TEAM = enum.auto()
    APPROVAL_DECIDED_BY_TEAM = enum.auto()
    APPROVAL_OF_TEAM = enum.auto()
    CERTIFICATE_OF_TEAM = enum.auto()
    DELETED_CERTIFICATE_OF_TEAM = enum.auto()
    DNS_CREDENTIALS_RESERVED_FOR_TEAM = enum.auto()
    ENDPOINT_OF_TEAM = enum.auto()
    PENDING_CSR_OF_TEAM = enum.auto()
    INSTALL_COMMAND_OF_TEAM = enum.auto()
    TOKEN_OF_TEAM = enum.auto()

    ACME_CLIENT_ORDERS_FROM_ISSUER = enum.auto()
    APPROVAL_FOR_ISSUER = enum.auto()
    CERTIFICATE_RENEWED_BY_ISSUER = enum.auto()
    CERTIFICATE_SIGNED_BY_ISSUER = enum.auto()
    HOST_INSTALLS_CRLS_OF_ISSUER = enum.auto()
    OPERATION_MOVES_TO_ISSUER = enum.auto()
    REQUEST_FOR_ISSUER = enum.auto()
    SETTING_NAMES_ISSUER = enum.auto()
    TEAM_LIMITED_TO_ISSUER = enum.auto()
    TOKEN_LIMITED_TO_ISSUER = enum.auto()

    ACCOUNT_OBTAINED_BY_USER = enum.auto()
    TOKEN_OBTAINED_BY_USER = enum.auto()

    CERTIFICATE_ORDERED_BY_ACCOUNT = enum.auto()
    ENDPOINT_CHECKED_BY_HOST = enum.auto()
    SETTING_NAMES_DNS_CREDENTIALS = enum.auto()


class NameCollection(Protocol):
    """A collection of names. A single string fails the type check, because its `__contains__` takes only strings."""

    def __iter__(self) -> Iterator[str]: ...

    def __contains__(self, name: object, /) -> bool: ...


References = Mapping[Relation, Callable[[str, T], NameCollection | Iterator[str]]]
"""For each relation, a function that returns the names to which a key and its record refer. Empty names are skipped."""


def get_indexed_name(relation: Relation, name: str) -> str:
    """Return an object's name as a relation has it. Allowed issuers are patterns, which ignore case."""
    if relation in {Relation.TEAM_LIMITED_TO_ISSUER, Relation.TOKEN_LIMITED_TO_ISSUER}:
        return escape_glob_pattern(name).lower()
    return name


@attrs.frozen
class NotIndexed:
    """Declares why no preview looks up the records of a kind."""

    reason: str


STANDALONE = NotIndexed("The records refer to no other object")
HISTORY = NotIndexed("The records describe past events, and don't need the objects that they name")
UNFINISHED_WORK = NotIndexed("The leader checks the named objects again before it finishes the work")


def _iter_allowed_issuers(token: Token) -> Iterator[str]:
    if not token.has_copied_patterns:
        yield from map(str.lower, token.issuers)
    if token.sync_permission is not None:
        yield get_indexed_name(Relation.TOKEN_LIMITED_TO_ISSUER, token.sync_permission.issuer)


CERTIFICATE_REFERENCES: References[Certificate] = {
    Relation.ACME_CLIENT_HAS_CERTIFICATE: lambda key, certificate: (
        [key] if certificate.renewer is Renewer.CLIENT else []
    ),
    Relation.ACME_CLIENT_ORDERS_FROM_ISSUER: (  # the client's directory URL may have the name
        lambda _key, certificate: [certificate.issuer] if certificate.renewer is Renewer.CLIENT else []
    ),
    Relation.CERTIFICATE_OF_TEAM: lambda _key, certificate: [certificate.owner],
    Relation.CERTIFICATE_ORDERED_BY_ACCOUNT: lambda _key, certificate: [certificate.acme_account],
    Relation.CERTIFICATE_RENEWED_BY_ISSUER: lambda _key, certificate: [certificate.next_issuer],
    Relation.CERTIFICATE_SIGNED_BY_ISSUER: lambda _key, certificate: [certificate.actual_issuer],
}
TOKEN_REFERENCES: References[Token] = {
    Relation.HOST_ENROLLED_WITH_TOKEN: lambda key, token: [key] if token.rules.is_enrolled else [],
    Relation.TOKEN_BOUND_TO_CERTIFICATE: (  # by key and by UID
        lambda _key, token: (name for binding in token.bindings for name in (binding.key, binding.uid))
    ),
    Relation.TOKEN_LIMITED_TO_ISSUER: lambda _key, token: _iter_allowed_issuers(token),
    Relation.TOKEN_OBTAINED_BY_USER: (
        lambda _key, token: map(str.casefold, (token.creator, *token.provenance.enrolled_by))
    ),
    Relation.TOKEN_OF_TEAM: lambda _key, token: [token.username],
}
