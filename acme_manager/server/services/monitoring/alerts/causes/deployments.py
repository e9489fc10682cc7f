"""Finds the causes of the problems that agents and endpoint checks report."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from acme_manager.domain.alerts.explanation import ISSUER_ALERT_PREFIX
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.certificates.serials import Serial
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.deployments.assumed import DownloadStatus
from acme_manager.domain.endpoints.automatic_rules import is_explained_by_site_host
from acme_manager.domain.endpoints.endpoint import HTTPS_PORT, AutomaticEndpoint, MonitoredEndpoint
from acme_manager.domain.endpoints.state import EndpointProblemCode
from acme_manager.domain.endpoints.status import EndpointStatus, build_endpoint_alert_key
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.health.condition_rules import URGENT_REPLACEMENT_CODES
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode, ServiceFaultCode
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.server.services.hosts.status.evaluator import HostDeployment, HostStatus
from acme_manager.server.services.hosts.status.faults import (
    AUTOMATIC_SYNC_CODES,
    STOPPED_AGENT_KINDS,
    HostFault,
    HostFaultKind,
)
from acme_manager.server.services.hosts.status.refusal import RefusalReason
from acme_manager.server.services.monitoring.alerts.causes.installation import InstallationCauses
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase
from acme_manager.server.services.monitoring.alerts.health.failed_renewal_tests import ClosedPort, PredictedFailure
from acme_manager.server.services.monitoring.alerts.health.renewal_blockers import TOKEN_ALERT_PREFIX
from acme_manager.server.services.monitoring.alerts.rules.missing_name_alerts import MissingNames

_OLD_VERSION_CAUSES = frozenset({ManualStepCode.RELOAD_FAILED, ManualStepCode.STALE_MOUNT})
# What an endpoint shows if it serves the current version of a certificate in this condition.
_ENDPOINT_SYMPTOMS = {
    ConditionCode.EXPIRED: {EndpointProblemCode.EXPIRING},
    ConditionCode.FAILING: {EndpointProblemCode.EXPIRING},
    ConditionCode.LATE: {EndpointProblemCode.EXPIRING},
    ConditionCode.PAUSED: {EndpointProblemCode.EXPIRING},
    ConditionCode.MANUAL_RENEWAL: {EndpointProblemCode.EXPIRING},
    ConditionCode.NO_ISSUER: {EndpointProblemCode.EXPIRING},
    ConditionCode.UNRENEWABLE: {EndpointProblemCode.EXPIRING},
    ConditionCode.WAITING: {EndpointProblemCode.EXPIRING},
    ConditionCode.REVOKED: {EndpointProblemCode.REJECTED, EndpointProblemCode.KEY_COMPROMISED},
    ConditionCode.UNTRUSTED: {EndpointProblemCode.REJECTED, EndpointProblemCode.UNTRUSTED},
    ConditionCode.KEY_DISCLOSED: {EndpointProblemCode.KEY_COMPROMISED},
}
_OLD_VERSION_SYMPTOMS = frozenset({EndpointProblemCode.OUTDATED, EndpointProblemCode.EXPIRING})
_NAME_MISMATCH_SYMPTOMS = frozenset({EndpointProblemCode.REJECTED, EndpointProblemCode.UNTRUSTED})
_LOST_ROUTE_FAULTS = frozenset({Http01Fault.NO_ROUTE, Http01Fault.REDIRECTED, Http01Fault.HOST_LOST_ROUTE})
_LOOPBACK_HOSTS = frozenset({"localhost", "127.0.0.1", "::1"})
_REJECTED_CODES = frozenset({ConditionCode.EXPIRED, ConditionCode.REVOKED, ConditionCode.UNTRUSTED})


class DeploymentCauses:
    """Add all problems first. Each `find` method returns the key of an active problem, or an empty string."""

    def __init__(self, installation: InstallationCauses) -> None:
        self._installation = installation
        self._certificates: dict[str, tuple[str, CertificateCase]] = {}  # with the problem's key, by certificate
        self._stopped_agents: dict[str, str] = {}  # by the host's alert key
        self._unreachable_agents: dict[tuple[str, str], str] = {}  # by owner and host name
        self._unreported: dict[tuple[str, str], str] = {}  # by the host's alert key and the certificate key
        self._manual_steps: dict[str, str] = {}  # by the host's alert key
        self._deployments = defaultdict[str, dict[str, Problem]](dict)  # by certificate key, then by host name
        self._missing_chains = defaultdict[str, dict[str, Problem]](dict)  # in the same way
        self._uncovered_names: dict[tuple[str, str], str] = {}  # by certificate key and name
        self._missing_names: dict[str, tuple[str, MissingNames]] = {}  # with the problem's key, by certificate
        self._reverts: dict[str, str] = {}  # by the host's alert key
        self._unadded_names: dict[tuple[str, str], str] = {}  # by owner and name
        self._stopped_hosts: dict[tuple[str, str], HostStatus] = {}  # by owner and name
        self._deletions: dict[str, str] = {}  # by certificate key
        self._downloads: dict[tuple[str, str], str] = {}  # by endpoint key and serial number
        self._unreachable_sites: dict[tuple[str, str], str] = {}  # by owner and name
        self._indexed_host: tuple[HostStatus, Mapping[str, HostDeployment]] | None = None

    def add_possible_cause(self, problem: Problem) -> None:
        """Index a problem of a certificate, a host, an endpoint or a downloaded file."""
        facts = problem.facts
        if isinstance(facts, CertificateCase):
            self._certificates[facts.id.key] = (problem.key, facts)
        elif isinstance(facts, MissingNames):
            self._missing_names[facts.certificate_key] = (problem.key, facts)
        elif isinstance(facts, DownloadStatus):
            self._downloads[facts.deployment.endpoint_key, facts.deployment.serial] = problem.key
        elif isinstance(facts, EndpointStatus):
            if problem.code == EndpointProblemCode.UNREACHABLE and facts.endpoint.port == HTTPS_PORT:
                self._unreachable_sites[facts.endpoint.owner, facts.endpoint.host] = problem.key
        elif isinstance(facts, HostFault):
            self._add_host_fault(problem, facts)

    def _add_host_fault(self, problem: Problem, facts: HostFault) -> None:
        if facts.kind is HostFaultKind.UNCOVERED_NAMES:
            for name in facts.names:
                self._uncovered_names.setdefault((facts.certificate_key, name), problem.key)
        elif facts.kind in AUTOMATIC_SYNC_CODES:
            self._unadded_names.update({(facts.host.owner, name): problem.key for name in facts.names})
            if facts.kind is HostFaultKind.SYNC_REVERTED:
                self._reverts[facts.host.alert_key] = problem.key
        else:
            self._add_host_problem(problem, facts)

    def _add_host_problem(self, problem: Problem, facts: HostFault) -> None:
        if facts.kind in STOPPED_AGENT_KINDS:
            self._stopped_agents[facts.host.alert_key] = problem.key
            self._stopped_hosts[facts.host.owner, facts.host.name] = facts.host
        if facts.kind in {HostFaultKind.OFFLINE, HostFaultKind.DISCONNECTED}:
            self._unreachable_agents[facts.host.owner, facts.host.name] = problem.key
        if facts.kind is HostFaultKind.UNREPORTED:
            for deployment in facts.host.unreported:
                self._unreported[facts.host.alert_key, deployment.id.key] = problem.key
        if facts.kind is HostFaultKind.MANUAL_STEPS:
            self._manual_steps[facts.host.alert_key] = problem.key
        if facts.kind is HostFaultKind.MISSING_CHAIN:
            self._missing_chains[facts.certificate_key][facts.host.name] = problem
        elif facts.certificate_key:
            self._deployments[facts.certificate_key][facts.host.name] = problem
        if facts.kind is HostFaultKind.DELETED:
            self._deletions.setdefault(facts.certificate_key, problem.key)

    def find_unreachable_agent(self, owner: str, host_name: str) -> str:
        """Return the problem of a host that no longer reports."""
        return self._unreachable_agents.get((owner, host_name), "")

    def find_stopped_agent(self, owner: str, host_name: str) -> str:
        """Return the problem of a host that no longer reports, or whose agent is refused."""
        host = self._stopped_hosts.get((owner, host_name))
        return self._stopped_agents[host.alert_key] if host else ""

    def find_closed_port_cause(self, facts: ClosedPort) -> str:
        """Return the problem that shows that the whole machine or web server is down, not only its port 80."""
        causes = [
            *(self.find_unreachable_agent(facts.owner, host_name) for host_name in facts.hosts),
            *(self._find_stopped_service(facts.certificate_key, host_name) for host_name in facts.hosts),
            *(self._unreachable_sites.get((facts.owner, name), "") for name in facts.names),
        ]
        return next(filter(None, causes), "")

    def find_lost_route_cause(self, owner: str, facts: PredictedFailure) -> str:
        """Return the reverted edits that have removed the challenge route of all names that fail a renewal test."""
        return self._find_revert(owner, facts.failure.runbook_key, facts.failure.names)

    def find_failed_order_cause(self, case: CertificateCase) -> str:
        """Return the reverted edits that have removed the challenge route of all names that the CA has rejected."""
        diagnosis = case.condition.diagnosis
        if diagnosis is None or case.condition.code in URGENT_REPLACEMENT_CODES:
            return ""
        return self._find_revert(case.id.owner, diagnosis.runbook_key, diagnosis.names)

    def _find_revert(self, owner: str, runbook_key: str, names: Iterable[str]) -> str:
        causes = {self._unadded_names.get((owner, name), "") for name in names}
        is_explained = runbook_key in _LOST_ROUTE_FAULTS and causes.issubset(self._reverts.values())
        return min(causes, default="") if is_explained else ""

    def _find_stopped_service(self, certificate_key: str, host_name: str) -> str:
        """Return the problem of a host whose agent gets no certificate at all from the certificate's service."""
        problem = self._deployments[certificate_key].get(host_name)
        if problem is None or not isinstance(problem.facts, HostFault):
            return ""
        served = self._get_deployment(problem.facts.host, certificate_key).installed.served
        is_stopped = served is not None and not served.shown and served.list_faults(ServiceFaultCode.OTHER)
        return problem.key if is_stopped else ""

    def find_host_cause(self, facts: HostFault) -> str:
        """Return the cause of a host's problem."""
        host = facts.host
        if facts.kind is HostFaultKind.REFUSED and host.refusal and host.refusal.reason is RefusalReason.EXPIRED:
            return self._installation.find_active(TOKEN_ALERT_PREFIX + host.refusal.token_id)
        if facts.kind is HostFaultKind.MANUAL_STEPS:  # one unexplained step keeps the problem a root
            causes = [self._find_manual_step_cause(host, step) for step in host.manual_steps]
            return causes[0] if all(causes) else ""
        if facts.kind is HostFaultKind.UNVERIFIABLE and host.has_broken_web_server:
            return self._manual_steps.get(host.alert_key, "")
        if facts.kind is HostFaultKind.CRL:
            stopped_agent = self._stopped_agents.get(host.alert_key)
            return stopped_agent or self._installation.find_active(ISSUER_ALERT_PREFIX + facts.details[0])
        if facts.kind in AUTOMATIC_SYNC_CODES:
            return self._find_automatic_sync_cause(facts)
        if facts.kind is HostFaultKind.OUTDATED:
            revert = self._reverts.get(host.alert_key) if facts.is_caused_by_revert else None
            cause = revert or self._find_missing_names(facts.certificate_key, facts.names)
            return cause or self._find_deployment_cause(host, facts.certificate_key)
        if facts.kind is HostFaultKind.MISSING_CHAIN:  # the certificate's own chain may have expired
            return self._find_rejected_certificate(self._get_deployment(host, facts.certificate_key))
        return ""

    def _find_missing_names(self, certificate_key: str, names: Sequence[str]) -> str:
        """Return the problem of a certificate whose current version lacks all these names."""
        if not names or certificate_key not in self._missing_names:
            return ""
        key, facts = self._missing_names[certificate_key]
        return key if all(is_name_covered(facts.names, name) for name in names) else ""

    def _find_automatic_sync_cause(self, facts: HostFault) -> str:
        host = facts.host
        if facts.kind in {HostFaultKind.SYNC_REVERTED, HostFaultKind.SYNC_OUTDATED_COPY}:  # only a person's edit helps
            return ""
        stopped_agent = self._stopped_agents.get(host.alert_key, "")
        if not stopped_agent and host.has_broken_web_server and facts.kind is not HostFaultKind.SYNC_FAILED:
            return self._manual_steps.get(host.alert_key, "")
        return stopped_agent

    def find_endpoint_cause(self, code: str, status: EndpointStatus) -> str:
        """Return the cause of an endpoint's problem, if one cause explains what all its addresses serve."""
        endpoint = status.endpoint
        if not isinstance(endpoint, AutomaticEndpoint):
            return self._find_cause_of_served_version(code, status)
        cause = self._find_site_host_problem(code, status, endpoint) or self._find_cause_of_served_version(code, status)
        return cause or self._find_stopped_site_host(code, status, endpoint)

    def _find_cause_of_served_version(self, code: str, status: EndpointStatus) -> str:
        if code == EndpointProblemCode.OUTDATED and status.endpoint.certificate in self._deletions:
            return self._deletions[status.endpoint.certificate]
        versions = {(served.managed, served.serial_number) for served in status.state.certificates}
        if len(versions) != 1:
            return ""
        certificate_key, serial = versions.pop()
        name = status.endpoint.requested_name
        mismatch = self._uncovered_names.get((certificate_key, name))
        mismatch = mismatch or self._find_missing_names(certificate_key, [name])
        mismatch = mismatch or self._unadded_names.get((status.endpoint.owner, name))
        if mismatch and code in _NAME_MISMATCH_SYMPTOMS:
            return mismatch
        return self._find_version_cause(code, status, certificate_key, serial)

    def _find_version_cause(self, code: str, status: EndpointStatus, certificate_key: str, serial: Serial) -> str:
        """Return the cause of the problem of an endpoint that serves only this version of a certificate."""
        if certificate_key in self._certificates:
            key, case = self._certificates[certificate_key]
            if _is_same_serial(serial, case.about.serial_number):
                return key if code in _ENDPOINT_SYMPTOMS.get(case.condition.code, ()) else ""
        if code not in _OLD_VERSION_SYMPTOMS:
            return ""
        outdated_download = self._downloads.get((status.endpoint.key, serial))
        cause = outdated_download or self._find_outdated_host(status.endpoint, certificate_key, serial)
        if not cause and code == EndpointProblemCode.EXPIRING:
            group = build_endpoint_alert_key(EndpointProblemCode.OUTDATED, status.endpoint.owner)
            return self._installation.find_active(f"{group} {status.endpoint.key}")
        return cause

    def _find_site_host_problem(self, code: str, status: EndpointStatus, endpoint: AutomaticEndpoint) -> str:
        """Return the faulty deployment on the host that has an automatic endpoint's site."""
        certificate_key = endpoint.source_certificate
        for problems in (self._deployments[certificate_key], self._missing_chains[certificate_key]):
            problem = problems.get(endpoint.site_host)
            if problem is not None and isinstance(problem.facts, HostFault):
                installed = self._get_deployment(problem.facts.host, certificate_key).installed
                if is_explained_by_site_host(code, status, installed):
                    return problem.key
        return ""

    def _find_stopped_site_host(self, code: str, status: EndpointStatus, endpoint: AutomaticEndpoint) -> str:
        """Return the offline, disconnected or refused host that has an automatic endpoint's site."""
        host = self._stopped_hosts.get((endpoint.owner, endpoint.site_host))
        deployment = host.deployments_by_key.get(endpoint.source_certificate) if host else None
        if host is None or deployment is None:
            return ""
        is_explained = is_explained_by_site_host(code, status, deployment.installed, is_agent_stopped=True)
        return self._stopped_agents[host.alert_key] if is_explained else ""

    def _find_outdated_host(self, endpoint: MonitoredEndpoint, certificate_key: str, serial: Serial) -> str:
        """Return the problem of the host that an endpoint's address names, if both serve the same old version.

        The version alone is no evidence, because any other machine may have a copy.
        """
        host_name = endpoint.agent if endpoint.host in _LOOPBACK_HOSTS else endpoint.host
        problems = self._deployments[certificate_key]
        problem = problems.get(host_name) or problems.get(host_name.partition(".")[0])
        if problem is None or not isinstance(problem.facts, HostFault):
            return ""
        served = self._get_deployment(problem.facts.host, certificate_key).installed.served
        return problem.key if served is not None and _is_same_serial(served.serial_number, serial) else ""

    def _find_deployment_cause(self, host: HostStatus, certificate_key: str) -> str:
        if host.refusal:  # no other repair can be delivered or verified
            return self._stopped_agents.get(host.alert_key, "")
        unreported = self._unreported.get((host.alert_key, certificate_key))
        if not (
            unreported
            or host.is_offline
            or host.disconnected_at
            or host.manual_step_messages
            or certificate_key in self._certificates
        ):
            return ""
        deployment = self._get_deployment(host, certificate_key)
        if deployment.installed.is_server_version_refused(host.manual_steps):
            return self._manual_steps.get(host.alert_key, "")
        identity = certificate_key.partition("/")[2]
        steps = [step for step in host.manual_steps if step.certificate == identity]
        if deployment.use is HostDeploymentStatus.NOT_INSTALLED:
            fetches = (step for step in steps if step.is_failed_fetch)
            return unreported or self._stopped_agents.get(host.alert_key) or self._find_failed_step(host, fetches)
        cause = self._find_rejected_certificate(deployment)
        if not cause and deployment.use is HostDeploymentStatus.OLD_SERVED:
            return self._find_failed_step(host, (step for step in steps if step.code in _OLD_VERSION_CAUSES))
        return cause

    def _find_rejected_certificate(self, deployment: HostDeployment) -> str:
        """Return the problem for which clients reject the current version, if the host serves that version."""
        certificate_key = deployment.id.key
        served = deployment.installed.served
        if served is None or served.lacks_name or certificate_key not in self._certificates:
            return ""
        key, case = self._certificates[certificate_key]
        is_explained = case.condition.code in _REJECTED_CODES and _is_same_serial(
            served.serial_number, case.about.serial_number
        )
        return key if is_explained else ""

    def _find_failed_step(self, host: HostStatus, steps: Iterable[ManualStep]) -> str:
        """Return the problem with which the agent reports these steps, if one of the steps has no cause."""
        if any(not self._find_manual_step_cause(host, step) for step in steps):
            return self._manual_steps.get(host.alert_key, "")
        return ""

    def _find_manual_step_cause(self, host: HostStatus, step: ManualStep) -> str:
        if step.code == ManualStepCode.NOT_LISTED:
            for deployment in host.deleted:
                if step.certificate in {deployment.id.key.partition("/")[2], deployment.installed.domain}:
                    deletion = self._deployments[deployment.id.key].get(host.name)  # a request may not read all hosts
                    return deletion.key if deletion else ""
        certificate_key = f"{host.owner}/{step.certificate}"
        lacks_chain = step.code == ManualStepCode.MISSING_CHAIN
        if lacks_chain and host.name in self._missing_chains[certificate_key]:
            return self._missing_chains[certificate_key][host.name].key
        if certificate_key in self._certificates:
            key, case = self._certificates[certificate_key]
            error = case.condition.error
            if error and step.code == ManualStepCode.ORDER_FAILED:
                return key
        problem = self._deployments[certificate_key].get(host.name)
        if step.code == ManualStepCode.RELOAD_FAILED and problem and isinstance(problem.facts, HostFault):
            # A stopped service can't be reloaded. Its alert stands for both only if that alert has a fix.
            return self._find_stopped_service(certificate_key, host.name) if problem.facts.service_faults else ""
        if problem is not None and lacks_chain and self._get_deployment(host, certificate_key).installed.served:
            return problem.key
        return ""

    def _get_deployment(self, host: HostStatus, certificate_key: str) -> HostDeployment:
        """Return a reported deployment. A host's problems follow each other, so its index is built once."""
        if self._indexed_host is None or self._indexed_host[0] is not host:
            self._indexed_host = (host, host.deployments_by_key)
        return self._indexed_host[1][certificate_key]


def _is_same_serial(first: Serial, second: Serial) -> bool:
    return bool(first) and first == second
