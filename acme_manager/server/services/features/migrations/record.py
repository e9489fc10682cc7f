"""The stored form of a host migration."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta

import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.access.binding import BindingGrant
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, CertificateParams
from acme_manager.domain.hosts.migration import (
    HostProposal,
    MigrationState,
    OrderState,
    ProposedCertificate,
    SwitchOutcome,
)
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.server.services.access.install_commands import InstallCommandCreator, build_new_host_subject
from acme_manager.server.services.access.invitations import INVITATION_LIFETIME

# `Migration.last_step_at` subtracts these lifetimes from stored times, so changing them changes the storage format.
PROPOSAL_LIFETIME = timedelta(days=1)
CONFIRMATION_LIFETIME = timedelta(days=30)
_LABEL_ID_CHARACTERS = 12


class ReusableCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A managed certificate whose key the host would receive, as it was shown to the person who decides."""

    key: str
    uid: str
    names: tuple[str, ...]
    key_type: str


class Selection(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A selected certificate and its progress.

    `key` is the proposal's key. `certificate_key` is where the certificate is ordered or reused, and follows no rename.
    """

    key: str
    names: tuple[str, ...]
    certificate_key: str
    key_type: str = ""
    dns_challenge: str = ""
    route_names: tuple[str, ...] = ()
    reused_uid: str = ""
    issued_uid: str = ""  # of the ordered or reused certificate, once the order has succeeded
    order: OrderState = OrderState.NOT_ORDERED
    error: str = ""
    outcome: SwitchOutcome | None = None
    detail: str = ""
    is_used_up: bool = False  # the certificate was migrated or undone, so another order needs another confirmation

    @property
    def certificate_id(self) -> CertificateId:
        """The ID under which the certificate is ordered or reused."""
        return CertificateId.from_key(self.certificate_key)

    @property
    def is_abandoned(self) -> bool:
        """Whether the host has reported that it does not use the certificate."""
        return self.outcome in {SwitchOutcome.NOT_MIGRATED, SwitchOutcome.UNDONE}

    @property
    def can_get_other_id(self) -> bool:
        """Whether neither an order nor the host depends on the ID, so that the next order can use another ID."""
        if self.reused_uid or self.order is OrderState.ORDERING:
            return False
        return not self.issued_uid or self.is_abandoned


class Migration(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An install command without a certificate, with the host's proposal, the decision and the results."""

    id: str
    owner: str
    issuer: str
    expires_at: datetime
    has_team: bool = False
    given_names: tuple[tuple[str, ...], ...] = ()
    reusable: tuple[ReusableCertificate, ...] = ()
    host: str = ""
    machine_id: str = ""
    source: str = ""  # the address from which the proposal came
    secret_hash: str = ""
    proposal: HostProposal = HostProposal()
    missing_names: tuple[str, ...] = ()  # from DNS
    creator_fields: dict[str, str] = {}
    confirmer_fields: dict[str, str] = {}
    is_declined: bool = False
    selections: tuple[Selection, ...] = ()
    warnings: tuple[str, ...] = ()
    token_id: str = ""  # of the host; the token's revocation ends the migration
    legacy_grants: tuple[str, ...] = msgspec.field(default=(), name="granted_keys")  # only for `legacy_grants.py`

    @property
    def creator(self) -> InstallCommandCreator:
        """The person who has created the install command, and may therefore control the host."""
        return InstallCommandCreator.from_record_fields(self.creator_fields)

    @property
    def confirmer(self) -> InstallCommandCreator | None:
        """The person who has confirmed the selections."""
        return InstallCommandCreator.from_record_fields(self.confirmer_fields) if self.confirmer_fields else None

    @property
    def last_step_at(self) -> datetime:
        """The time of the confirmation, or else of the proposal, or else of the install command."""
        if self.confirmer_fields:
            return self.expires_at - CONFIRMATION_LIFETIME
        return self.expires_at - (PROPOSAL_LIFETIME if self.host else INVITATION_LIFETIME)

    @property
    def is_complete(self) -> bool:
        """Whether the host has migrated or undone every selected certificate, and can order nothing more."""
        return bool(self.selections) and all(selection.is_used_up for selection in self.selections)

    @property
    def state(self) -> MigrationState:
        """The progress."""
        if self.is_declined:
            return MigrationState.DECLINED
        if not self.host:
            return MigrationState.WAITING_FOR_HOST
        if not self.selections:
            return MigrationState.PROPOSED
        if all(selection.outcome for selection in self.selections):
            return MigrationState.FINISHED
        return MigrationState.CONFIRMED

    @property
    def audit_subject(self) -> Ref:
        """The host, for the audit log."""
        if not self.host:
            return build_new_host_subject(self.owner)
        return build_owned_subject(ObjectKind.HOST, self.owner, self.host)

    @property
    def sort_key(self) -> SortKey:
        """The place in a list, which never changes."""
        return self.host, self.id

    @property
    def _label(self) -> str:
        """Tells the ordered certificates from those that somebody else requests, also after a change of leader."""
        return f"migration={self.id[:_LABEL_ID_CHARACTERS]}"

    def build_request(self, selection: Selection) -> CertificateParams:
        """Return the request for a selected certificate."""
        return CertificateParams(
            issuer=self.issuer,
            name=selection.certificate_id.name,
            domain=selection.names[0],
            san=",".join(selection.names[1:]),
            key_type=selection.key_type,
            dns_challenge=selection.dns_challenge,
            reuse_key=self.get_proposed(selection.key).reuse_key,
            labels=self._label,
        )

    def build_planned_certificate(self, names: Sequence[str], dns_challenge: str = "") -> Certificate:
        """Return a certificate that is not ordered yet, for checks."""
        return Certificate(
            owner=self.owner, issuer=self.issuer, domain=names[0], san=",".join(names[1:]), dns_challenge=dns_challenge
        )

    def is_confirmed_certificate(self, selection: Selection, certificate: Certificate) -> bool:
        """Return True if a certificate is the one that the person has confirmed, with unchanged names and issuer."""
        if certificate.issuer != self.issuer or set(map(str, certificate.identifiers)) != set(selection.names):
            return False
        if selection.reused_uid:
            return certificate.ref.uid == selection.reused_uid
        return self.has_ordered(certificate)

    def has_ordered(self, certificate: Certificate) -> bool:
        """Return True if a certificate comes from an order of this migration."""
        return self._label in split_comma_list(certificate.labels)

    def find_reusable(self, names: Collection[str], key_type: str) -> ReusableCertificate | None:
        """Return the managed certificate with identical names and, unless that is empty, with this key type."""
        for certificate in self.reusable:
            if set(certificate.names) == set(names) and key_type in {"", certificate.key_type}:
                return certificate
        return None

    def get_proposed(self, key: str) -> ProposedCertificate:
        """Return a proposed certificate. Raises InvalidRequest."""
        for proposed in self.proposal.certificates:
            if proposed.key == key:
                return proposed
        raise InvalidRequest(f"the proposal has no certificate with the key '{key}': use a listed key", "keys")

    def get_selection(self, key: str) -> Selection:
        """Return a selected certificate. Raises InvalidRequest."""
        for selection in self.selections:
            if selection.key == key:
                return selection
        raise InvalidRequest(f"nobody has confirmed the certificate '{key}': send only selected certificates")

    def build_grant(self, selection: Selection) -> BindingGrant:
        """Return what a binding records about a selection. Selections keep their order after the confirmation."""
        keys = [listed.key for listed in self.selections]
        return BindingGrant(migration_id=self.id, position=keys.index(selection.key))

    def with_selections(self, changed: Iterable[Selection]) -> Migration:
        """Return the migration with new versions of some selections."""
        changed_by_key = {selection.key: selection for selection in changed}
        selections = tuple(changed_by_key.get(selection.key, selection) for selection in self.selections)
        return replace(self, selections=selections)
