"""Decides who may see the subject of a problem, and who may fix the problem."""

from __future__ import annotations

import enum
from collections.abc import Callable

import attrs
import msgspec

from acme_manager.domain.access.approval import ApprovalParticipant, ApprovalRequest
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter, Owner, ServedName
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.refs import ObjectKind, Ref

OwnerFilter = Callable[[str], bool]
"""Returns whether an owner's problems are included."""


class Visibility(enum.Enum):
    """Who sees a subject besides its owners."""

    EVERYONE = enum.auto()  # an owner's receiver is notified only of the consequences for that owner
    PUBLIC = enum.auto()  # administrators, auditors, and anonymous viewers under `ui.public_read`
    ADMINISTRATORS = enum.auto()  # and auditors
    TEAM_MEMBERS = enum.auto()  # like ADMINISTRATORS, but hidden from the owners' API tokens
    OWNERS_ONLY = enum.auto()


class Subject(msgspec.Struct, frozen=True, kw_only=True):
    """The object that has a problem.

    - `ref`: None for the installation as a whole. The owner in `ref` sees the problem, and may silence it.
    - `shared_with`: further owners who see the problem.
    - `resource`: what the restrictions of a viewer's token are compared with. A restricted token can't see a
      certificate without this field. For a summary of several certificates, such as a host's status, this is the
      filter that has selected the certificates: a token with other restrictions can't see the summary.
    """

    ref: Ref | None = None
    visibility: Visibility = Visibility.ADMINISTRATORS
    shared_with: tuple[str, ...] = ()
    resource: Certificate | ApprovalRequest | CertificateAccessFilter | tuple[Certificate | ServedName, ...] | None = (
        None
    )

    @property
    def owner(self) -> str:
        """The owner of the object; empty for objects of the whole installation."""
        return self.ref.owner if self.ref else ""

    @property
    def is_certificate(self) -> bool:
        """Whether the object is a managed certificate."""
        has_certificate_ref = self.ref is not None and self.ref.kind is ObjectKind.CERTIFICATE
        return has_certificate_ref or isinstance(self.resource, Certificate)

    @property
    def owners(self) -> tuple[str, ...]:
        """All owners who see the problem."""
        return (self.owner, *self.shared_with) if self.owner else self.shared_with


def _build_owner_filter(access: CertificateAccessFilter) -> OwnerFilter | None:
    if access.owner is None:
        return None
    return lambda owner: access.covers(Owner(owner))


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Reader:
    """A viewer, or a receiver of notifications. The default is an administrator who views everything.

    - `owner_filter`: None selects all owners. By default, the owners of `access`.
    - `access`: the certificates that a viewer may see. A receiver sees all certificates of its owners.
    - `is_admin`: the reader may change the installation, which an auditor may not.
    - `is_public`: an anonymous viewer.
    - `team`: the owner that the viewer manages as a team member.
    - `only_token_id`: the only token that the viewer may know of; None for all tokens of the owners.
    - `participant`: the part in approvals of a viewer who is logged in.
    """

    access: CertificateAccessFilter = ALL_CERTIFICATES
    owner_filter: OwnerFilter | None = attrs.Factory(lambda reader: _build_owner_filter(reader.access), takes_self=True)
    is_receiver: bool = False
    is_admin: bool = True
    is_public: bool = False
    team: str | None = None
    only_token_id: str | None = None
    participant: ApprovalParticipant | None = None

    @property
    def sees_all(self) -> bool:
        """Whether the reader sees all owners."""
        return self.owner_filter is None


ANY_OWNER = Reader(owner_filter=lambda _owner: False, is_admin=False)
"""Sees only what every owner sees. Texts that all readers share are written for this reader."""


def can_see(reader: Reader, subject: Subject) -> bool:
    """Return True if a reader may know of a subject's problems."""
    if subject.visibility is Visibility.EVERYONE:
        return True
    if reader.is_public:
        return subject.visibility is Visibility.PUBLIC
    if reader.owner_filter is None:
        return subject.visibility is not Visibility.OWNERS_ONLY
    if subject.visibility is Visibility.TEAM_MEMBERS and not (reader.is_receiver or reader.team):
        return False
    return any(map(reader.owner_filter, subject.owners)) and _passes_restrictions(reader, subject)


def can_fix(reader: Reader, subject: Subject) -> bool:
    """Return True if a reader is offered the fix for a cause. The page of the fix checks permissions itself."""
    return reader.is_admin or subject.owner == reader.team


def _passes_restrictions(reader: Reader, subject: Subject) -> bool:
    if subject.ref is not None and subject.ref.kind is ObjectKind.TOKEN:
        return reader.only_token_id in {None, subject.ref.name}
    if isinstance(subject.resource, ApprovalRequest):
        return reader.participant is None or reader.participant.may_view(subject.resource)
    if not reader.access.is_restricted:
        return True
    if subject.resource is None:
        return not subject.is_certificate
    if isinstance(subject.resource, CertificateAccessFilter):
        return subject.resource == reader.access
    resources = subject.resource if isinstance(subject.resource, tuple) else (subject.resource,)
    return all(map(reader.access.covers, resources))
