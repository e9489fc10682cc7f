"""Computes the status of each reporting host, and the deployment state of its certificates."""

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
    """The deployment state of a certificate on a host. The severity is bad once clients get an expired certificate.

    `until` is the deadline for the deployment, or the expiry of the outdated or deleted certificate that is served.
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
    """A host's status according to its last report. The certificates with the worst state come first."""

    owner: str
    name: str
    version: str  # the agent's
    reported: datetime
    silent: bool  # offline: it has stopped reporting
    gone: bool  # can be dismissed; see `HostCatalogue.can_dismiss_host`
    redelivers: bool  # its agent can deliver certificates again on request
    doubled: bool  # two machines report under this name
    senders: Collection[str]  # the IDs of the tokens with which it reports
    certificates: Sequence[HostCertificate]
    foreign: Sequence[Foreign]  # unmanaged certificates that its services present
    undone: Sequence[str]  # manual steps that its agent has left, with the reasons
    crls: Sequence[HostCrl] = ()

    @property
    def trouble(self) -> str:
        """The key of an alert that concerns only this host."""
        return host_trouble(self.owner, self.name)

    @property
    def wrong(self) -> Sequence[HostCertificate]:
        """The certificates that need attention."""
        return [deployment for deployment in self.certificates if deployment.use.wrong]

    @property
    def deleted(self) -> Sequence[HostCertificate]:
        """The certificates that the host still serves although they were deleted on the server."""
        return [deployment for deployment in self.certificates if deployment.use is HostUse.DELETED]

    @property
    def blind(self) -> Sequence[HostCertificate]:
        """The certificates that a program reports as delivered, and that the agent can't verify."""
        unverified = (deployment for deployment in self.certificates if deployment.use is HostUse.UNSEEN)
        return [
            deployment for deployment in unverified if deployment.installed.unseen and not deployment.installed.check
        ]

    @property
    def expiring_crls(self) -> Sequence[HostCrl]:
        """The installed CRLs that expire soon or have expired."""
        return [crl for crl in self.crls if crl.expiring]

    @property
    def has_ours(self) -> bool:
        """Whether the host has a certificate or CRL of this owner: its agent may have another owner's token by now."""
        return bool(self.crls) or any(deployment.use is not HostUse.GONE for deployment in self.certificates)

    @property
    def needs_attention(self) -> bool:
        """Whether the host has any problem."""
        return any((self.silent, self.wrong, self.deleted, self.doubled, self.blind, self.undone, self.expiring_crls))

    @property
    def next_step(self) -> str:
        """The runbook's advice for the most urgent problem; empty if there is no problem."""
        if self.expiring_crls:
            return runbook()["host CRL"].advice
        other_problems = (
            ("deleted", self.deleted),
            ("undone", self.undone),
            ("twice", self.doubled),
            ("unseen", self.blind),
        )
        problems = [deployment.use.value for deployment in self.wrong]
        problems += [kind for kind, is_present in other_problems if is_present]
        if self.silent:
            return runbook()["silent"].advice
        return runbook()[problems[0]].advice if problems else ""

    @property
    def lacks_delivery(self) -> bool:
        """Whether the host is a destination that may lack a current certificate, and its agent can deliver again."""
        return (
            self.redelivers and not self.silent and any(deployment.use in _LACKING for deployment in self.certificates)
        )

    @property
    def tone(self) -> Tone:
        """The host's severity. An offline host's certificates don't count, because its report may be outdated."""
        if any(crl.expired for crl in self.crls):
            return Tone.BAD
        if self.silent:
            return Tone.WARN
        base_severity = Tone.WARN if self.doubled or self.undone or self.expiring_crls else Tone.GOOD
        return min(
            (base_severity, *(deployment.tone for deployment in self.certificates)), key=lambda severity: severity.rank
        )


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Hosts:
    """Computes host statuses by comparing the hosts' reports with the current certificates."""

    state: State
    catalogue: Catalogue
    reports: Reports
    plans: Plans
    clock: Clock

    async def all(self, access: Access) -> Sequence[Host]:
        """Return the visible hosts: hosts that need attention first, and among offline hosts the longest offline.

        A viewer who sees only some of an owner's certificates sees the hosts that have these certificates.
        """
        return await self._find(tuple(self.reports.all().values()), access)

    def covers(self, access: Access, owner: str, one: Installed) -> bool:
        """Return True if an installed certificate is visible. If the server lacks it, the reported names decide."""
        certificate = self.state.certificates.get(one.key(owner))
        if certificate is None and not one.domain:
            return True
        return access.covers(
            certificate or Certificate(owner=owner, issuer=one.issuer, domain=one.domain, name=one.name)
        )

    async def wrong(self, access: Access) -> Sequence[Host]:
        """Return only the hosts that need attention. Thousands of healthy hosts don't slow this down."""
        ids = [
            *await self.catalogue.behind(access),
            *map(CertificateId.from_key, self.reports.certificates() - self.state.certificates.keys()),
        ]
        candidates = {host.key: host for certificate_id in ids for host, _ in self.reports.of(certificate_id)}
        candidates |= {
            host.key: host for host in (*self.reports.silent(), *self.reports.doubled(), *self.reports.undone())
        }
        now = self.clock.now()
        async for host in Gently(self.reports.with_crls()):
            if has_expiring_crl(host, now):
                candidates[host.key] = host
        hosts = await self._find(tuple(candidates.values()), access)
        return [host for host in hosts if host.needs_attention]

    async def _find(self, reports: Collection[HostReport], access: Access) -> Sequence[Host]:
        hosts = [self._host(report, access) async for report in Gently(reports) if access.owner in {None, report.owner}]
        return sorted((host for host in hosts if host.certificates or not access.limited), key=_urgency)

    def _host(self, host: HostReport, access: Access) -> Host:
        certificates = [
            self.use(host, installed)
            for installed in host.report.certificates
            for certificate in [self.state.certificates.get(installed.key(host.owner))]
            if not access.limited or (certificate is not None and access.covers(certificate))
        ]
        visible = [deployment.installed for deployment in certificates]
        return Host(
            owner=host.owner,
            name=host.report.host,
            version=host.report.version,
            reported=from_milliseconds(min(map(host.reported, visible), default=host.at)),
            silent=self.reports.is_silent(host, visible),
            gone=self.is_gone(host),
            redelivers=host.report.redelivers,
            doubled=self.reports.is_doubled(host),
            senders=tuple(host.senders),
            certificates=sorted(certificates, key=lambda deployment: (_USES.index(deployment.use), deployment.title)),
            foreign=() if access.limited else host.report.foreign,
            undone=() if access.limited else host.report.undone,
            crls=() if access.limited else crls_of(host, self.clock.now()),
        )

    def is_gone(self, host: HostReport) -> bool:
        """Return True if a host is offline, or all tokens that it has reported with are revoked."""
        revoked = host.senders and not any(map(self.state.tokens.get, host.senders))
        return bool(revoked) or self.reports.is_silent(host)

    def is_dismissed(self, trouble: str) -> bool:
        """Return True if an alert key belongs to a host that is no longer known."""
        owner, _, rest = trouble.removeprefix(HOST).partition("/")
        return trouble.startswith(HOST) and not self.reports.of_host(owner, rest.partition(" ")[0])

    def of(self, id: CertificateId) -> Sequence[tuple[HostReport, HostCertificate]]:
        """Return the hosts that report a certificate, each with its deployment state."""
        return [(host, self.use(host, installed)) for host, installed in self.reports.of(id)]

    def use(self, host: HostReport, installed: Installed) -> HostCertificate:
        """Return the deployment state of a certificate that a host has reported."""
        key = installed.key(host.owner)
        now = self.clock.now()
        served = installed.served
        until = None
        certificate = self.state.certificates.get(key)
        use = HostUse.GONE
        severity = Tone.QUIET
        if certificate is not None:
            use = self.reports.use_of(host, installed, certificate)
            lifetime = life_of(certificate)
            if use is HostUse.CURRENT:
                if lifetime is None or lifetime.end > now:
                    severity = Tone.GOOD
                else:
                    severity = Tone.BAD
                    until = lifetime.end
            if use.wrong:
                until = served.end if served and use.old else None
                facts = ConditionFacts(
                    life=lifetime, plan=self.plans.readable_plan(certificate, now), predecessor_end=until
                )
                severity = facts.tone_of_hosts(now)
                if not facts.is_behind(use, now):
                    use = HostUse.ARRIVING
                    severity = Tone.BUSY
                    until = facts.settled
        elif served is not None and shows_deleted(self.state, self.reports, host, installed):
            use = HostUse.DELETED
            until = served.end
            severity = Tone.WARN if served.ok and (until is None or until > now) else Tone.BAD
            due = requested_by(installed) or now
            if due > now:
                use = HostUse.ARRIVING
                severity = Tone.BUSY
                until = due
        certificate_id = CertificateId.from_key(key)
        return HostCertificate(
            id=certificate_id,
            title=title_of(certificate or certificate_id),
            installed=installed,
            use=use,
            tone=severity,
            until=until,
        )


def shows_deleted(state: State, reports: Reports, host: HostReport, installed: Installed) -> bool:
    """Return True if a service presents a deleted certificate that its host has not since got from another owner."""
    served = installed.served
    _, _, key_without_owner = installed.key(host.owner).partition("/")
    candidates = (state.certificates.get(f"{owner}/{key_without_owner}") for owner in state.certificates.owners())
    same_name = [certificate for certificate in candidates if certificate]
    if served is None or any(plain_serial(served.serial) in serials_of(certificate) for certificate in same_name):
        return False
    later_reports = (
        report
        for certificate in same_name
        for report in reports.of_host(certificate.owner, host.report.host)
        if report.at > host.at
    )
    return served.shown and not any(later_reports)


def requested_by(installed: Installed) -> datetime | None:
    """Return the time by which an agent requests a served certificate that the server lacks, or None if it won't.

    An agent requests an accidentally deleted certificate immediately, and an imported certificate once it is due.
    """
    end = installed.served.end if installed.listed and installed.served else None
    return end and end - _LATE


def host_trouble(owner: str, name: str) -> str:
    """Return the key of a host's alert."""
    return f"{HOST}{owner}/{name}"


HOST = "host "
_LATE = timedelta(days=14)  # this long before expiry, an agent should have requested a successor
_USES = list(HostUse)
_LACKING = {use for use in HostUse if use.wrong} | {HostUse.ARRIVING, HostUse.UNSEEN}


def _urgency(host: Host) -> tuple[object, ...]:
    return host.tone.rank, host.silent, -len(host.wrong), host.reported if host.silent else 0, host.name
