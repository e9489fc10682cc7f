"""The stored form of a host migration."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.access.binding import BindingGrant
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.certificates.certificate import REQUEST_FIELDS, Certificate, CertificateId, CertificateParams
from acme_manager.domain.hosts.key_exchange import CsrRequest, resolve_key_type
from acme_manager.domain.hosts.migration import (
    HostProposal,
    MigrationState,
    OrderState,
    ProposedCertificate,
    SwitchOutcome,
)
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.orders.http_challenge import STORED_BUILTIN
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.server.services.access.install_commands import InstallCommandCreator, build_new_host_subject
from acme_manager.server.services.access.invitations import INVITATION_LIFETIME
from acme_manager.server.services.features.migrations.sync_record import ChangedCertificate, Removal, SyncDetails

# `Migration.last_step_at` subtracts these lifetimes from stored times, so changing them changes the storage format.
PROPOSAL_LIFETIME = timedelta(days=1)
CONFIRMATION_LIFETIME = timedelta(days=30)
_LABEL_ID_CHARACTERS = 12
_MAX_WARNINGS = 200
_REPLACED_WARNING = "The host has replaced this proposal with a newer proposal."  # marks stored records: never reword


def _build_label(grant_id: str) -> str:
    """Return what tells a migration's certificates from those that others request, also after a change of leader."""
    return f"migration={grant_id[:_LABEL_ID_CHARACTERS]}"


def is_ordered_by(certificate: Certificate, grant_id: str) -> bool:
    """Return True if a certificate comes from an order of the migration with this `Migration.grant_id`."""
    return _build_label(grant_id) in split_comma_list(certificate.labels)


def list_certificate_names(certificate: Certificate) -> tuple[str, ...]:
    """Return a certificate's names as a proposal has them: the primary name comes first."""
    return tuple(map(str, certificate.identifiers))


def with_further_names(certificate: Certificate, names: Iterable[str]) -> Certificate:
    """Return a certificate that has gained names and kept its ID, for the check of an edit against limits."""
    _, *other_names = dict.fromkeys((*list_certificate_names(certificate), *names))
    return replace(certificate, san=",".join(other_names))


def _build_edit(current: Certificate, names: Sequence[str]) -> CertificateParams:
    settings = {field: getattr(current, field) for field in REQUEST_FIELDS}
    settings |= {"domain": names[0], "san": ",".join(names[1:])}
    return CertificateParams(**settings)


class ReusableCertificate(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A managed certificate that the host would receive, as it was shown to the person who decides.

    The host gets the certificate's key, or (`has_host_key`) a new version for a key of its own.
    """

    key: str
    uid: str
    names: tuple[str, ...]
    key_type: str
    has_host_key: bool = False


class SiblingCertificate(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A certificate whose names a host proposes, and whose key is on `host`.

    For exactly these names, the proposing host takes this certificate over, or gets its own with these settings.
    """

    key: str
    uid: str
    names: tuple[str, ...]
    host: str
    issuer: str
    key_type: str
    is_pinned: bool = False
    awaits_token: bool = False  # the install command of `host` has ordered the certificate, and still runs
    dns_challenge: str = ""
    http_challenge: str = ""
    profile: str = ""

    def as_reusable(self) -> ReusableCertificate:
        """Return the certificate as one that the host takes over."""
        return ReusableCertificate(
            key=self.key, uid=self.uid, names=self.names, key_type=self.key_type, has_host_key=True
        )


class Selection(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A selected certificate and its progress.

    `key` is the proposal's key. `certificate_key` is where the certificate is ordered or reused, and follows no rename.
    With `changed_uid`, that certificate gets the names.
    """

    key: str
    names: tuple[str, ...]
    certificate_key: str
    key_type: str = ""
    dns_challenge: str = ""
    needs_no_challenge: bool = False  # the host's permission orders from a private CA
    route_names: tuple[str, ...] = ()
    has_host_key: bool = False  # the order needs a CSR from the host; false for a change, whose order asks for one
    confirmed_key: str = ""  # the hash of the only key that may be ordered, whose TLSA record the person has seen
    reused_uid: str = ""
    changed_uid: str = ""
    has_changed_names: bool = False  # this selection, and not another edit, has changed the names; false after an undo
    issued_uid: str = ""  # of the ordered or reused certificate, once the order has succeeded
    order: OrderState = OrderState.NOT_ORDERED
    error: str = ""
    is_key_refused: bool = False
    outcome: SwitchOutcome | None = None
    detail: str = ""
    is_used_up: bool = False  # the certificate was migrated or undone, so another order needs another confirmation

    @property
    def certificate_id(self) -> CertificateId:
        """The ID under which the certificate is ordered or reused."""
        return CertificateId.from_key(self.certificate_key)

    @property
    def is_deployed(self) -> bool:
        """Whether the host has reported that its sites use the certificate."""
        return self.outcome is SwitchOutcome.MIGRATED

    @property
    def is_abandoned(self) -> bool:
        """Whether the host has reported that it does not use the certificate."""
        return self.outcome in {SwitchOutcome.NOT_MIGRATED, SwitchOutcome.UNDONE}

    @property
    def can_get_other_id(self) -> bool:
        """Whether neither an order nor the host depends on the ID, so that the next order can use another ID."""
        if self.reused_uid or self.changed_uid or self.order is OrderState.ORDERING:
            return False
        return not self.issued_uid or self.is_abandoned


class Migration(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An install command without a certificate, or a `sync`, with the host's proposal, the decision and the results.

    The creator of a sync is the host's token, which is also the confirmer if the sync uses the host's permission.
    """

    id: str
    owner: str
    issuer: str
    expires_at: datetime
    has_team: bool = False
    uses_server_keys: bool = False  # a person has chosen keys on the server for the whole host
    given_names: tuple[tuple[str, ...], ...] = ()
    reusable: tuple[ReusableCertificate, ...] = ()
    siblings: tuple[SiblingCertificate, ...] = ()
    splits: tuple[SiblingCertificate, ...] = ()  # each has its names spread over several proposed certificates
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
    dropped_names: tuple[str, ...] = ()  # that the confirming person has left out by name
    warnings: tuple[str, ...] = ()
    token_id: str = ""  # of the host; the token's revocation ends the migration
    sync_permission: SyncPermission | None = None  # which the install command grants together with the token
    sync_token_id: str = ""  # of the token that has received that permission
    legacy_grants: tuple[str, ...] = msgspec.field(default=(), name="granted_keys")  # only for the storage upgrade
    sync: SyncDetails | None = None

    @property
    def uses_permission(self) -> bool:
        """Whether the host's permission takes the place of a person's confirmation."""
        return self.sync is not None and self.sync.uses_permission

    @property
    def replaces_certificates(self) -> bool:
        """Whether a selected certificate, or else a proposed one, takes over from an old client or a trusted file."""
        selected = [self.get_proposed(selection.key) for selection in self.selections]
        return any(proposed.is_migration for proposed in selected or self.proposal.certificates)

    @property
    def is_replaced(self) -> bool:
        """Whether the host's newer request, and not a person, has declined the proposal."""
        return _REPLACED_WARNING in self.warnings

    @property
    def removals(self) -> tuple[Removal, ...]:
        """The certificates that the host has stopped installing."""
        return self.sync.removals if self.sync else ()

    @property
    def grant_id(self) -> str:
        """What stands for the migration in labels and bindings. No host can choose that ID."""
        return self.sync.grant_id if self.sync else self.id

    @property
    def key_token(self) -> str:
        """The `Certificate.key_token` of orders. Only the grant shows which token an install command's host uses."""
        return self.token_id if self.sync else self.id

    @property
    def restart_advice(self) -> str:
        """How to start again, as the end of an error message."""
        return f"run '{SYNC_COMMAND}' again" if self.sync else "create a new install command"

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
        if self.sync and self.sync.stays_open:
            return self.sync.created_at
        return self.expires_at - (PROPOSAL_LIFETIME if self.host else INVITATION_LIFETIME)

    @property
    def stays_open(self) -> bool:
        """Whether this is an undecided proposal whose expiry the host's requests postpone."""
        return bool(self.sync and self.sync.stays_open) and self.state is MigrationState.PROPOSED

    @property
    def only_enrolls(self) -> bool:
        """Whether a host without sites has run the install command, and asks only for its token."""
        return bool(self.host) and not (self.sync or self.proposal.certificates)

    @property
    def is_complete(self) -> bool:
        """Whether the host has migrated or undone every selected certificate, and can order nothing more."""
        if self.only_enrolls:
            return bool(self.confirmer_fields and self.token_id)
        return bool(self.selections or self.removals) and all(selection.is_used_up for selection in self.selections)

    @property
    def state(self) -> MigrationState:
        """The progress."""
        if self.is_declined:
            return MigrationState.DECLINED
        if not self.host:
            return MigrationState.WAITING_FOR_HOST
        if self.only_enrolls and self.confirmer_fields:
            return MigrationState.FINISHED if self.is_complete else MigrationState.CONFIRMED
        if not (self.selections or self.removals):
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

    def build_request(self, selection: Selection) -> CertificateParams:
        """Return the request for a selected certificate."""
        proposed = self.get_proposed(selection.key)
        sibling = self.find_sibling(proposed)
        params = CertificateParams(
            issuer=self.issuer,
            name=selection.certificate_id.name,
            domain=selection.names[0],
            san=",".join(selection.names[1:]),
            key_type=selection.key_type,
            dns_challenge=selection.dns_challenge,
            http_challenge=STORED_BUILTIN if self._requires_builtin_http01(selection) else "",
            reuse_key=proposed.reuse_key or bool(sibling and sibling.is_pinned),
            labels=_build_label(self.grant_id),
        )
        if sibling is None or sibling.issuer != self.issuer:
            return params
        params = attrs.evolve(params, profile=sibling.profile)
        if params.dns_challenge or params.http_challenge:
            return params
        return attrs.evolve(params, dns_challenge=sibling.dns_challenge, http_challenge=sibling.http_challenge)

    def _requires_builtin_http01(self, selection: Selection) -> bool:
        """Return True if an order must not use the issuer's default challenge, which may be DNS-01."""
        return self.uses_permission and not (selection.dns_challenge or selection.needs_no_challenge)

    def build_csr_request(self, selection: Selection) -> CsrRequest:
        """Return the CSR that the order of a selection with a host key needs."""
        return CsrRequest(id=selection.key, names=selection.names, key_type=resolve_key_type(selection.key_type))

    def build_update(self, selection: Selection, current: Certificate) -> CertificateParams:
        """Return the edit that gives a certificate the names of a selection."""
        params = _build_edit(current, selection.names)
        if self._requires_builtin_http01(selection):
            return attrs.evolve(params, dns_challenge="", http_challenge=STORED_BUILTIN)
        if selection.dns_challenge:
            return attrs.evolve(params, dns_challenge=selection.dns_challenge, http_challenge="")
        has_wildcard = any(name.startswith("*.") for name in selection.names)
        return attrs.evolve(params, http_challenge="") if has_wildcard else params

    def build_undo(self, selection: Selection, current: Certificate) -> CertificateParams:
        """Return the edit that gives a changed certificate its previous names and challenge."""
        changed = self.get_changed(selection.changed_uid)
        params = _build_edit(current, changed.names)
        return attrs.evolve(params, dns_challenge=changed.dns_challenge, http_challenge=changed.http_challenge)

    def build_planned_certificate(self, names: Sequence[str], dns_challenge: str = "") -> Certificate:
        """Return a certificate that is not ordered yet, for checks."""
        return Certificate(
            owner=self.owner, issuer=self.issuer, domain=names[0], san=",".join(names[1:]), dns_challenge=dns_challenge
        )

    def is_confirmed_certificate(self, selection: Selection, certificate: Certificate) -> bool:
        """Return True if a certificate is the one that the person has confirmed, with unchanged names and issuer."""
        if set(list_certificate_names(certificate)) != set(selection.names):
            return False
        if selection.changed_uid:
            return certificate.ref.uid == selection.changed_uid
        if certificate.issuer != self.issuer:
            return False
        if selection.reused_uid:
            return certificate.ref.uid == selection.reused_uid
        return self.has_ordered(certificate)

    def has_ordered(self, certificate: Certificate) -> bool:
        """Return True if a certificate comes from an order of this migration."""
        return is_ordered_by(certificate, self.grant_id)

    def find_reusable(self, names: Collection[str], key_type: str) -> ReusableCertificate | None:
        """Return the managed certificate with identical names and, unless that is empty, with this key type."""
        for certificate in self.reusable:
            is_offered = self.proposal.holds_keys or not certificate.has_host_key
            if is_offered and set(certificate.names) == set(names) and key_type in {"", certificate.key_type}:
                return certificate
        return None

    def find_reused(self, proposed: ProposedCertificate) -> ReusableCertificate | None:
        """Return the managed certificate that the host would get for a proposed certificate with all of its names."""
        return (
            None if self.find_changed(proposed.changed_uid) else self.find_reusable(proposed.names, proposed.key_type)
        )

    def find_sibling(self, proposed: ProposedCertificate) -> SiblingCertificate | None:
        """Return the certificate with a host's key and identical names that is most like a proposed certificate."""
        reused = self.find_reused(proposed)
        if proposed.changed_uid or not self.proposal.holds_keys or (reused and not reused.has_host_key):
            return None

        def rank(sibling: SiblingCertificate) -> tuple[bool, ...]:
            return (
                reused is not None and sibling.uid == reused.uid,
                sibling.uid == proposed.replaced_uid,
                proposed.key_type in {"", sibling.key_type},
                sibling.is_pinned,
                sibling.issuer == self.issuer,
            )

        matches = (sibling for sibling in self.siblings if set(sibling.names) == set(proposed.names))
        return max(matches, key=rank, default=None)

    def find_changed(self, uid: str) -> ChangedCertificate | None:
        """Return the certificate with this UID, if the host wants to change its names."""
        changed_certificates = self.sync.changed if self.sync else ()
        return next((changed for changed in changed_certificates if changed.uid == uid), None)

    def get_changed(self, uid: str) -> ChangedCertificate:
        """Return the certificate that a selection changes."""
        changed = self.find_changed(uid)
        assert changed is not None
        return changed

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
        return BindingGrant(migration_id=self.grant_id, position=keys.index(selection.key))

    def with_selections(self, changed: Iterable[Selection]) -> Migration:
        """Return the migration with new versions of some selections."""
        changed_by_key = {selection.key: selection for selection in changed}
        selections = tuple(changed_by_key.get(selection.key, selection) for selection in self.selections)
        return replace(self, selections=selections)

    def with_removal(self, changed: Removal) -> Migration:
        """Return the migration with a new version of a removal."""
        assert self.sync is not None
        removals = tuple(changed if removal.uid == changed.uid else removal for removal in self.removals)
        return replace(self, sync=replace(self.sync, removals=removals))

    def as_replaced(self) -> Migration:
        """Return the migration as declined in favor of the host's newer request."""
        return replace(self.with_warning(_REPLACED_WARNING), is_declined=True)

    def with_warning(self, warning: str) -> Migration:
        """Return the migration with a further warning. A host that repeats a failing request displaces the oldest."""
        warnings = tuple(dict.fromkeys((*self.warnings, warning)))
        return replace(self, warnings=warnings[-_MAX_WARNINGS:])
