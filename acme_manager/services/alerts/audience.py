"""Describes who sees health and alerts: a viewer of the API or the web UI, or a receiver of notifications."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TypeVar

import attrs

from acme_manager.domain.access.approval import ApprovalParticipant
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.certificates.certificate import Certificate

T = TypeVar("T")

OwnerFilter = Callable[[str], bool]
"""Returns whether an owner's alerts are included."""


@attrs.frozen(kw_only=True, eq=False, repr=False)
class AlertAudience:
    """A viewer or a receiver. The default is an administrator who views everything.

    - `owner_filter`: None selects all owners.
    - `access`: the certificates that a viewer may see. A receiver sees all certificates of its owners.
    - `is_public`: an anonymous viewer, who sees only managed certificates and their hosts.
    - `only_token_id`: the only token that the viewer may know of; None for all tokens of the owners.
    - `participant`: the part in approvals of a viewer who is logged in.
    """

    owner_filter: OwnerFilter | None = None
    access: CertificateAccessFilter = ALL_CERTIFICATES
    is_receiver: bool = False
    is_public: bool = False
    only_token_id: str | None = None
    participant: ApprovalParticipant | None = None

    @property
    def sees_all(self) -> bool:
        """Whether the audience sees all owners."""
        return self.owner_filter is None

    @property
    def is_admin(self) -> bool:
        """Whether the audience sees what only administrators and auditors may see."""
        return self.sees_all and not self.is_public

    def covers(self, certificate: Certificate) -> bool:
        """Return True if the audience sees a certificate."""
        return (self.owner_filter is None or self.owner_filter(certificate.owner)) and self.access.covers(certificate)

    def select_by_owner(self, items_by_owner: Mapping[str, Sequence[T]]) -> Iterator[T]:
        """Yield the items of the audience's owners."""
        owners = items_by_owner if self.owner_filter is None else filter(self.owner_filter, items_by_owner)
        for owner in owners:
            yield from items_by_owner[owner]
