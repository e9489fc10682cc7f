"""The hosts that have reported, and how far each is with the certificates that it has."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import datetime, timedelta

import attrs
import msgspec

from acme_manager.domain.access import Access
from acme_manager.domain.bulk_operation import plain_serial
from acme_manager.domain.certificate import Certificate, CertificateId
from acme_manager.domain.condition import ConditionFacts, Tone
from acme_manager.domain.host_report import Foreign, HostUse, Installed
from acme_manager.domain.issued import serials_of
from acme_manager.domain.renewal_plan import life_of
from acme_manager.domain.runbook import runbook
from acme_manager.domain.times import from_milliseconds
from acme_manager.domain.titles import title_of
from acme_manager.ports.clock import Clock
from acme_manager.services.activity.host_reports import HostReport, Reports
from acme_manager.services.catalogue.catalogue import Catalogue
from acme_manager.services.catalogue.host_crls import HostCrl, crls_of, has_expiring_crl
from acme_manager.services.renewal.plans import Plans
from acme_manager.services.state.state import State
from acme_manager.util.concurrency import Gently


class HostCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that a host has. `tone` is bad once visitors must see an expired one.

    `until`: when it should have arrived, or when the old or deleted one expires that is served.
    """

    id: CertificateId
    title: str
    installed: Installed
    use: HostUse
    tone: Tone
    until: datetime | None = None

    @property
    def shown_as(self) -> HostUse:
        """The state to display. A destination whose first delivery failed serves no outdated certificate."""
        if self.use is HostUse.REFUSED and self.installed.never_delivered:
            return HostUse.NOT_SERVED
        return self.use


class Host(msgspec.Struct, frozen=True, kw_only=True):
    """A host by its last report, with the worst of its certificates first."""

    owner: str
    name: str
    version: str  # the agent's
    reported: datetime
    silent: bool
    gone: bool  # Hosts.is_gone
    redelivers: bool  # Report.redelivers
    doubled: bool  # two machines report under this name
    senders: Collection[str]  # the IDs of the tokens with which it reports
    certificates: Sequence[HostCertificate]
    foreign: Sequence[Foreign]  # that its services show, and nobody manages here
    undone: Sequence[str]  # what its agent leaves to people, and why
    crls: Sequence[HostCrl] = ()

    @property
    def trouble(self) -> str:
        """The key of a problem that only this host has (Trouble.key)."""
        return host_trouble(self.owner, self.name)

    @property
    def wrong(self) -> Sequence[HostCertificate]:
        """The certificates that need attention."""
        return [one for one in self.certificates if one.use.wrong]

    @property
    def deleted(self) -> Sequence[HostCertificate]:
        """The certificates that it serves although they were deleted here."""
        return [one for one in self.certificates if one.use is HostUse.DELETED]

    @property
    def blind(self) -> Sequence[HostCertificate]:
        """The certificates that it has got, as only a program says: the agent can't look."""
        found = (one for one in self.certificates if one.use is HostUse.UNSEEN)
        return [one for one in found if one.installed.unseen and not one.installed.check]

    @property
    def expiring_crls(self) -> Sequence[HostCrl]:
        """The installed CRLs that expire soon or have expired."""
        return [crl for crl in self.crls if crl.expiring]

    @property
    def has_ours(self) -> bool:
        """Whether it has something to do with us: its agent may have the token of another owner by now."""
        return bool(self.crls) or any(one.use is not HostUse.GONE for one in self.certificates)

    @property
    def needs_attention(self) -> bool:
        """Whether the host has any problem."""
        return any((self.silent, self.wrong, self.deleted, self.doubled, self.blind, self.undone, self.expiring_crls))

    @property
    def next_step(self) -> str:
        """What helps first, as the runbook has it; empty if nothing is wrong."""
        if self.expiring_crls:
            return runbook()["host CRL"].advice
        others = ("deleted", self.deleted), ("undone", self.undone), ("twice", self.doubled), ("unseen", self.blind)
        found = [*(one.use.value for one in self.wrong), *(kind for kind, there in others if there)]
        return runbook()["silent" if self.silent else found[0]].advice if self.silent or found else ""

    @property
    def lacks_delivery(self) -> bool:
        """Whether it is a destination that may lack a current certificate, and its agent can deliver again."""
        return self.redelivers and not self.silent and any(one.use in _LACKING for one in self.certificates)

    @property
    def tone(self) -> Tone:
        """How it is shown: what a silent host has said about certificates may be long over."""
        if any(crl.expired for crl in self.crls):
            return Tone.BAD
        if self.silent:
            return Tone.WARN
        least = Tone.WARN if self.doubled or self.undone or self.expiring_crls else Tone.GOOD
        return min((least, *(one.tone for one in self.certificates)), key=lambda tone: tone.rank)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Hosts:
    """What the reports mean, by the certificates that there are now."""

    state: State
    catalogue: Catalogue
    reports: Reports
    plans: Plans
    clock: Clock

    async def all(self, access: Access) -> Sequence[Host]:
        """Return the visible hosts: those that need attention first, and the longest silent before the others.

        Whoever sees only some certificates of an owner sees the hosts that have these.
        """
        return await self._find(tuple(self.reports.all().values()), access)

    def covers(self, access: Access, owner: str, one: Installed) -> bool:
        """Return whether an installed certificate is visible; one that this server does not have, by what it says."""
        known = self.state.certificates.get(one.key(owner))
        if known is None and not one.domain:
            return True
        return access.covers(known or Certificate(owner=owner, issuer=one.issuer, domain=one.domain, name=one.name))

    async def wrong(self, access: Access) -> Sequence[Host]:
        """Return only those that need attention. This takes no longer if there are thousands of others."""
        ids = [
            *await self.catalogue.behind(access),
            *map(CertificateId.from_key, self.reports.certificates() - self.state.certificates.keys()),
        ]
        behind = {host.key: host for id in ids for host, _ in self.reports.of(id)}
        behind |= {host.key: host for host in (*self.reports.silent(), *self.reports.doubled(), *self.reports.undone())}
        now = self.clock.now()
        async for host in Gently(self.reports.with_crls()):
            if has_expiring_crl(host, now):
                behind[host.key] = host
        found = await self._find(tuple(behind.values()), access)
        return [host for host in found if host.needs_attention]

    async def _find(self, reports: Collection[HostReport], access: Access) -> Sequence[Host]:
        found = [self._host(one, access) async for one in Gently(reports) if access.owner in {None, one.owner}]
        return sorted((host for host in found if host.certificates or not access.limited), key=_urgency)

    def _host(self, host: HostReport, access: Access) -> Host:
        certificates = [
            self.use(host, installed)
            for installed in host.report.certificates
            for known in [self.state.certificates.get(installed.key(host.owner))]
            if not access.limited or (known is not None and access.covers(known))
        ]
        shown = [one.installed for one in certificates]
        return Host(
            owner=host.owner,
            name=host.report.host,
            version=host.report.version,
            reported=from_milliseconds(min(map(host.reported, shown), default=host.at)),
            silent=self.reports.is_silent(host, shown),
            gone=self.is_gone(host),
            redelivers=host.report.redelivers,
            doubled=self.reports.is_doubled(host),
            senders=tuple(host.senders),
            certificates=sorted(certificates, key=lambda one: (_USES.index(one.use), one.title)),
            foreign=() if access.limited else host.report.foreign,
            undone=() if access.limited else host.report.undone,
            crls=() if access.limited else crls_of(host, self.clock.now()),
        )

    def is_gone(self, host: HostReport) -> bool:
        """Return whether it can be dismissed: it is silent, or all tokens that it has reported with are revoked."""
        revoked = host.senders and not any(map(self.state.tokens.get, host.senders))
        return bool(revoked) or self.reports.is_silent(host)

    def is_dismissed(self, trouble: str) -> bool:
        """Return whether a problem (Trouble.key) was that of a host which nobody knows any more."""
        owner, _, rest = trouble.removeprefix(HOST).partition("/")
        return trouble.startswith(HOST) and not self.reports.of_host(owner, rest.partition(" ")[0])

    def of(self, id: CertificateId) -> Sequence[tuple[HostReport, HostCertificate]]:
        """Return the hosts that report a certificate, and how each uses it."""
        return [(host, self.use(host, installed)) for host, installed in self.reports.of(id)]

    def use(self, host: HostReport, installed: Installed) -> HostCertificate:
        """Return how a host uses a certificate that it has reported."""
        key, now, served, until = installed.key(host.owner), self.clock.now(), installed.served, None
        known, use, tone = self.state.certificates.get(key), HostUse.GONE, Tone.QUIET
        if known is not None:
            use = self.reports.use_of(host, installed, known)
            life = life_of(known)
            if use is HostUse.CURRENT:
                tone, until = (Tone.GOOD, None) if life is None or life.end > now else (Tone.BAD, life.end)
            if use.wrong:
                until = served.end if served and use.old else None
                facts = ConditionFacts(life=life, plan=self.plans.readable_plan(known, now), predecessor_end=until)
                tone = facts.tone_of_hosts(now)
                if not facts.is_behind(use, now):
                    use, tone, until = HostUse.ARRIVING, Tone.BUSY, facts.settled
        elif served is not None and shows_deleted(self.state, self.reports, host, installed):
            use, until = HostUse.DELETED, served.end
            tone = Tone.WARN if served.ok and (until is None or until > now) else Tone.BAD
            if (due := requested_by(installed) or now) > now:
                use, tone, until = HostUse.ARRIVING, Tone.BUSY, due
        id = CertificateId.from_key(key)
        return HostCertificate(id=id, title=title_of(known or id), installed=installed, use=use, tone=tone, until=until)


def shows_deleted(state: State, reports: Reports, host: HostReport, installed: Installed) -> bool:
    """Return whether a service shows what was deleted here, and what its host has not got from another owner since."""
    served, (_, _, rest) = installed.served, installed.key(host.owner).partition("/")
    others = [one for owner in state.certificates.owners() if (one := state.certificates.get(f"{owner}/{rest}"))]
    if served is None or any(plain_serial(served.serial) in serials_of(one) for one in others):
        return False
    later = (one for other in others for one in reports.of_host(other.owner, host.report.host) if one.at > host.at)
    return served.shown and not any(later)


def requested_by(installed: Installed) -> datetime | None:
    """Return when an agent has requested a certificate that it serves and this server lacks; None: it will not.

    It requests what was deleted by mistake at once, and what it has imported from another program once that is due.
    """
    end = installed.served.end if installed.listed and installed.served else None
    return end and end - _LATE


def host_trouble(owner: str, name: str) -> str:
    """Return what the problem of a host is called."""
    return f"{HOST}{owner}/{name}"


HOST = "host "
_LATE = timedelta(days=14)  # before the end of a certificate, its agent should have requested another one
_USES = list(HostUse)
_LACKING = {one for one in HostUse if one.wrong} | {HostUse.ARRIVING, HostUse.UNSEEN}


def _urgency(host: Host) -> tuple[object, ...]:
    return host.tone.rank, host.silent, -len(host.wrong), host.reported if host.silent else 0, host.name
