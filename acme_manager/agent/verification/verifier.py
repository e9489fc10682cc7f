"""Verifies after each run which certificates are served: by the servers in `check`, and by this host's services.

All of this is optional work. An error or a timeout leaves certificates "not verified", and never fails the run. It
also never ends a failure that an earlier verification has found (`evidence.py`).
"""

from __future__ import annotations

import math
import os
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import chain

import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.agent.config.model import AgentConfig, CommonSection, ConfiguredCertificate
from acme_manager.agent.config.services import LocalService, list_local_services
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.hooks.command import HookCommand, run_hook_command
from acme_manager.agent.host.listeners import CertificateFileAccessMonitor, LocalServiceId
from acme_manager.agent.host.service_config import UnmanagedCertificateScanner
from acme_manager.agent.monitoring.metrics import AgentMetrics
from acme_manager.agent.monitoring.optional_work import OptionalTask, isolate_optional_task
from acme_manager.agent.trust.trust_store import load_trust_store
from acme_manager.agent.verification.advice import (
    RELOAD_COMMAND,
    combine_observations_into_result,
    get_reload_instruction,
)
from acme_manager.agent.verification.attribution import add_advice_facts, add_export_folders
from acme_manager.agent.verification.boot import Boot, read_current_boot
from acme_manager.agent.verification.coverage import CoverageGap, GapKind, find_left_out_gaps, select_unserved_names
from acme_manager.agent.verification.evidence import NO_EVIDENCE, CertificateEvidence
from acme_manager.agent.verification.evidence_store import EvidenceStore
from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.agent.verification.observations import ServedCertificateObservation
from acme_manager.agent.verification.old_clients import (
    OldClientLeaf,
    find_replaced_certificates,
    read_old_client_leaves,
)
from acme_manager.agent.verification.probe import (
    INITIAL_RETRY_DELAY_SECONDS,
    RELOAD_WAIT_SECONDS,
    TlsProbeResult,
    is_at_name,
    make_unverified_result,
    select_worst_probe_result,
    verify_served_certificate,
)
from acme_manager.agent.verification.results import DeploymentVerificationResult, HookActivity, ServiceVerification
from acme_manager.agent.verification.service_results import CertificateProbes
from acme_manager.agent.verification.services import LocalServiceProber
from acme_manager.agent.verification.sites import HostSites
from acme_manager.agent.verification.tls_versions import (
    describe_refused_handshakes,
    find_working_handshakes,
    repeat_required_handshakes,
)
from acme_manager.agent.verification.web_servers import WEB_SERVER_PROGRAMS
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.target import parse_probe_target
from acme_manager.common.util.concurrency import map_concurrently, run_folder_io_in_thread
from acme_manager.domain.hosts.facts import ManualStep

_log = structlog.get_logger(__name__)

CHECK_TIMEOUT_SECONDS = 180.0  # for one certificate; mail servers may delay their greeting by a minute
_HOST_TIMEOUT_SECONDS = 60.0  # for all services of this host
_TLS_VERSIONS_TIMEOUT_SECONDS = 30.0
_FILES_TIMEOUT_SECONDS = 10.0
_CHANGE_POLL_INTERVAL_SECONDS = 60.0
_MAX_CONCURRENT_CHECKS = 8
_MOVED_SITE_ADVICE = (
    "No HTTPS site has this address: if the site has moved, update `check` in the agent's configuration"
)

ObservationsByIdentity = Mapping[str, Sequence[ServedCertificateObservation]]
_Evidence = defaultdict[str, CertificateEvidence]  # by identity; each step of a verification updates it


class _Findings(msgspec.Struct, kw_only=True):
    """The inputs of one verification, and what its steps have found so far. Mappings are by identity."""

    common: CommonSection
    services: Mapping[str, Sequence[LocalService]]
    activity: HookActivity
    now: datetime
    evidence: _Evidence
    missing_names: Mapping[str, Collection[str]]
    boot: Boot = Boot()
    leaves: Mapping[str, LeafCertificate] = {}
    checks: dict[str, Mapping[str, TlsProbeResult]] = {}  # then by address
    observations: ObservationsByIdentity = {}
    on_host: dict[str, TlsProbeResult] = {}
    skipped: dict[str, list[str]] = {}
    not_revocable: set[str] = set()
    restart_risks: Sequence[ManualStep] = ()


class DeploymentVerifier:
    """Verifies deployments and discovers unmanaged certificates. Caches the services' responses between runs."""

    def __init__(self, metrics: AgentMetrics) -> None:
        self.prober = LocalServiceProber()
        self._metrics = metrics
        self._evidence_store = EvidenceStore()
        self._file_scanner = UnmanagedCertificateScanner()
        self._unmanaged: Mapping[str, LeafCertificate] = {}  # by file
        self._old_client_leaves: Sequence[OldClientLeaf] = ()
        self._access_monitor = CertificateFileAccessMonitor(self._on_certificate_file_read)
        self._just_read: set[str] = set()  # certificates that a service with a predecessor has opened
        self._reloads: set[tuple[str, LeafCertificate]] = set()  # commands that have run, and for which version
        self._identities_with_metric: set[str] = set()
        self._is_watching = False  # no change of a web server was noticed since the last verification
        self._closed_web_ports: set[str] = set()  # as `TcpListener.endpoint`
        self._restart_deadline = math.inf  # on Trio's clock: when the next web port has been silent for too long
        self._has_starting_service = False
        self._wake: Callable[[], None] = lambda: None

    async def monitor_file_reads(self, wake: Callable[[], None]) -> None:
        """Until cancelled, `wake` the agent when a service with an outdated certificate reads the new certificate."""
        self._wake = wake
        with isolate_optional_task(OptionalTask.DISCOVERY, self._metrics, math.inf):
            await self._access_monitor.run()

    async def monitor_web_servers(self, wake: Callable[[], None]) -> None:
        """Until cancelled, `wake` the agent when a web server starts, stops, stays down, reloads or is reconfigured.

        While any service is starting, each poll wakes the agent.
        """
        while True:
            await trio.sleep(_CHANGE_POLL_INTERVAL_SECONDS)
            with isolate_optional_task(OptionalTask.VERIFICATION, self._metrics, _HOST_TIMEOUT_SECONDS):
                if self._has_starting_service or (self._is_watching and await self._is_verification_outdated()):
                    self._has_starting_service = False
                    self._is_watching = False
                    wake()

    async def _is_verification_outdated(self) -> bool:
        return (
            trio.current_time() >= self._restart_deadline
            or await self.prober.have_services_changed()
            or await self.prober.is_any_port_listening(self._closed_web_ports)
        )

    def _watch_web_ports(self, evidence: Collection[CertificateEvidence], unix_now: float) -> None:
        """Record what `monitor_web_servers` waits for after a verification."""
        web_ports = [
            (endpoint, port)
            for known in evidence
            for endpoint, port in known.ports.items()
            if port.program in WEB_SERVER_PROGRAMS
        ]
        remaining_seconds = (port.restart_deadline - unix_now for _, port in web_ports if port.is_restarting(unix_now))
        self._restart_deadline = trio.current_time() + min(remaining_seconds, default=math.inf)
        self._closed_web_ports = {endpoint for endpoint, port in web_ports if port.is_closed}
        self._is_watching = True

    def _on_certificate_file_read(self, service: LocalServiceId, identity: str) -> None:
        if self.prober.record_file_read(service, identity):
            self._just_read.add(identity)
            self._wake()

    async def record_tls_versions(self, config: AgentConfig, identities: Collection[str]) -> None:
        """Record which TLS versions work, if services are about to load a certificate with a new key type."""
        common = config.common
        checks = {certificate.identity: certificate.check_addresses for certificate in config.certificates}
        identities = [identity for identity in identities if common.verify or checks.get(identity)]
        if not identities:
            return
        with isolate_optional_task(OptionalTask.VERIFICATION, self._metrics, _TLS_VERSIONS_TIMEOUT_SECONDS):
            stored = await self._load_evidence(common)
            for identity, leaf in (await self._read_installed_leaves(common, stored.keys() & identities)).items():
                known = stored[identity]
                if known.key_type not in {"", leaf.key_type}:
                    sites = await self.prober.find_sites()
                    handshakes = await find_working_handshakes(known, checks.get(identity, ()), leaf, sites)
                    known = replace(known, key_type=leaf.key_type, handshakes=handshakes)
                    await self._save_evidence(common, stored, {identity: known})

    async def verify_deployments(
        self,
        config: AgentConfig,
        identities: Collection[str],
        now: datetime,
        activity: HookActivity,
        *,
        missing_names: Mapping[str, Collection[str]],
        read_only: bool = True,
    ) -> DeploymentVerificationResult:
        """Verify the certificates with these identities, and update the metrics. Never raises.

        `missing_names` are those that the server has left out of the installed versions, by identity. With `read_only`,
        no service is reloaded, and nothing is stored.
        """
        common = config.common
        with_check = [
            certificate for certificate in config.certificates if certificate.check_addresses and common.certificate_dir
        ]
        if not (with_check or common.verify or common.discover):
            self._metrics.served.remove_stale_series()
            return DeploymentVerificationResult(checked={}, on_host={}, not_revocable=frozenset())
        services = defaultdict(list)
        for service in list_local_services(config):
            services[service.identity].append(service)
        evidence: _Evidence = defaultdict(CertificateEvidence)
        findings = _Findings(
            common=common, services=services, activity=activity, now=now, evidence=evidence, missing_names=missing_names
        )
        stored: Mapping[str, CertificateEvidence] = {}
        sites = HostSites()
        task = OptionalTask.VERIFICATION if with_check or common.verify else OptionalTask.DISCOVERY
        with isolate_optional_task(task, self._metrics, _HOST_TIMEOUT_SECONDS) as outcome:
            stored = await self._load_evidence(common)
            evidence.update(stored)
            findings.leaves = await self._read_installed_leaves(common, identities)
            if with_check:
                findings.boot = await trio.to_thread.run_sync(read_current_boot)
                sites = await self.prober.find_sites()
        run_check = partial(self._probe_configured_servers, findings, sites)
        await map_concurrently(run_check, with_check, max_concurrency=_MAX_CONCURRENT_CHECKS)
        installed = InstalledCertificateIndex(findings.leaves, {}, now)
        await self._read_old_client_leaves(common, installed)
        files_read = False
        if not common.discover:
            self._unmanaged = {}
        elif not outcome.failure:
            files_read = await self._discover_unmanaged_certificate_files(common, installed)
        if common.verify and not outcome.failure:
            # Each step has its own timeout, so that a reload command is never interrupted early.
            with isolate_optional_task(OptionalTask.VERIFICATION, self._metrics, math.inf) as outcome:
                await self._verify_host(findings, stored, reload=not read_only and common.reload and common.cmd_enabled)
        elif common.discover and not outcome.failure:
            with isolate_optional_task(OptionalTask.DISCOVERY, self._metrics, _HOST_TIMEOUT_SECONDS) as outcome:
                await self.prober.probe_services(InstalledCertificateIndex(findings.leaves, self._unmanaged, now))
        if common.verify and outcome.failure:
            findings.observations = {}
            findings.on_host = {
                identity: evidence[identity].host_failure or make_unverified_result(outcome.failure)
                for identity in identities
            }
            findings.not_revocable.update(identities)
        await self._verify_tls_versions(findings)
        verification = await _combine_findings(findings, config, identities)
        if not read_only:
            await self._save_evidence(common, stored, evidence)
        self._has_starting_service = any(service.is_starting for service in verification.services.values())
        self._update_metrics(config, verification)
        old_clients = find_replaced_certificates(self._old_client_leaves, installed) if common.discover else {}
        return replace(verification, old_clients=old_clients, discovery_complete=files_read and not outcome.failure)

    async def _verify_host(
        self, findings: _Findings, stored: Mapping[str, CertificateEvidence], *, reload: bool
    ) -> None:
        """Probe the ports that the agent finds on this host, and add the results to the `findings`."""
        now = findings.now
        leaves = findings.leaves
        evidence = findings.evidence
        activity = findings.activity
        installed = InstalledCertificateIndex(
            leaves,
            self._unmanaged,
            now,
            folder=findings.common.certificate_dir,
            evidence=stored,
            missing_names=findings.missing_names,
        )
        identity_by_key = {service.key: service.identity for service in chain.from_iterable(findings.services.values())}
        changed = {identity_by_key.get(key, key) for key in activity.changed}
        observations = await self._observe_local_services(findings.common, installed, changed, reload=reload)
        advised = {}
        for identity, observed in observations.items():
            services = findings.services.get(identity, ())
            advised[identity] = add_advice_facts(
                services, add_export_folders(services, observed), self._old_client_leaves
            )
        findings.observations = advised
        findings.on_host.update(
            await self._conclude_from_observations(
                leaves, findings.observations, evidence, now, activity.failed_identities
            )
        )
        findings.skipped = {
            identity: [gap.message for gap in gaps]
            for identity, gaps in self.prober.gaps.items()
            if identity not in findings.on_host
        }
        if installed.folder:
            with trio.fail_after(_FILES_TIMEOUT_SECONDS):
                findings.restart_risks = await self.prober.find_restart_risks(
                    chain.from_iterable(observations.values()), installed.folder
                )
        self._watch_web_ports([evidence[identity] for identity in leaves], now.timestamp())
        findings.not_revocable.update(
            self.prober.outdated_identities,
            (identity for identity, result in findings.on_host.items() if result.unverified),
            (identity for identity, known in evidence.items() if known.find_unconfirmed_ports(now.timestamp())),
        )

    async def _verify_tls_versions(self, findings: _Findings) -> None:
        """Repeat the handshakes that worked with an earlier key type, and record the current key types."""
        for identity, leaf in findings.leaves.items():
            known = findings.evidence[identity]
            checks = list(findings.checks.get(identity, ()))
            if known.handshakes:
                with isolate_optional_task(OptionalTask.VERIFICATION, self._metrics, _TLS_VERSIONS_TIMEOUT_SECONDS):
                    known = replace(known, handshakes=await repeat_required_handshakes(known, checks, leaf))
            findings.evidence[identity] = replace(known, key_type=leaf.key_type if known.ports or checks else "")

    async def find_reasons_to_keep_certificates(
        self, config: AgentConfig, identities: Collection[str], now: datetime
    ) -> Mapping[str, str]:
        """Return why each certificate may be in use on this host and must not be deleted, by identity."""
        common = config.common
        if not (common.verify and common.certificate_dir and identities):
            return {}
        reasons: dict[str, str] = {}
        with isolate_optional_task(OptionalTask.VERIFICATION, self._metrics, _HOST_TIMEOUT_SECONDS) as outcome:
            leaves = await self._read_installed_leaves(common, identities)
            remaining_identities = {certificate.identity for certificate in config.certificates} - set(identities)
            remaining_leaves = await self._read_installed_leaves(common, remaining_identities)
            remaining_fingerprints = {leaf.fingerprint for leaf in remaining_leaves.values()}
            fresh_prober = LocalServiceProber(self.prober.file_reads)  # cached responses may be out of date
            stored = await self._load_evidence(common)
            installed = InstalledCertificateIndex(leaves, {}, now, folder=common.certificate_dir, evidence=stored)
            observations = await fresh_prober.probe_services(installed)
            for identity, leaf in leaves.items():
                observed = observations.get(identity, ())
                known = stored.get(identity, NO_EVIDENCE)
                known = known.with_survey(fresh_prober.survey_ports(known.ports, observed, leaf), now.timestamp())
                silent_service = _describe_silent_service(known, fresh_prober.gaps.get(identity, ()), now)
                if silent_service:
                    reasons[identity] = silent_service
                for observation in observed:
                    if not observation.is_current and observation.leaf.fingerprint in remaining_fingerprints:
                        continue  # the service uses another entry with the same names
                    if _serves_version_of_certificate(observation, leaf):
                        reasons[identity] = (
                            f"{observation.listener} still serves the certificate: configure that service to use "
                            "another certificate"
                        )
        if outcome.failure:
            return dict.fromkeys(identities, f"a service may still use the certificate ({outcome.failure})")
        return reasons

    async def _load_evidence(self, common: CommonSection) -> Mapping[str, CertificateEvidence]:
        return await run_folder_io_in_thread(EvidenceStore, self._evidence_store.load, common, timeout=math.inf)

    async def _save_evidence(
        self,
        common: CommonSection,
        stored: Mapping[str, CertificateEvidence],
        evidence: Mapping[str, CertificateEvidence],
    ) -> None:
        changes = {
            identity: known for identity, known in evidence.items() if known != stored.get(identity, NO_EVIDENCE)
        }
        try:
            await run_folder_io_in_thread(
                EvidenceStore, self._evidence_store.save, common, changes, timeout=_HOST_TIMEOUT_SECONDS
            )
        except OSError as error:
            _log.warning(
                "the verification results could not be stored, the next run retries. If this repeats, fix the cause "
                "in the err field",
                err=str(error),
            )

    async def _probe_configured_servers(
        self, findings: _Findings, sites: HostSites, certificate: ConfiguredCertificate
    ) -> None:
        """Probe the checks of an installed certificate's services, and add the results to the `findings`."""
        common = findings.common
        activity = findings.activity
        missing_names = findings.missing_names.get(certificate.identity, ())
        addresses = [address for address in certificate.check_addresses if not is_at_name(address, missing_names)]
        known = findings.evidence[certificate.identity]
        wait_seconds_by_address = {
            address: activity.wait_seconds.get(service.key, RELOAD_WAIT_SECONDS)
            for service in findings.services[certificate.identity]
            if service.key in activity.changed or service.key in activity.wait_seconds
            for address in service.checks
        }
        results: list[TlsProbeResult] = []
        timeout = CHECK_TIMEOUT_SECONDS + sum(activity.wait_seconds.values())
        with isolate_optional_task(OptionalTask.VERIFICATION, self._metrics, timeout) as outcome:
            try:
                expected = await run_folder_io_in_thread(
                    DeploymentVerifier,
                    _read_installed_leaf,
                    common,
                    certificate.identity,
                    timeout=math.inf,
                )
            except FileNotFoundError:
                return
            trust = await load_trust_store(common.certificate_dir)

            async def verify_address(address: str) -> TlsProbeResult:
                verify = partial(
                    verify_served_certificate,
                    expected=expected,
                    name=certificate.domain,
                    retry_timeout=wait_seconds_by_address.get(address, 0.0),
                    neighbors=findings.leaves.values(),
                    trust=trust,
                    confirm=address in wait_seconds_by_address
                    or address in known.check_failures
                    or known.check_lacks_chain,
                    now=findings.now,
                )
                target = parse_probe_target(address)
                local_sites = sites.get_sites_at(target)
                target = replace(target, proxy_protocol=local_sites.proxy_protocol)
                site_names = local_sites.names
                result = await verify(target, site_names=site_names)
                if site_names and result.is_failure:  # a reload may have removed a site meanwhile
                    current_names = (await self.prober.find_sites()).get_sites_at(target).names
                    if current_names != site_names:
                        result = await verify(target, site_names=current_names)
                if result.is_failure and not result.serial and local_sites.is_without_tls_site:
                    return replace(result, message=f"{result.message}. {_MOVED_SITE_ADVICE}")
                if local_sites.has_tls and common.verify:  # the host's result lists the gaps of this port
                    return replace(result, notes=())
                return result

            results = await map_concurrently(verify_address, addresses)
        if outcome.failure:
            results = [make_unverified_result(outcome.failure)] * len(addresses)
        results_by_address = dict(zip(addresses, results, strict=True))
        findings.checks[certificate.identity] = results_by_address
        findings.evidence[certificate.identity] = known.with_check_results(results_by_address)

    async def _read_installed_leaves(
        self, common: CommonSection, identities: Collection[str]
    ) -> Mapping[str, LeafCertificate]:
        def read_and_watch_leaves() -> Mapping[str, LeafCertificate]:
            leaves = {}
            for identity in identities:
                paths = get_certificate_paths(common, identity)
                with suppress(OSError, ValueError):  # the run itself reports missing and damaged files
                    leaves[identity] = _read_installed_leaf(common, identity)
                    self._access_monitor.watch_certificate_files(identity, paths.list_public_paths())
            return leaves

        return await run_folder_io_in_thread(DeploymentVerifier, read_and_watch_leaves, timeout=math.inf)

    async def _read_old_client_leaves(self, common: CommonSection, installed: InstalledCertificateIndex) -> None:
        """Read the certificates of other ACME clients. On failure, keep the last result."""
        if not (installed.leaves and (common.verify or common.discover)):
            return
        with isolate_optional_task(OptionalTask.DISCOVERY, self._metrics, _FILES_TIMEOUT_SECONDS):
            self._old_client_leaves = await run_folder_io_in_thread(
                OldClientLeaf, read_old_client_leaves, timeout=math.inf
            )

    async def _discover_unmanaged_certificate_files(
        self, common: CommonSection, installed: InstalledCertificateIndex
    ) -> bool:
        """Read the unmanaged certificates in service configurations.

        On failure, keep the last result and return False.
        """
        with isolate_optional_task(OptionalTask.DISCOVERY, self._metrics, _FILES_TIMEOUT_SECONDS) as outcome:
            leaves_by_file = await run_folder_io_in_thread(
                UnmanagedCertificateScanner,
                self._file_scanner.scan_config_files,
                common.certificate_dir,
                installed.find_replacements,
                timeout=math.inf,
            )
            self._unmanaged = dict(leaves_by_file)
        return not outcome.failure

    async def _observe_local_services(
        self,
        common: CommonSection,
        installed: InstalledCertificateIndex,
        changed: Collection[str],
        *,
        reload: bool,
    ) -> ObservationsByIdentity:
        expected = {*changed, *self._just_read}
        self._just_read.clear()
        observations = await self._probe_until_served(installed, expected)
        reloaded = await self._reload_outdated_services(common, installed, observations) if reload else ()
        if reloaded:
            observations = await self._probe_until_served(installed, reloaded)
        return observations

    async def _conclude_from_observations(
        self,
        leaves: Mapping[str, LeafCertificate],
        observations: ObservationsByIdentity,
        evidence: _Evidence,
        now: datetime,
        failed_reloads: Collection[str],
    ) -> Mapping[str, TlsProbeResult]:
        """Add the observations to the `evidence`, and return the results for this host by identity."""
        results = {}
        for identity, leaf in leaves.items():
            observed = observations.get(identity, ())
            known = evidence[identity]
            known = known.with_survey(self.prober.survey_ports(known.ports, observed, leaf), now.timestamp())
            left_out = select_unserved_names(known, leaf, chain.from_iterable(observations.values()))
            known = replace(known, left_out_names=left_out, misrouted_names=known.misrouted_names & left_out)
            gaps = [*self.prober.gaps.get(identity, ()), *find_left_out_gaps(identity, left_out)]
            observed_result = await combine_observations_into_result(
                observed, leaf, now, gaps, reload_failed=identity in failed_reloads
            )
            if observed_result is not None:
                verdicts = dict.fromkeys(observation.verdict for observation in observed)
                observed_result = replace(observed_result, verdicts=tuple(verdicts))
            result = known.conclude(observed_result, now.timestamp())
            evidence[identity] = replace(known, host_failure=result if result and result.is_failure else None)
            if result is not None:
                results[identity] = result
        return results

    async def _probe_until_served(
        self, installed: InstalledCertificateIndex, expected: Collection[str]
    ) -> ObservationsByIdentity:
        """Probe until services serve the `expected` certificates, or RELOAD_WAIT_SECONDS pass. Raises TooSlowError."""
        deadline = trio.current_time() + RELOAD_WAIT_SECONDS
        delay = INITIAL_RETRY_DELAY_SECONDS
        while True:
            with trio.fail_after(_HOST_TIMEOUT_SECONDS):
                observations = await self.prober.probe_services(installed, expected)
            waiting = any(
                not observation.is_current for identity in expected for observation in observations.get(identity, ())
            )
            if not waiting or trio.current_time() + delay > deadline:
                return observations
            await trio.sleep(delay)
            delay *= 2

    async def _reload_outdated_services(
        self, common: CommonSection, installed: InstalledCertificateIndex, observations: ObservationsByIdentity
    ) -> Collection[str]:
        """Reload each unit once for each version that it doesn't serve yet. Return the identities concerned."""
        identities_by_command: dict[str, list[str]] = {}
        for identity, observed in observations.items():
            for listener in dict.fromkeys(observation.listener for observation in observed if observation.needs_reload):
                command = await get_reload_instruction(listener)
                reload_key = command, installed.leaves[identity]
                if command.startswith(RELOAD_COMMAND) and reload_key not in self._reloads:
                    self._reloads.add(reload_key)
                    identities_by_command.setdefault(command, []).append(identity)
        for command, identities in identities_by_command.items():
            error = await run_hook_command(
                HookCommand(text=command, timeout=common.post_cmd_timeout), identities, os.environ
            )
            if error:
                self._reloads -= {(command, installed.leaves[identity]) for identity in identities}  # for a retry
                _log.warning(
                    "service reload failed, so the service still serves an old certificate; fix the cause in the err "
                    "field, then reload the service",
                    err=error,
                    alerted_as="old_served",
                )
            else:
                _log.info(
                    "service reloaded, because it still served an old certificate",
                    command=command,
                    certificates=identities,
                )
        return {identity for identities in identities_by_command.values() for identity in identities}

    def _update_metrics(self, config: AgentConfig, verification: DeploymentVerificationResult) -> None:
        """Set the metrics of the certificates that have a result, or had one earlier."""
        results = verification.results
        self._identities_with_metric |= results.keys()
        for certificate in config.certificates:
            if certificate.identity in self._identities_with_metric:
                result = results.get(certificate.identity, make_unverified_result(""))
                self._metrics.served.set_verification_result(
                    certificate.issuer,
                    certificate.name,
                    certificate.domain,
                    unverified=result.unverified,
                    ok=result.ok and not result.lacks_chain,
                )
        self._metrics.served.remove_stale_series()


async def _combine_findings(
    findings: _Findings, config: AgentConfig, identities: Collection[str]
) -> DeploymentVerificationResult:
    """Evaluate each service, and combine the results for each certificate."""
    evidence = findings.evidence
    services: dict[str, ServiceVerification] = {}
    checked = {}
    for identity in dict.fromkeys([*findings.checks, *identities]):
        probes = CertificateProbes(
            services=findings.services.get(identity, ()),
            identity=identity,
            leaf=findings.leaves.get(identity),
            known=evidence[identity],
            checks=findings.checks.get(identity, {}),
            on_host=findings.on_host.get(identity),
            observations=findings.observations.get(identity, ()),
            activity=findings.activity,
            boot=findings.boot,
            now=findings.now,
        )
        evaluated, evidence[identity] = await probes.evaluate_services()
        services.update(evaluated)
        for service in evaluated.values():
            if service.is_starting:
                findings.not_revocable.add(identity)
                findings.skipped.setdefault(identity, []).append(
                    f"{service.name} may still be starting: {service.detail}"
                )
        results = [service.checked for service in evaluated.values() if service.checked]
        results += describe_refused_handshakes(evidence[identity]).values()
        if results:
            result = select_worst_probe_result(results)
            checked[identity] = result
            if not result.ok:
                findings.not_revocable.add(identity)
                event = "certificate is not served" if result.is_failure else "certificate is not verified"
                _log.warning(
                    event,
                    certificate=identity,
                    check=" ".join(probes.checks),
                    err=result.message,
                    alerted_as="not_served",
                )
    verified = identities if config.common.verify else ()
    for_clients = {identity for identity, leaf in findings.leaves.items() if leaf.client_only}
    seen = {identity for identity, result in (*checked.items(), *findings.on_host.items()) if result.ok}
    return DeploymentVerificationResult(
        checked=checked,
        on_host=findings.on_host,
        services=services,
        skipped=findings.skipped,
        restart_risks=findings.restart_risks,
        addresses={identity: evidence[identity].list_addresses() for identity in verified},
        not_revocable=frozenset(findings.not_revocable),
        not_seen=frozenset(verified) - for_clients - seen,
        install_only=frozenset(filter(config.only_installs, (*checked, *findings.on_host))),
    )


def _read_installed_leaf(common: CommonSection, identity: str) -> LeafCertificate:
    """Return an installed certificate with its chain. Blocks. Raises OSError and ValueError."""
    paths = get_certificate_paths(common, identity)
    pem = paths.certificate.read_text() + (paths.chain.read_text() if paths.chain.exists() else "")
    return LeafCertificate.from_pem_chain(pem)


def _describe_silent_service(known: CertificateEvidence, gaps: Sequence[CoverageGap], now: datetime) -> str:
    """Return which service may use a certificate without the agent seeing that; empty if there is none."""
    for endpoint, port in known.find_unconfirmed_ports(now.timestamp()).items():
        if not port.is_closed:
            return (
                f"{port.program} may still serve the certificate at {endpoint}, but does not answer: check the "
                "service's log"
            )
    for gap in gaps:
        if gap.kind is GapKind.UNVERIFIED:
            return f"a service may still serve the certificate: {gap.message}"
    return ""


def _serves_version_of_certificate(observation: ServedCertificateObservation, installed: LeafCertificate) -> bool:
    """Return True if a service probably got its certificate from the files of the installed certificate."""
    has_same_names_and_key_type = (observation.leaf.names, observation.leaf.key_type) == (
        installed.names,
        installed.key_type,
    )
    return observation.is_current or (
        has_same_names_and_key_type and observation.leaf.not_before < installed.not_before
    )
