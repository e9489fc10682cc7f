"""Names for which several owners have certificates. That is allowed, if all of them know.

The leader notes each in the audit log, as an entry of the owner who had the name. Pages and messages tell of it from
there for a week.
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
    """A name that a certificate `had`, and that is in a `new` one of another owner, by their keys."""

    name: str
    had: str
    new: str


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SharedNames:
    """`renamed` are certificates that have just got new names, by key. Who has deleted one again still has its key."""

    base: Base
    audit: Audit
    renamed: dict[str, Certificate]

    async def run_once(self) -> dict[str, int]:
        """As the leader, note what owners don't know yet: one name for each certificate and owner."""
        new = [*self.renamed.values()]
        self.renamed.clear()
        found = await shared_names(self.base.state, new)
        for one in found:
            self.audit.note_own("certificate.share", one.had, detail=f"{one.name} {one.new}")
        return {"names": len(found)}

    def told(self) -> Iterator[tuple[SharedName, Trouble]]:
        """Yield those of the last week that were not revoked, with what the owner who had the name is told."""
        now = self.base.clock.now()
        there = self.base.state.certificates.get
        revoked = {one.object: one.at for one in self.audit.recent("certificate.revoke") if not one.refused}
        for entry in self.audit.recent("certificate.share"):
            (name, _, new), until = entry.detail.partition(" "), from_milliseconds(entry.at) + _TOLD
            if now < until and there(entry.object) and (there(new) or revoked.get(new, 0) < entry.at):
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
        """Return what is told to whoever `sees` the certificate that had the name, by its key."""
        return [trouble for one, trouble in self.told() if sees(one.had)]

    def of_new(self, key: str) -> Sequence[str]:
        """Return the names of a new certificate that other owners had."""
        return sorted({one.name for one, _ in self.told() if one.new == key})


async def shared_names(state: State, wanted: Collection[Certificate]) -> Sequence[SharedName]:
    """Return the names of these certificates that others have, or that others have below a wildcard of theirs."""
    by_name = defaultdict[str, list[Certificate]](list)
    for one in wanted:
        for name in _names(one):
            by_name[name].append(one)
    found = dict[tuple[str, str], SharedName]()  # by the new certificate, and the owner who had the name
    new_ones = {one.key for one in wanted}
    if by_name:
        async for had in state.certificates.each():
            for name in _names(had):
                for new in (*by_name.get(name, ()), *by_name.get(f"*.{name.partition('.')[2]}", ())):
                    later = had.key in new_ones and had.issued_at > new.issued_at
                    if had.owner not in {new.owner, OWNER} and not later:
                        found.setdefault((new.key, had.owner), SharedName(name=name, had=had.key, new=new.key))
    return list(found.values())


def _names(one: Certificate) -> Iterator[str]:
    return filter(None, map(str.strip, f"{one.domain},{one.san}".lower().split(",")))
