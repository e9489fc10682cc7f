"""Evaluates what the server or an agent has seen at an endpoint, and publishes the result."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

import structlog
import trio
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from msgspec.structs import replace
from prometheus_client import Counter

from acme_manager.common.errors import AcmeManagerError, InvalidRequest, RateLimited
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.util.concurrency import compute_in_thread
from acme_manager.domain.audit.sanitize import sanitize_audit_text
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.disclosure import KeyStatus, hash_public_key
from acme_manager.domain.certificates.keys import UNREADABLE_X509, compute_ari_certificate_id, extract_leaf_public_key
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.certificates.verdict import Verdict, VerdictCode
from acme_manager.domain.discovery.discovered import (
    ENDPOINT_REPORTER,
    ENDPOINT_SOURCE_TEMPLATE,
    DiscoveryReport,
    DiscoveryReportItem,
    extract_discovery_fields,
    extract_display_names,
)
from acme_manager.domain.endpoints.automatic_rules import (
    defer_first_rejection,
    has_foreign_problem,
    record_automatic_check,
    select_automatic_problems,
)
from acme_manager.domain.endpoints.certificate_rules import (
    ServedChain,
    build_missing_certificate_problem,
    defer_replaced_version,
    find_certificate_problems,
    has_current_serial,
)
from acme_manager.domain.endpoints.endpoint import AutomaticEndpoint, MonitoredEndpoint
from acme_manager.domain.endpoints.probe_report import AddressProbeReport, EndpointProbeReport
from acme_manager.domain.endpoints.redirect_loops import record_redirect_loop
from acme_manager.domain.endpoints.state import (
    AddressResult,
    EndpointProblem,
    EndpointState,
    ServedCertificate,
    record_check,
)
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.activity.download_places import DownloadPlaces
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.features.discovery.inventory import DiscoveryInventory
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.features.endpoints.trust import EndpointTrust, EndpointTrustLoader
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import LazyCertificateIndex

_log = structlog.get_logger(__name__)

_STORAGE_TIMEOUT_SECONDS = 5.0
_MAX_SERIAL_BITS = 512  # RFC 5280 allows 160
_UNREADABLE_CA = "the chain was not validated, because the roots of its private CA can't be read: check the issuer"


class EndpointCheckRecorder:
    """Turns probe reports into endpoint states and discovered certificates. Runs on the leader."""

    def __init__(
        self,
        deps: NodeDeps,
        registry: EndpointRegistry,
        trust: EndpointTrustLoader,
        discovery: DiscoveryInventory,
        certificates: CertificateStore,
        reports: HostReportRegistry,
    ) -> None:
        self.is_site_gone: Callable[[str], bool] = lambda _endpoint_key: False  # set by the wiring
        self._deps = deps
        self._registry = registry
        self._trust = trust
        self._discovery = discovery
        self._certificates = certificates
        self._reports = reports
        self._revoked = RevokedSerials(deps)
        self._download_places = DownloadPlaces(deps)
        self._by_names = LazyCertificateIndex(
            deps.state.certificates,
            lambda record: [_hash_names(record.owner, collect_certificate_names(record.domain, record.san))],
        )
        self._validating = trio.Lock()  # orders need the same thread, and must not wait behind a queue of chains
        self._checks = Counter(
            "acme_manager_endpoint_checks",
            "Number of endpoint checks by the server and by agents. The result is failure if an address has sent no "
            "certificate",
            ["result"],
            registry=deps.context.registry,
        )

    async def record(
        self, endpoint: MonitoredEndpoint, report: EndpointProbeReport, *, is_looping: bool | None = None
    ) -> None:
        """Publish the result of a check, unless the endpoint has changed meanwhile. Raises NotLeader, NoQuorum.

        `is_looping` says whether the site's start page redirects to itself, if that is known.
        """
        address_by_chain = {probed.chain: probed.address for probed in reversed(report.addresses) if probed.chain}
        results: dict[str, AddressResult] = {}  # by chain
        problems: list[EndpointProblem] = []
        for pem, address in address_by_chain.items():
            trust = await self._trust.load()
            try:
                results[pem], chain_problems = await self._evaluate_chain(endpoint, address, pem, trust)
            except UNREADABLE_X509:
                continue
            location = f" (at {address})" if len(address_by_chain) > 1 else ""
            addresses = tuple(probed.address for probed in report.addresses if probed.chain == pem)
            problems += (
                replace(problem, reason=problem.reason + location, addresses=addresses) for problem in chain_problems
            )
        if results and endpoint.certificate and self._deps.state.certificates.get(endpoint.certificate) is None:
            problems.append(build_missing_certificate_problem(endpoint.certificate))
        if self._registry.get_endpoint(endpoint.key) != endpoint:
            return
        previous = self._registry.states.get(endpoint.key) or EndpointState()
        build_state = record_automatic_check if endpoint.is_automatic else record_check
        state = build_state(
            previous,
            [_build_address_result(probed, results.get(probed.chain)) for probed in report.addresses],
            problems,
            int(self._deps.clock.now().timestamp()),
            resolution_error=report.error,
        )
        self._checks.labels("failure" if state.failures else "success").inc()
        state = self._discard_problems_of_deleted_site(endpoint, state)
        state = self._await_report_of_deletion(endpoint, previous, state)
        state = self._await_installation(previous, state)
        state = record_redirect_loop(previous, state, is_looping=is_looping)
        self._registry.results.put(endpoint.key, replace(state, omitted_addresses=report.omitted_addresses))
        codes = {problem.code for problem in state.problems}
        if codes != {problem.code for problem in previous.problems} or state.validated_in != previous.validated_in:
            self._registry.results.request_early_flush()
        if endpoint.is_automatic:  # in discovery, a CDN's certificates would raise alerts
            return
        self._confirm_downloads(endpoint, state)
        if results:
            await self._submit_to_discovery(endpoint, {pem: address_by_chain[pem] for pem in results})

    def _discard_problems_of_deleted_site(self, endpoint: MonitoredEndpoint, state: EndpointState) -> EndpointState:
        """Return a state that ends the endpoint of a deleted site, so that no alert precedes that end."""
        if not (isinstance(endpoint, AutomaticEndpoint) and self.is_site_gone(endpoint.key)):
            return state
        certificate = self._deps.state.certificates.get(endpoint.source_certificate)
        if certificate is None or not has_foreign_problem(state, certificate):
            return state
        return replace(state, problems=(), validated_in=None)

    def _await_report_of_deletion(
        self, endpoint: MonitoredEndpoint, previous: EndpointState, state: EndpointState
    ) -> EndpointState:
        """Return a state that leaves time for a new report, if a host's last report contradicts a new problem."""
        if not (isinstance(endpoint, AutomaticEndpoint) and state.problems):
            return state
        certificate = self._deps.state.certificates.get(endpoint.source_certificate)
        if certificate is None:
            return state
        probes = (installed.served for _, installed in self._reports.hosts_with_certificate(certificate.id))
        if not any(probe is not None and probe.ok for probe in probes):
            return state
        return defer_first_rejection(previous, state, certificate)

    def _await_installation(self, previous: EndpointState, state: EndpointState) -> EndpointState:
        """Return a state that leaves time for the replacement of a served version, if agents deploy the certificate."""
        for key in {problem.certificate for problem in state.problems}:
            certificate = self._deps.state.certificates.get(key)
            if certificate is not None and self._reports.count_hosts_with_certificate(certificate.id):
                state = defer_replaced_version(previous, state, certificate)
        return state

    def _confirm_downloads(self, endpoint: MonitoredEndpoint, state: EndpointState) -> None:
        """End the reminders for an endpoint's downloads if all of its addresses serve the current version."""
        versions = {(served.managed, served.serial) for served in state.certificates}
        if state.failures or len(versions) != 1:
            return
        certificate_key, serial = versions.pop()
        certificate = self._deps.state.certificates.get(certificate_key)
        if certificate is not None and has_current_serial(certificate, serial):
            self._download_places.confirm_current_version(certificate, endpoint.key)

    async def _evaluate_chain(
        self, endpoint: MonitoredEndpoint, address: str, pem: str, trust: EndpointTrust
    ) -> tuple[AddressResult, Sequence[EndpointProblem]]:
        """Return the result and the problems of the chain at an address. Raises one of UNREADABLE_X509."""
        now = self._deps.clock.now()
        chain = x509.load_pem_x509_certificates(pem.encode())
        if chain[0].serial_number.bit_length() > _MAX_SERIAL_BITS:
            raise ValueError("the serial number is too long")
        fields = extract_discovery_fields(chain[0])
        managed = await self._find_managed_certificate(endpoint.owner, chain[0])
        verdict = await self._judge(endpoint, pem, trust, managed)
        issuers = {managed.issuer, managed.actual_issuer, managed.next_issuer} if managed else set()
        authority = compute_ari_certificate_id(pem).partition(".")[0]
        is_revoked = self._deps.state.serials.look_up(fields["serial"], authority=authority).is_revoked
        if managed is None and (is_revoked or verdict.has(VerdictCode.REVOKED)):
            managed = await self._find_replacement(endpoint, chain[0])
        served = ServedChain(
            verdict=verdict,
            managed=managed,
            expected=self._deps.state.certificates.get(endpoint.certificate),
            is_revoked=is_revoked,
            has_leaked_key=self._has_leaked_key(pem, fields["serial"], managed),
        )
        certificate = ServedCertificate(
            names=sanitize_audit_text(format_truncated_name_list(fields["names"].split(","))),
            issuer=fields["issuer"],
            serial=fields["serial"],
            sha256=fields["sha256"],
            not_after=fields["not_after"],
            managed=managed.key if managed else "",
        )
        result = AddressResult(address=address, certificate=certificate)
        allow_untrusted = endpoint.allow_untrusted
        if not allow_untrusted and not issuers.isdisjoint(trust.unreadable_issuers):
            allow_untrusted = True
            result = replace(result, error=_UNREADABLE_CA)
        problems = find_certificate_problems(served, now, allow_untrusted=allow_untrusted)
        if endpoint.is_automatic and problems:
            host_states = self._reports.hosts_by_deployment_state(managed) if managed else {}
            is_pending = HostDeploymentStatus.ARRIVING in host_states
            problems = select_automatic_problems(problems, served, is_delivery_pending=is_pending)
        return result, problems

    async def _judge(
        self, endpoint: MonitoredEndpoint, pem: str, trust: EndpointTrust, managed: Certificate | None
    ) -> Verdict:
        """Judge a chain. Storage is read only if the chain of a managed certificate reaches no trusted root."""
        name = "" if endpoint.allow_untrusted else endpoint.requested_name

        async def judge_in_thread(issued: Sequence[LeafCertificate]) -> Verdict:
            async with self._validating:  # the peer chooses the keys and their cost
                return await compute_in_thread(trust.judge, pem, name, self._deps.clock.now(), issued)

        verdict = await judge_in_thread(())
        lacks_root = verdict.has(VerdictCode.UNKNOWN_ROOT, VerdictCode.CHAIN_INCOMPLETE)
        if lacks_root and managed is not None and not endpoint.allow_untrusted:
            return await judge_in_thread(await self._read_issued_chain(managed))
        return verdict

    async def _read_issued_chain(self, managed: Certificate) -> Sequence[LeafCertificate]:
        """Return the current version with its chain; nothing if storage fails, which has an alert of its own."""
        with trio.move_on_after(_STORAGE_TIMEOUT_SECONDS), suppress(AcmeManagerError, ValueError):
            stored = await self._certificates.read(managed.id)
            return [LeafCertificate.from_pem_chain(PemBundle.from_stored_certificate(stored).fullchain)]
        return ()

    def _has_leaked_key(self, pem: str, serial: str, managed: Certificate | None) -> bool:
        holder = managed if managed is not None and has_current_serial(managed, serial) else None
        key_hash = hash_public_key(extract_leaf_public_key(pem))
        return self._revoked.get_key_status(key_hash, holder) is KeyStatus.COMPROMISED

    async def _find_managed_certificate(self, owner: str, leaf: x509.Certificate) -> Certificate | None:
        """Return the owner's record of a certificate. An endpoint never affects or reveals another owner's record."""
        serial = f"{leaf.serial_number:x}"
        for record in await self._deps.state.serials.look_up(serial).find_records():
            if has_current_serial(record, serial) and record.leaf_sha256:
                is_match = record.leaf_sha256 == leaf.fingerprint(SHA256()).hex()
            else:
                record_names = collect_certificate_names(record.domain, record.san)
                is_match = not record_names.isdisjoint(extract_display_names(leaf))
            if is_match and record.owner == owner:
                return record
        return None

    async def _find_replacement(self, endpoint: MonitoredEndpoint, revoked: x509.Certificate) -> Certificate | None:
        """Return the owner's record with the same names. A record omits a version that was revoked before a renewal."""
        for record in await self._by_names.get_all(_hash_names(endpoint.owner, extract_display_names(revoked))):
            if record.owner == endpoint.owner and endpoint.certificate in {"", record.key}:
                return record
        return None

    async def _submit_to_discovery(self, endpoint: MonitoredEndpoint, address_by_chain: Mapping[str, str]) -> None:
        items = []
        for pem, address in address_by_chain.items():
            place = f"{endpoint.address} at {address}" if len(address_by_chain) > 1 else endpoint.address
            items.append(DiscoveryReportItem(certificate=pem, place=place))
        report = DiscoveryReport(by=ENDPOINT_SOURCE_TEMPLATE.format(endpoint.id), complete=True, found=tuple(items))
        try:
            await self._discovery.record_submission(endpoint.owner, report, reporter=ENDPOINT_REPORTER)
        except (InvalidRequest, RateLimited) as error:
            _log.info("certificate of an endpoint not added to discovery", owner=endpoint.owner, error=str(error))


def _hash_names(owner: str, names: Iterable[str]) -> int:
    return hash((owner, frozenset(names)))


def _build_address_result(probed: AddressProbeReport, result_of_chain: AddressResult | None) -> AddressResult:
    if result_of_chain is not None:
        return replace(result_of_chain, address=probed.address)
    error = probed.error or "the certificate can't be parsed"
    return AddressResult(address=probed.address, error=error, skipped=probed.skipped)
