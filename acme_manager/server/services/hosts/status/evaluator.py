"""Computes the status of a reporting host, and the deployment state of its certificates."""

from __future__ import annotations

import enum
import operator
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime, timedelta
from operator import attrgetter

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.access.filter import CertificateAccessFilter, OwnerData
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.issued import list_current_and_previous_serials
from acme_manager.domain.certificates.titles import format_certificate_title
from acme_manager.domain.health.rollout import Rollout
from acme_manager.domain.health.status_labels import (
    CHAIN_NOT_SERVED_LABEL,
    EXPIRED_ON_HOST_LABEL,
    HOST_USE_LABELS,
    KEY_EXPOSED_ON_HOST_LABEL,
    NAME_NOT_COVERED_LABEL,
    REVOKED_ON_HOST_LABEL,
    UNTRUSTED_ON_HOST_LABEL,
)
from acme_manager.domain.hosts.automatic_sync import AUTOMATIC_SYNC_COMMAND
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode, ServiceFault
from acme_manager.domain.hosts.host_report import InstalledCertificate, UnmanagedCertificate, parse_delivering_host
from acme_manager.domain.hosts.migration import STOP_OLD_CLIENT_COMMAND
from acme_manager.domain.hosts.sites import SYNC_COMMAND, SiteStatus, sort_sites_by_urgency
from acme_manager.domain.renewal.plan import ValidityPeriod, get_validity_period
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry, iter_deployment_transition_times
from acme_manager.server.services.hosts.reports.visibility import is_certificate_visible, select_visible_certificates
from acme_manager.server.services.hosts.status.automatic_sync import AutomaticSyncStatus, evaluate_automatic_sync
from acme_manager.server.services.hosts.status.crls import HostCrl, list_most_urgent_crls
from acme_manager.server.services.hosts.status.refusal import Refusal, find_refusal
from acme_manager.server.services.hosts.status.sites import HostSite, HostSiteCertificate, add_automatic_sync
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.state.state import ClusterState


class HostState(enum.StrEnum):
    """The summary of a host's status, for filters and totals."""

    ATTENTION = "attention"
    OFFLINE = "offline"
    OK = "ok"


class HostDeployment(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a certificate on a host. The severity is bad if clients reject the version there.

    `until` is the deadline for the deployment, or the expiry of the outdated or deleted certificate that is served.
    """

    id: CertificateId
    title: str
    installed: InstalledCertificate
    use: HostDeploymentStatus
    severity: Severity = msgspec.field(name="tone")
    until: datetime | None = None
    revoked: bool = False  # the host still has a revoked version
    untrusted: bool = False  # the host has a version whose chain clients reject
    has_leaked_key: bool = False  # the host has an earlier version whose key is compromised
    has_agent_key: bool = False  # no other token can install the certificate
    is_leftover: bool = False  # of a removed site, so that no client gets the certificate from this host
    missing_names: tuple[str, ...] = ()  # that the server has left out of the current version
    services: Sequence[HostDeployment] = ()  # the state of each service, if several services use the certificate
    uncovered_names: Sequence[str] = ()  # that get the certificate from a site, although it does not cover them

    @property
    def service_name(self) -> str:
        """The name of the one service that this state describes; empty for several services, or an unknown service."""
        reported = self.installed.services
        return reported[0].name if len(reported) == 1 else ""

    def list_service_states(self) -> Sequence[HostDeployment]:
        """Return the states to display: one for each service, and the combined state if no service has that state."""
        if any(service.label == self.label for service in self.services):
            return self.services
        return (self, *self.services)

    @property
    def display_state(self) -> HostDeploymentStatus:
        """The state to display. A destination whose first delivery failed serves no outdated certificate."""
        if self.use is HostDeploymentStatus.REFUSED and self.installed.never_delivered:
            return HostDeploymentStatus.NOT_SERVED
        return self.use

    @property
    def label(self) -> str:
        """The label of the state."""
        if self.is_expired:
            return EXPIRED_ON_HOST_LABEL
        if self.has_leaked_key and not self.is_rejected:
            return KEY_EXPOSED_ON_HOST_LABEL
        if self.untrusted and not self.revoked:
            return UNTRUSTED_ON_HOST_LABEL
        if self.use is HostDeploymentStatus.CURRENT and self.installed.lacks_chain and not self.revoked:
            return CHAIN_NOT_SERVED_LABEL
        if self.uncovered_names and self.use in _SETTLED_STATES and not self.revoked:
            return NAME_NOT_COVERED_LABEL
        return REVOKED_ON_HOST_LABEL if self.revoked else HOST_USE_LABELS[self.display_state]

    @property
    def is_rejected(self) -> bool:
        """Whether the version on the host is revoked or untrusted."""
        return self.revoked or self.untrusted

    @property
    def is_served_without_chain(self) -> bool:
        """Whether a service presents a version of the certificate without a valid intermediate."""
        return self.installed.lacks_chain and self.use not in _MISSING_CERTIFICATE_STATES

    @property
    def runbook_key(self) -> str:
        """The runbook entry for a deployment with a problem."""
        return "revoked_in_use" if self.revoked and self.use is HostDeploymentStatus.DELETED else self.use.value

    @property
    def is_expired(self) -> bool:
        """Whether the host has an expired version, which may be the current version."""
        return self.is_expired_predecessor or (self.use is HostDeploymentStatus.CURRENT and self.until is not None)

    @property
    def is_expired_predecessor(self) -> bool:
        """Whether the host has an earlier version that has expired."""
        has_other_cause = self.is_rejected or self.has_leaked_key
        return self.display_state.is_outdated and self.severity is Severity.BAD and not has_other_cause

    @property
    def outages(self) -> tuple[str, ...]:
        """A name for each way in which clients fail because of a deployment that needs attention."""
        if self.use is HostDeploymentStatus.NOT_SERVED:
            served = self.installed.served
            sites = served.names_with_wrong_certificate if served else ()
            return tuple(f"{self.id.key} not served {site}" for site in sites or ("",))
        if self.is_rejected:
            return (f"{self.id.key} rejected",)
        return (f"{self.id.key} expired",) if self.is_expired_predecessor else ()

    @property
    def explaining_faults(self) -> Sequence[ServiceFault]:
        """The failing places, if services cause this state and the agent knows a fix; otherwise empty."""
        served = self.installed.served
        if served is None or self.use not in {HostDeploymentStatus.OLD_SERVED, HostDeploymentStatus.NOT_SERVED}:
            return ()
        return served.faults if any(fault.has_fix for fault in served.faults) else ()

    @property
    def sort_key(self) -> SortKey:
        """The place in a list: the worst status first."""
        return _URGENCY_RANKS[self.use], self.title, self.id.key


class HostStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A host's status according to its last report. The certificates with the worst state come first."""

    owner: str
    name: str
    version: str  # the agent's
    reported: datetime
    oldest_report_at: datetime  # earlier than `reported` if the latest report did not cover all certificates
    is_offline: bool  # all its agents have stopped reporting
    can_dismiss: bool  # see `HostEvaluator.can_dismiss_host`
    redelivers: bool  # its agent can deliver certificates again on request
    doubled: bool  # two machines report under this name
    senders: Collection[str]  # the IDs of the tokens with which it reports
    certificates: Sequence[HostDeployment]
    unreported: Sequence[HostDeployment]  # of an online host: lost in a rebuild, or their own agent has stopped
    unmanaged_certificates: Sequence[UnmanagedCertificate]  # that its services present
    manual_step_messages: Sequence[str]  # that its agent has left, with the reasons
    manual_steps: Sequence[ManualStep] = ()  # the facts about `manual_step_messages`
    crls: Sequence[HostCrl] = ()
    installs_crls: bool = False  # also if their state is unknown
    serves_expired_unmanaged: bool = False  # discovery raises the alert, unless the certificate is ignored
    disconnected_at: datetime | None = None  # since when its agent, which ran as a service, counts as gone
    runs_as_service: bool = False
    cloned_token_id: str = ""  # the token for a single host with which another machine reports too
    refusal: Refusal | None = None  # why the server does not accept the agent's token
    sites: Sequence[HostSite] | None = None  # the most urgent first; None if the agent has not reported its sites
    omitted_sites: int = 0
    automatic_sync: AutomaticSyncStatus | None = None  # None if automatic sync is off
    supports_automatic_sync: bool = False

    @property
    def alert_key(self) -> str:
        """The key of an alert that concerns only this host."""
        return build_host_alert_key(self.owner, self.name)

    @property
    def deployments_by_key(self) -> Mapping[str, HostDeployment]:
        """The deployments by certificate key; the worst one if the host reports a certificate twice."""
        return {deployment.id.key: deployment for deployment in reversed(self.certificates)}

    @property
    def old_client_hint(self) -> str:
        """How to stop the ACME clients that still renew replaced certificates; empty if no client does."""
        reported = (old for deployment in self.certificates for old in deployment.installed.old_clients)
        clients = sorted({old.client for old in reported if old.renews})
        if not clients:
            return ""
        return (
            f"The replaced certificates are still renewed by {format_truncated_name_list(clients)}. Once nothing needs "
            f"the old files or hooks, run `{STOP_OLD_CLIENT_COMMAND}` on the host."
        )

    @property
    def sync_hint(self) -> str:
        """The sentence that introduces the `sync` command; empty if the agent has not reported its sites."""
        if self.sites is None:
            return ""
        count = sum(site.needs_sync for site in self.sites)
        if not count and self.automatic_sync is not None:
            return "After you remove a site or a name, run this command on the host."
        if not count:
            return "After you add, change or remove a site, run this command on the host."
        sites = "1 site" if count == 1 else f"{count} sites"
        return f"To update the certificates of {sites}, run this command on the host."

    @property
    def sync_command(self) -> str:
        """The command that updates the certificates of the sites; empty if the agent has not reported its sites."""
        if self.sites is None:
            return ""
        is_files_only = self.automatic_sync is not None and self.automatic_sync.files_only
        return f"{SYNC_COMMAND} --files-only" if is_files_only else SYNC_COMMAND

    @property
    def automatic_sync_hint(self) -> str:
        """How to turn automatic sync on; empty if it is on, or if the agent can't sync automatically."""
        if self.sites is None or self.automatic_sync is not None or not self.supports_automatic_sync:
            return ""
        return f"To let the host add new sites and names automatically, run `{AUTOMATIC_SYNC_COMMAND}` there once."

    @property
    def delivering_host(self) -> str:
        """The host whose agent delivers to this destination; empty for an agent's own host."""
        return parse_delivering_host(self.version)

    @property
    def managed_deployments(self) -> Sequence[HostDeployment]:
        """The certificates without those that the server no longer has and no service serves."""
        return [deployment for deployment in self.certificates if deployment.use is not HostDeploymentStatus.GONE]

    @property
    def problem_deployments(self) -> Sequence[HostDeployment]:
        """The certificates that need attention."""
        return [deployment for deployment in self.certificates if deployment.use.needs_attention]

    @property
    def deployments_without_chain(self) -> Sequence[HostDeployment]:
        """The managed certificates that a service presents without a valid intermediate."""
        return [deployment for deployment in self.certificates if deployment.is_served_without_chain]

    @property
    def deleted(self) -> Sequence[HostDeployment]:
        """The certificates that the host still serves although they were deleted on the server."""
        return [deployment for deployment in self.certificates if deployment.use is HostDeploymentStatus.DELETED]

    @property
    def unverifiable_certificates(self) -> Sequence[HostDeployment]:
        """The certificates whose verification the agent reports as failed or incomplete."""
        unverified = (deployment for deployment in self.certificates if deployment.use is HostDeploymentStatus.UNSEEN)
        return [deployment for deployment in unverified if deployment.installed.unseen]

    @property
    def has_broken_web_server(self) -> bool:
        """Whether the configuration of a running web server no longer loads."""
        return any(step.code == ManualStepCode.WEB_SERVER_BROKEN for step in self.manual_steps)

    @property
    def failed_reloads(self) -> Sequence[ManualStep]:
        """The failed hooks of the host's certificates."""
        failed = [step for step in self.manual_steps if step.code == ManualStepCode.RELOAD_FAILED]
        identities = {deployment.installed.id_without_owner for deployment in self.certificates} if failed else ()
        return [step for step in failed if step.certificate in identities]

    @property
    def deployments_with_failed_reload(self) -> Sequence[HostDeployment]:
        """The certificates whose hook has failed."""
        identities = {step.certificate for step in self.failed_reloads}
        return [deployment for deployment in self.certificates if deployment.installed.id_without_owner in identities]

    def is_fault_of_deployment(self, step: ManualStep) -> bool:
        """Return True if a step only repeats a missing chain or a deletion, which has its own alert."""
        if step.code == ManualStepCode.MISSING_CHAIN:
            deployments = self.deployments_without_chain
        elif step.code == ManualStepCode.NOT_LISTED:
            deployments = self.deleted
        else:
            return False
        return any(step.certificate == deployment.installed.id_without_owner for deployment in deployments)

    @property
    def expiring_crls(self) -> Sequence[HostCrl]:
        """The installed CRLs that expire soon or have expired."""
        return [crl for crl in self.crls if crl.expiring]

    @property
    def has_managed_certificates(self) -> bool:
        """Whether the host has a certificate or CRL of this owner: its agent may have another owner's token by now."""
        return self.installs_crls or bool(self.managed_deployments)

    @property
    def has_only_trust_targets(self) -> bool:
        """Whether the host checks client certificates, and has no certificate of its own."""
        return self.installs_crls and not self.certificates

    @property
    def lacks_delivery(self) -> bool:
        """Whether the host is a destination that may lack a current certificate, and its agent can deliver again."""
        return (
            self.redelivers
            and not self.is_offline
            and any(deployment.use.is_unconfirmed for deployment in self.certificates)
        )


class CertificateFacts(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """The values of a certificate that are the same for all of its hosts."""

    key: str
    id: CertificateId
    certificate: Certificate
    title: str
    validity: ValidityPeriod | None


class RolloutSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate's deadlines for deployment, and the Unix times at which an outdated host's status can change."""

    rollout: Rollout
    transition_times: Sequence[float]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostEvaluator:
    """Computes host statuses by comparing the hosts' reports with the current certificates.

    Values that depend only on a certificate are cached, because many hosts need them at once.
    """

    state: ClusterState
    reports: HostReportRegistry
    plans: RenewalPlanner
    clock: Clock
    # The serial number and expiry of each discovered certificate that causes an outage. `HostIndexes` updates the set.
    expired_unmanaged: set[tuple[str, datetime]] = attrs.field(factory=set, init=False)
    # The keys of the certificates that no visitor gets. `HostIndexes` updates the set.
    unused_keys: set[str] = attrs.field(factory=set, init=False)
    _facts: dict[str, CertificateFacts] = attrs.field(factory=dict, init=False)
    _rollouts: dict[str, tuple[tuple[object, ...], RolloutSchedule]] = attrs.field(factory=dict, init=False)

    def get_facts(self, key: str) -> CertificateFacts | None:
        """Return the facts about the certificate with this key; None if the server has no such certificate."""
        certificate = self.state.certificates.get(key)
        if certificate is None:
            return None
        facts = self._facts.get(key)
        if facts is None or facts.certificate is not certificate:
            if len(self._facts) >= _MAX_CACHED_CERTIFICATES:
                self._facts.clear()
            facts = CertificateFacts(
                key=key,
                id=CertificateId.from_key(key),
                certificate=certificate,
                title=format_certificate_title(certificate),
                validity=get_validity_period(certificate),
            )
            self._facts[key] = facts
        return facts

    def get_schedule(self, facts: CertificateFacts) -> RolloutSchedule:
        """Return the deadlines for the hosts that don't serve a certificate yet."""
        inputs = (facts, self.state.renewals.get(facts.key), self.state.directives.open, self.plans.policy)
        cached = self._rollouts.get(facts.key)
        if cached is None or not all(map(operator.is_, cached[0], inputs)):
            if len(self._rollouts) >= _MAX_CACHED_CERTIFICATES:
                self._rollouts.clear()
            plan = self.plans.plan_renewal_or_none(facts.certificate, self.clock.now())
            rollout = Rollout(validity=facts.validity, plan=plan)
            deadlines = (rollout.deadline, rollout.predecessor_expires_at)
            times = (*iter_deployment_transition_times(facts.certificate), *(at.timestamp() for at in deadlines if at))
            cached = (inputs, RolloutSchedule(rollout=rollout, transition_times=times))
            self._rollouts[facts.key] = cached
        return cached[1]

    def select_visible(
        self, host: HostReport, access: CertificateAccessFilter
    ) -> tuple[InstalledCertificate, ...] | None:
        """Return a host's visible certificates; None if the host is not visible."""
        return select_visible_certificates(self.state, host, access)

    def evaluate_host(self, host: HostReport, access: CertificateAccessFilter) -> HostStatus | None:
        """Return a host's status; None if the host is not visible."""
        visible = self.select_visible(host, access)
        if visible is None:
            return None
        is_restricted = not access.covers(OwnerData(host.owner))
        certificates = [self.evaluate_deployment(host, installed) for installed in visible]
        certificates.sort(key=attrgetter("sort_key"))
        is_offline = self.reports.is_offline(host)
        refusal = self.find_refusal(host)
        automatic_sync = evaluate_automatic_sync(host, self.clock.now())
        sites = _list_sites(host, certificates, is_restricted=is_restricted, is_offline=is_offline)
        if sites and automatic_sync is not None:
            sites = add_automatic_sync(sites, host.report, automatic_sync)
        if is_restricted and automatic_sync is not None:  # the details name other sites
            automatic_sync = AutomaticSyncStatus(files_only=automatic_sync.files_only)
        return HostStatus(
            owner=host.owner,
            name=host.report.host,
            version=host.report.version,
            reported=from_unix_milliseconds(host.at),
            oldest_report_at=from_unix_milliseconds(host.get_oldest_report_time(visible)),
            is_offline=is_offline,
            disconnected_at=from_unix_milliseconds(host.disconnected_at) if host.disconnected_at else None,
            can_dismiss=self.can_dismiss_host(host),
            runs_as_service=host.keeps_stream or bool(host.disconnected_at),
            refusal=refusal,
            redelivers=host.report.redelivers,
            doubled=self.reports.is_duplicated(host),
            cloned_token_id=self._find_cloned_token(host),
            senders=tuple(host.senders),
            certificates=certificates,
            unreported=() if is_offline else self._select_unreported(host, certificates),
            unmanaged_certificates=() if is_restricted else host.report.foreign,
            manual_step_messages=() if is_restricted else host.report.undone,
            manual_steps=() if is_restricted else host.report.manual_steps,
            crls=() if is_restricted else list_most_urgent_crls(host, self.clock.now(), refusal),
            installs_crls=not is_restricted and bool(host.report.crls),
            serves_expired_unmanaged=not (is_restricted or is_offline) and self._serves_expired_unmanaged(host),
            sites=sites,
            automatic_sync=automatic_sync,
            supports_automatic_sync=host.report.holds_keys,  # both features came with the same release
            omitted_sites=0 if is_restricted else host.report.omitted_sites,
        )

    def _select_unreported(self, host: HostReport, deployments: Sequence[HostDeployment]) -> Sequence[HostDeployment]:
        """Return the deployments that only an offline or former agent of the host has reported."""
        if not host.earlier:
            return ()
        return [
            deployment
            for deployment in deployments
            if deployment.use is not HostDeploymentStatus.GONE
            and self.reports.is_offline(host, (deployment.installed,))
        ]

    def _find_cloned_token(self, host: HostReport) -> str:
        """Return the ID of a host's token if a clone uses the same token, and both agents are active."""
        has_active_clone = not all(map(self.can_dismiss_host, self.reports.machines.list_clones(host)))
        if host.machine is None or not has_active_clone or self.can_dismiss_host(host):
            return ""
        return host.machine.token_id

    def _serves_expired_unmanaged(self, host: HostReport) -> bool:
        return bool(self.expired_unmanaged) and any(
            (certificate.serial_number, certificate.end) in self.expired_unmanaged
            for certificate in host.report.foreign
        )

    def is_covered(self, owner: str, installed: InstalledCertificate, access: CertificateAccessFilter) -> bool:
        """Return True if a filter covers an installed certificate, as stored or else as the host reports it."""
        return is_certificate_visible(self.state, owner, installed, access)

    def can_dismiss_host(self, host: HostReport) -> bool:
        """Return True if a host is offline or disconnected, or its agent is refused."""
        return bool(self.find_refusal(host) or host.disconnected_at) or self.reports.is_offline(host)

    def find_refusal(self, host: HostReport) -> Refusal | None:
        """Return why a host's agent is refused now; None if the agent is not refused."""
        return find_refusal(host, self.state.tokens, self.clock.now())

    def evaluate_deployment(self, host: HostReport, installed: InstalledCertificate) -> HostDeployment:
        """Return the deployment state of a certificate that a host has reported, with the states of its services."""
        deployment = self._add_uncovered_names(host, self._evaluate_entry(host, installed))
        services = [self._evaluate_entry(host, entry) for entry in split_by_service(installed)]
        return replace(deployment, services=services) if services else deployment

    def _add_uncovered_names(self, host: HostReport, deployment: HostDeployment) -> HostDeployment:
        certificate = self.state.certificates.get(deployment.id.key) if host.report.sites else None
        names = self.reports.list_uncovered_names(host, deployment.installed, certificate) if certificate else ()
        if not names:
            return deployment
        severity = Severity.BAD if deployment.use in _SETTLED_STATES else deployment.severity
        return replace(deployment, uncovered_names=names, severity=severity)

    def _evaluate_entry(self, host: HostReport, installed: InstalledCertificate) -> HostDeployment:
        key = installed.build_certificate_key(host.owner)
        facts = self.get_facts(key)
        if facts is None:
            return self._evaluate_missing_certificate(host, installed, CertificateId.from_key(key))
        now = self.clock.now()
        use = self.reports.deployment_state(host, installed, facts.certificate)
        severity = Severity.QUIET
        until = None
        is_leftover = self.reports.is_leftover(host, installed)
        if use.is_outdated:
            revoked = self.reports.has_revoked_version(installed, facts.certificate)
            untrusted = self.reports.has_untrusted_version(installed, facts.certificate)
        else:
            revoked = not is_leftover and self.state.serials.look_up(installed.serial_number).is_revoked
            untrusted = not is_leftover and self.reports.is_serial_untrusted(installed.serial_number)
        has_leaked_key = use.is_outdated and self.reports.has_leaked_version(installed, facts.certificate)
        if revoked or untrusted or has_leaked_key:
            severity = Severity.BAD
        elif use is HostDeploymentStatus.CURRENT:
            if facts.validity is None or facts.validity.end > now:
                severity = Severity.BAD if installed.lacks_chain else Severity.GOOD
            else:
                severity = Severity.BAD
                until = facts.validity.end
        elif use is HostDeploymentStatus.ARRIVING:
            severity = Severity.BUSY
            until = installed.pending_deadline
        elif use.needs_attention:
            until = installed.expiry_in_use if use.is_outdated else None
            rollout = replace(self.get_schedule(facts).rollout, predecessor_end=until)
            if rollout.is_overdue(use, now):
                severity = rollout.rate_overdue_host(now)
            elif host.disconnected_at:  # no agent is deploying the certificate
                use = HostDeploymentStatus.UNSEEN
            else:
                use = HostDeploymentStatus.ARRIVING
                severity = Severity.BUSY
                until = rollout.deadline
        return HostDeployment(
            id=facts.id,
            title=facts.title,
            installed=installed,
            use=use,
            severity=severity,
            until=until,
            revoked=revoked,
            untrusted=untrusted,
            has_leaked_key=has_leaked_key,
            has_agent_key=bool(facts.certificate.key_token),
            is_leftover=is_leftover,
            missing_names=tuple(map(str, facts.certificate.missing_identifiers)),
        )

    def _evaluate_missing_certificate(
        self, host: HostReport, installed: InstalledCertificate, certificate_id: CertificateId
    ) -> HostDeployment:
        served = installed.served
        use = HostDeploymentStatus.GONE
        severity = Severity.QUIET
        until = None
        revoked = False
        if served is not None and serves_deleted_certificate(self.state, self.reports, host, installed):
            now = self.clock.now()
            use = HostDeploymentStatus.DELETED
            until = served.end
            severity = Severity.WARN if served.ok and (until is None or until > now) else Severity.BAD
            due = get_agent_request_deadline(installed) or now
            revoked = self.state.serials.look_up(served.serial_number).is_revoked
            if revoked:
                severity = Severity.BAD
                until = None
            elif due > now:
                use = HostDeploymentStatus.ARRIVING
                severity = Severity.BUSY
                until = due
        return HostDeployment(
            id=certificate_id,
            title=format_certificate_title(certificate_id),
            installed=installed,
            use=use,
            severity=severity,
            until=until,
            revoked=revoked,
        )


def _list_sites(
    host: HostReport, deployments: Sequence[HostDeployment], *, is_restricted: bool, is_offline: bool
) -> list[HostSite] | None:
    """Return a host's sites, if known. A restricted viewer sees only the sites of the visible `deployments`."""
    if host.report.sites is None:
        return None
    deployments_by_id = {deployment.installed.id_without_owner: deployment for deployment in deployments}
    sites = []
    for reported in sort_sites_by_urgency(host.report.sites):
        deployment = deployments_by_id.get(reported.certificate)
        if deployment is not None:
            exists = deployment.use not in {HostDeploymentStatus.GONE, HostDeploymentStatus.DELETED}
            certificate = HostSiteCertificate(id=deployment.id, title=deployment.title, exists=exists)
            uncovered = tuple(name for name in reported.uncovered_names if name in deployment.uncovered_names)
            has_missing_name = any(name in deployment.missing_names for name in reported.names)
            site = HostSite(
                reported=reported, certificate=certificate, uncovered_names=uncovered, has_missing_name=has_missing_name
            )
            sites.append(site)
        elif not is_restricted:
            has_current_fault = reported.status == SiteStatus.OWN_CERTIFICATE and not is_offline
            uncovered = reported.uncovered_names if has_current_fault else ()
            sites.append(HostSite(reported=reported, uncovered_names=uncovered))
    return sites


def split_by_service(installed: InstalledCertificate) -> Sequence[InstalledCertificate]:
    """Return an entry for each of several services, as if only that service used the certificate."""
    if len(installed.services) <= 1:
        return ()
    return [
        attrs.evolve(installed, check=service.check, served=service.served, unseen=service.unseen, services=(service,))
        for service in installed.services
    ]


def serves_deleted_certificate(
    state: ClusterState, reports: HostReportRegistry, host: HostReport, installed: InstalledCertificate
) -> bool:
    """Return True if a service presents a deleted certificate that its host has not since got from another owner."""
    served = installed.served
    _, _, key_without_owner = installed.build_certificate_key(host.owner).partition("/")
    candidates = (state.certificates.get(f"{owner}/{key_without_owner}") for owner in state.certificates.owners())
    same_name = [certificate for certificate in candidates if certificate]
    if served is None or any(
        served.serial_number in list_current_and_previous_serials(certificate) for certificate in same_name
    ):
        return False
    later_reports = (
        report
        for certificate in same_name
        for report in reports.reports_of_host(certificate.owner, host.report.host)
        if report.at > host.at
    )
    return (served.shown or served.lacks_name) and not any(later_reports)


def get_agent_request_deadline(installed: InstalledCertificate) -> datetime | None:
    """Return the time by which an agent requests a served certificate that the server lacks, or None if it won't.

    An agent requests an accidentally deleted certificate immediately, and an imported certificate once it is due.
    """
    end = installed.served.end if installed.listed and installed.served else None
    return end - _AGENT_REQUEST_MARGIN if end else None


def build_host_alert_key(owner: str, name: str) -> str:
    """Return the key of a host's alert."""
    return f"{_HOST_ALERT_PREFIX}{owner}/{name}"


def parse_host_alert_key(alert_key: str) -> str | None:
    """Return the key of the host that an alert is about; None if the alert is not about a single host."""
    if not alert_key.startswith(_HOST_ALERT_PREFIX):
        return None
    owner, _, rest = alert_key.removeprefix(_HOST_ALERT_PREFIX).partition("/")
    return f"{owner}/{rest.partition(' ')[0]}"


_HOST_ALERT_PREFIX = "host "
_MAX_CACHED_CERTIFICATES = 1000
_AGENT_REQUEST_MARGIN = timedelta(days=14)  # this long before expiry, an agent should have requested a successor
_URGENCY_RANKS = {use: rank for rank, use in enumerate(HostDeploymentStatus)}
_SETTLED_STATES = {HostDeploymentStatus.CURRENT, HostDeploymentStatus.INSTALLED, HostDeploymentStatus.UNSEEN}
_MISSING_CERTIFICATE_STATES = {HostDeploymentStatus.NOT_SERVED, HostDeploymentStatus.DELETED, HostDeploymentStatus.GONE}
