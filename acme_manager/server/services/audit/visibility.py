"""Decides which audit entries a caller may see, by the identity of their subjects."""

from __future__ import annotations

import attrs

from acme_manager.domain.access.filter import CertificateAccessFilter, OwnerData
from acme_manager.domain.audit.certificates import may_be_about, parse_recorded_certificate
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.audit.search import get_approval_decision
from acme_manager.domain.certificates.certificate import SERVER_OWNER, Certificate
from acme_manager.domain.certificates.identity import has_derived_uid
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.audit.subjects import AuditSubjects


class AuditVisibility:
    """The view of one caller, for one search.

    A team does not see the entries of a deleted team with its name. A restricted token sees its own actions, the
    entries of the certificates that the token can read, and the decisions on approval requests for the token's names.
    """

    def __init__(self, subjects: AuditSubjects, access: CertificateAccessFilter, actor: str) -> None:
        self._subjects = subjects
        self._access = access
        self._access_by_names = attrs.evolve(access, keys=())
        self._actor = actor
        self._team = None if access.owner is None else subjects.identities.get(ObjectKind.TEAM, access.owner)

    def includes(self, entry: AuditRecord) -> bool:
        """Return True if the caller may see an entry of the caller's owner."""
        if entry.actor and entry.actor == self._actor:
            return True
        if self._team is not None and not self._team.includes_time(from_unix_milliseconds(entry.at)):
            return False
        if self._access.covers(OwnerData(entry.owner)):
            return True
        decision = get_approval_decision(entry, entry.owner)
        if decision is None:
            return self._covers_certificate(entry)
        name, issuer = decision
        return self._access.covers(Certificate(owner=entry.owner, issuer=issuer, domain=name))

    def _covers_certificate(self, entry: AuditRecord) -> bool:
        """Decide by the current certificate if the entry is about that certificate, otherwise by the recorded names."""
        current = self._subjects.get_certificate(entry.object)
        recorded = parse_recorded_certificate(entry)
        if current is not None and (
            current.ref.uid == entry.object_uid or may_be_about(entry, current.ref.uid, [current.key])
        ):
            # The certificate's predecessors may have the same derived UID.
            has_hidden_names = has_derived_uid(current) and recorded is not None and not self._access.covers(recorded)
            return self._access.covers(current) and not has_hidden_names
        if recorded is None or entry.owner == SERVER_OWNER:
            return False
        return self._access.covers(recorded) and (current is None or self._access_by_names.covers(recorded))
