"""Detects names for which several owners have certificates. That is allowed, as long as all of them know.

The leader records each case in the audit log, under the owner who had the name first. Alerts and notifications are
derived from that entry for a week.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from datetime import timedelta

import attrs
import msgspec

from acme_manager.domain.alerts import Trouble
from acme_manager.domain.certificate import OWNER, Certificate, CertificateId
from acme_manager.domain.condition import Tone
from acme_manager.domain.times import from_milliseconds
from acme_manager.domain.titles import of_certificate
from acme_manager.services.audit.log import Audit
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.state.state import State

_TOLD = timedelta(days=7)


class SharedName(msgspec.Struct, frozen=True, kw_only=True):
    """A name of an existing certificate that also appears in a new certificate of another owner."""

    name: str
    had: str  # key of the existing certificate
    new: str  # key of the new certificate


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SharedNames:
    """Records and reports names that several owners share.

    `with_new_names` holds, by key, the certificates that have just received new names. They count even if they were
    deleted since, because their owner still has the private key.
    """

    base: Base
    audit: Audit
    renamed: dict[str, Certificate]

    async def run_once(self) -> dict[str, int]:
        """As the leader, audit the newly shared names: one name for each certificate and affected owner."""
        certificates = [*self.renamed.values()]
        self.renamed.clear()
        shared = await shared_names(self.base.state, certificates)
        for shared_name in shared:
            self.audit.note_own("certificate.share", shared_name.had, detail=f"{shared_name.name} {shared_name.new}")
        return {"names": len(shared)}

    def told(self) -> Iterator[tuple[SharedName, Trouble]]:
        """Yield the shared names of the last week that were not revoked, each with the alert for the first owner."""
        now = self.base.clock.now()
        get_certificate = self.base.state.certificates.get
        revoked_at = {
            revocation.object: revocation.at
            for revocation in self.audit.recent("certificate.revoke")
            if not revocation.refused
        }
        for entry in self.audit.recent("certificate.share"):
            name, _, new = entry.detail.partition(" ")
            until = from_milliseconds(entry.at) + _TOLD
            if (
                now < until
                and get_certificate(entry.object)
                and (get_certificate(new) or revoked_at.get(new, 0) < entry.at)
            ):
                yield (
                    SharedName(name=name, had=entry.object, new=new),
                    Trouble(
                        key=f"name {name} of {entry.object} in {new}",
                        tone=Tone.WARN,
                        title=f"{CertificateId.from_key(new).owner} also obtained a certificate for {name}",
                        detail=(
                            "Another owner now has a certificate for a name that you use. If that is not intended, "
                            "ask an administrator to revoke the new certificate and to restrict that owner's allowed "
                            "names on the Teams page."
                        ),
                        until=until,
                        page=of_certificate(CertificateId.from_key(entry.object)),
                    ),
                )

    def troubles(self, sees: Callable[[str], bool]) -> list[Trouble]:
        """Return the alerts for the existing certificates whose key `is_visible` accepts."""
        return [alert for shared_name, alert in self.told() if sees(shared_name.had)]

    def of_new(self, key: str) -> Sequence[str]:
        """Return the names of a new certificate that other owners had."""
        return sorted({shared_name.name for shared_name, _ in self.told() if shared_name.new == key})


async def shared_names(state: State, wanted: Collection[Certificate]) -> Sequence[SharedName]:
    """Return the names of other owners' certificates that these certificates cover, directly or by a wildcard."""
    by_name = defaultdict[str, list[Certificate]](list)
    for certificate in wanted:
        for name in _names(certificate):
            by_name[name].append(certificate)
    shared = dict[tuple[str, str], SharedName]()  # by the new certificate, and the owner who had the name
    new_keys = {certificate.key for certificate in wanted}
    if by_name:
        async for existing in state.certificates.each():
            for name in _names(existing):
                for new in (*by_name.get(name, ()), *by_name.get(f"*.{name.partition('.')[2]}", ())):
                    was_issued_later = existing.key in new_keys and existing.issued_at > new.issued_at
                    if existing.owner not in {new.owner, OWNER} and not was_issued_later:
                        shared.setdefault(
                            (new.key, existing.owner), SharedName(name=name, had=existing.key, new=new.key)
                        )
    return list(shared.values())


def _names(one: Certificate) -> Iterator[str]:
    return filter(None, map(str.strip, f"{one.domain},{one.san}".lower().split(",")))
