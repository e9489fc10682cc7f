"""Detects names for which several owners have certificates. That is allowed, as long as all of them know.

The leader records each case in the audit log, under the owner who had the name first. Alerts and notifications are
derived from that entry for a week. The entry has the IDs of that time: the alert ends early if the first owner's
certificate is renamed, and outlasts a revocation of the other certificate under a new ID.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from datetime import timedelta

import attrs
import msgspec

from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.visibility import Subject, Visibility
from acme_manager.domain.certificates.certificate import SERVER_OWNER, Certificate, CertificateId, is_server_certificate
from acme_manager.domain.certificates.identity import is_same_certificate
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.domain.certificates.wildcards import get_covering_wildcard
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.state import ClusterState

_ALERT_DURATION = timedelta(days=7)


class SharedName(msgspec.Struct, frozen=True, kw_only=True):
    """A name of an existing certificate that also appears in a new certificate of another owner."""

    name: str
    existing_key: str  # key of the existing certificate
    new_key: str  # key of the new certificate


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SharedNameMonitor:
    """Records and reports names that several owners share.

    `with_new_names` holds, by key, the certificates that have just received new names. They count even if they were
    deleted since, because their owner still has the private key.
    """

    deps: NodeDeps
    audit: AuditLog
    with_new_names: dict[str, Certificate]

    async def run_once(self) -> dict[str, int]:
        """As the leader, audit the newly shared names: one name for each certificate and affected owner."""
        certificates = [*self.with_new_names.values()]
        self.with_new_names.clear()
        shared = await find_shared_names(self.deps.state, certificates)
        for shared_name in shared:
            self.audit.record_system_action(
                "certificate.share",
                CertificateId.from_key(shared_name.existing_key),
                detail=f"{shared_name.name} {shared_name.new_key}",
                shared_name=shared_name.name,
                shared_with=shared_name.new_key,
            )
        return {"names": len(shared)}

    def _iter_recent(self) -> Iterator[tuple[SharedName, Problem]]:
        """Yield the shared names of the last week that were not revoked, each with the first owner's problem."""
        now = self.deps.clock.now()
        get_certificate = self.deps.state.certificates.get
        revoked_at = {
            revocation.object: revocation.at
            for revocation in self.audit.recent_entries_for_action("certificate.revoke")
            if not revocation.refused
        }
        for entry in self.audit.recent_entries_for_action("certificate.share"):
            name = entry.shared_name
            new = entry.shared_with
            existing = get_certificate(entry.object)
            until = from_unix_milliseconds(entry.at) + _ALERT_DURATION
            if now < until and existing and (get_certificate(new) or revoked_at.get(new, 0) < entry.at):
                yield (
                    SharedName(name=name, existing_key=entry.object, new_key=new),
                    Problem(
                        key=f"name {name} of {entry.object} in {new}",
                        code="shared name",
                        subject=Subject(visibility=Visibility.PUBLIC, shared_with=(existing.owner,), resource=existing),
                        title=f"{CertificateId.from_key(new).owner} also obtained a certificate for {name}",
                        reason=f"The owner '{existing.owner}' already has a certificate for this name",
                        until=until,
                        fix=Fix(build_certificate_page_url(CertificateId.from_key(entry.object))),
                    ),
                )

    def find_problems(self) -> list[Problem]:
        """Return a problem for each certificate whose name another owner has recently obtained."""
        return [problem for _, problem in self._iter_recent()]

    def names_shared_by_new_certificate(self, key: str) -> Sequence[str]:
        """Return the names of a new certificate that other owners had."""
        return sorted({shared_name.name for shared_name, _ in self._iter_recent() if shared_name.new_key == key})


async def find_shared_names(state: ClusterState, certificates: Collection[Certificate]) -> Sequence[SharedName]:
    """Return the names of other owners' certificates that these certificates cover, directly or by a wildcard."""
    by_name = defaultdict[str, list[Certificate]](list)
    for certificate in certificates:
        if is_server_certificate(certificate):  # an administrator has set these names, and no other owner gets the key
            continue
        for name in _lowercase_names(certificate):
            by_name[name].append(certificate)
    shared = dict[tuple[str, str], SharedName]()  # by the new certificate, and the owner who had the name
    new_keys = {certificate.key for certificate in certificates}
    if by_name:
        async for existing in state.certificates.iter_records_cooperatively():
            for name in _lowercase_names(existing):
                for new in (*by_name.get(name, ()), *by_name.get(get_covering_wildcard(name), ())):
                    was_issued_later = existing.key in new_keys and existing.issued_at > new.issued_at
                    has_other_owner = existing.owner not in {new.owner, SERVER_OWNER}
                    if has_other_owner and not was_issued_later and not is_same_certificate(existing, new):
                        shared.setdefault(
                            (new.key, existing.owner), SharedName(name=name, existing_key=existing.key, new_key=new.key)
                        )
    return list(shared.values())


def _lowercase_names(certificate: Certificate) -> list[str]:
    return split_comma_list(f"{certificate.domain},{certificate.san}".lower())
