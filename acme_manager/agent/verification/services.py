"""Determines, without configuration, which certificate each service of this host serves for each managed name.

`listeners.py` shows where and when a probe is worthwhile. Only a TLS handshake proves which certificate is served.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

import attrs
import trio
from msgspec.structs import replace

from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.host.listeners import (
    CONTAINER_SEPARATOR,
    LocalServiceId,
    TcpListener,
    find_tcp_listeners,
    has_been_reloaded,
)
from acme_manager.agent.host.service_config import (
    find_certificates_in_service_settings,
)
from acme_manager.agent.trust.trust_store import load_trust_store
from acme_manager.agent.verification.coverage import (
    CoverageGap,
    find_gaps_in_configurations,
    find_unanswered_names,
    find_unrequested_names,
)
from acme_manager.agent.verification.evidence import KnownPort, PortSurvey
from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.agent.verification.lost_sites import find_config_of_port, find_sites_without_tls, select_served_names
from acme_manager.agent.verification.name_lookup import omit_retired_names, require_names_at_resolved_addresses
from acme_manager.agent.verification.observations import PortAnswers, ServedCertificateObservation
from acme_manager.agent.verification.port_probes import PortProbes
from acme_manager.agent.verification.probe import NO_NAME, list_hostnames_to_probe
from acme_manager.agent.verification.restart_risks import find_restart_risks
from acme_manager.agent.verification.sites import HostSites, PortSites, SiteMatch, locate_sites
from acme_manager.agent.verification.stored_answers import find_stored_answers
from acme_manager.agent.verification.web_servers import WebServerConfig, WebServerConfigCache
from acme_manager.common.tls_probe.handshake import open_tcp_connection
from acme_manager.common.tls_probe.judge import CertificateJudge
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.starttls import (
    SINGLE_CERTIFICATE_PROTOCOLS,
)
from acme_manager.common.tls_probe.target import IMPLICIT_TLS_PORTS, STARTTLS_PROTOCOL_BY_PORT
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently, run_folder_io_in_thread
from acme_manager.domain.certificates.client_validation import UNKNOWN_ROOTS
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.dane import parse_check_ports
from acme_manager.domain.hosts.facts import ManualStep
from acme_manager.domain.hosts.host_report import UnmanagedCertificate
from acme_manager.domain.hosts.report_limits import MAX_NAMES_CHARACTERS, MAX_UNMANAGED_CERTIFICATES
from acme_manager.domain.times import format_rfc3339

_HTTPS_PORT = 443  # also 8443 and the like: such a service may have many certificates, for different names
# Services on these ports print the data that they receive, or treat a handshake as an attack.
_NEVER_PROBED_PORTS = frozenset(
    {22, 23, 53, 80, 111, 139, 445, 515, 631, 873, 1883, 2049, 6000, 6379, 8080, *range(9100, 9108), 11211}
)
_PROTOCOL_BY_GREETING = {b"220": "smtp", b"* OK": "imap", b"+OK": "pop3"}
_GREETING_WAIT_SECONDS = 1.0  # a service that sends a greeting doesn't begin with TLS
_PROBING_SECONDS = 40.0  # for all ports; the remaining names are not verified until the next run
_MAX_CONCURRENCY = 4
_MAX_NAMES_PER_OTHER_PORT = 10  # mail servers and the like limit the rate of connections
_MAX_READERS = 200

ServicePort = tuple[LocalServiceId, str]  # with `TcpListener.endpoint`


@attrs.define(eq=False)
class LocalServiceProber:
    """Probes the services of this host, and caches their responses."""

    file_reads: dict[LocalServiceId, Counter[str]] = attrs.field(factory=lambda: defaultdict(Counter))  # by identity
    _probes: dict[ServicePort, PortProbes] = attrs.field(factory=dict)
    _protocols: dict[ServicePort, tuple[object, str | None]] = attrs.field(factory=dict)
    web_configs: WebServerConfigCache = attrs.field(factory=WebServerConfigCache)
    _host: HostSites = attrs.field(factory=HostSites)
    _pending_names: Mapping[TcpListener, set[str]] = attrs.field(factory=dict)  # without an answer
    gaps: Mapping[str, Sequence[CoverageGap]] = attrs.field(factory=dict)  # by identity
    # Served certificates that the agent did not install.
    unmanaged: list[UnmanagedCertificate] = attrs.field(factory=list)
    discovered: list[dict[str, str]] = attrs.field(factory=list)  # served or in files, for `POST /discovery`
    outdated_identities: frozenset[str] = frozenset()  # certificates of which a service serves a predecessor
    # Set by a setup command whose comparison has shown that only the sites of these certificates have changed.
    changed_identities: Collection[str] | None = None

    @property
    def local_web_servers(self) -> Mapping[WebServerConfig, str]:
        """The configuration and the program of each web server outside containers, as of the last probes."""
        return self._host.local_web_servers

    def record_file_read(self, service: LocalServiceId, identity: str) -> bool:
        """Record that a service has opened a certificate. Return True if the services should be probed soon."""
        self.file_reads[service][identity] += 1
        return identity in self.outdated_identities

    async def find_sites(self) -> HostSites:
        """Return the listeners of this host, with the sites that they are configured for."""

        def find() -> HostSites:
            listeners = find_tcp_listeners()
            return locate_sites(listeners, self.web_configs.read_configs(listeners))

        return await run_folder_io_in_thread("/proc", find, timeout=math.inf)

    async def have_services_changed(self) -> bool:
        """Return True if a web server was reloaded or reconfigured since the last probes. Makes no connection."""
        listeners = [probes.listener for probes in self._probes.values() if probes.is_web_port]

        def look_for_change() -> bool:
            return any(map(has_been_reloaded, listeners)) or self.web_configs.have_files_changed()

        return await run_folder_io_in_thread(WebServerConfigCache, look_for_change, timeout=math.inf)

    async def is_any_port_listening(self, endpoints: Collection[str]) -> bool:
        """Return True if a service listens at one of these `TcpListener.endpoint` values. Makes no connection."""
        if not endpoints:
            return False
        host = await self.find_sites()
        return any(listener.endpoint in endpoints for listener in host.ports)

    async def probe_services(
        self, installed: InstalledCertificateIndex, expected: Collection[str] = ()
    ) -> Mapping[str, Sequence[ServedCertificateObservation]]:
        """Return the certificates that services serve for the names of each installed certificate, by identity.

        Certificates that are `expected` have just changed, and may appear at any moment.
        """
        deadline = trio.current_time() + _PROBING_SECONDS
        observations = await self._find_and_probe_services(installed, expected, deadline)
        has_faults = self.gaps or not all(
            observation.is_current for observed in observations.values() for observation in observed
        )
        if has_faults and await self.have_services_changed():  # the answers may not belong to the sites that were read
            observations = await self._find_and_probe_services(installed, expected, deadline)
        return observations

    async def _find_and_probe_services(
        self, installed: InstalledCertificateIndex, expected: Collection[str], deadline: float
    ) -> Mapping[str, Sequence[ServedCertificateObservation]]:
        self._host = await self.find_sites()
        await require_names_at_resolved_addresses(self._host, installed)
        listening = list(self._host.ports)
        if len(self.file_reads) > _MAX_READERS:  # each login that reads a certificate is a service of its own
            for service in self.file_reads.keys() - {listener.service for listener in listening}:
                del self.file_reads[service]
        self._add_known_services(installed, listening)
        await self._add_configured_services(installed, listening)
        prepared = await map_concurrently(
            partial(self._prepare_probes, installed, expected), listening, max_concurrency=_MAX_CONCURRENCY
        )
        self._probes = {(probes.listener.service, probes.listener.endpoint): probes for probes in prepared if probes}
        trust = await load_trust_store(installed.folder) if self._probes else UNKNOWN_ROOTS
        judge = CertificateJudge(trust, installed.now, installed.leaves.values())
        with trio.move_on_at(deadline):
            await self._probe_ports(installed, judge, list(self._probes.values()))
        observations = await self._evaluate_responses(installed, judge)
        observations = await omit_retired_names(observations, installed)
        self.outdated_identities = frozenset(
            identity
            for identity in observations
            if any(observation.needs_reload for observation in observations[identity])
        )
        self._collect_unmanaged_certificates(installed, observations, expected)
        return observations

    async def probe_all_ports(self, installed: InstalledCertificateIndex) -> Sequence[PortProbes]:
        """Request the unmanaged certificates' names also from services that are not known to read a certificate."""
        self._host = await self.find_sites()
        for listener in self._host.ports:
            self.file_reads[listener.service].update(installed.unmanaged.keys())
        prepare = partial(self._prepare_probes, installed, ())
        prepared = await map_concurrently(prepare, list(self._host.ports), max_concurrency=_MAX_CONCURRENCY)
        ports = [probes for probes in prepared if probes]
        with trio.move_on_after(_PROBING_SECONDS):
            await self._probe_ports(installed, CertificateJudge(UNKNOWN_ROOTS, installed.now), ports)
        return ports

    async def find_restart_risks(
        self, observations: Iterable[ServedCertificateObservation], certificate_dir: Path
    ) -> Sequence[ManualStep]:
        """Return the steps for the web servers that use an installed certificate, after `probe_services`.

        A web server whose sites are unknown may have no observation, so earlier uses count too.
        """
        listeners = {observation.listener for observation in observations}
        servers = {
            sites.config: listener
            for listener, sites in self._host.ports.items()
            if sites.config and (listener in listeners or self.file_reads.get(listener.service))
        }
        if not servers:
            return ()
        find = partial(find_restart_risks, servers, certificate_dir)
        return await run_folder_io_in_thread(WebServerConfigCache, find, timeout=math.inf)

    def survey_ports(
        self,
        known_ports: Mapping[str, KnownPort],
        observations: Sequence[ServedCertificateObservation],
        leaf: LeafCertificate,
    ) -> PortSurvey:
        """Return what the last call of `probe_services` has shown about the ports of one certificate."""
        observations_by_listener = defaultdict(list)
        for observation in observations:
            observations_by_listener[observation.listener].append(observation)
        serving: dict[str, KnownPort] = {}
        listening = set[str]()
        unanswered = set[str]()
        for listener, sites in self._host.ports.items():
            endpoint = listener.endpoint
            listening.add(endpoint)
            observed = observations_by_listener[listener]
            known = known_ports.get(endpoint)
            # A site's name is kept after a new version has dropped it: the mismatch begins only with the next reload.
            names = {observation.name for observation in observed} | (known.names & sites.names if known else set())
            if names:
                _, protocol = self._protocols.get((listener.service, endpoint), (None, ""))
                serving[endpoint] = KnownPort(
                    program=listener.program,
                    protocol=protocol or "",
                    names=frozenset(names),
                    serials=frozenset(
                        observation.leaf.serial
                        for observation in observed
                        if observation.is_current or observation.needs_reload
                    ),
                    is_faulty=not all(observation.is_current for observation in observed),
                    sends_installed_chain={observation.leaf.chain_pem for observation in observed} == {leaf.chain_pem},
                    server_id=sites.config.server_id if sites.config else "",
                    caught_names=frozenset(
                        observation.name for observation in observed if observation.site_match is SiteMatch.CAUGHT
                    )
                    | (known.caught_names & (names - sites.names) if known else set()),
                )
            pending_names = self._pending_names.get(listener)
            if known and pending_names and (not observed or known.names & pending_names):
                unanswered.add(endpoint)
        survey = PortSurvey(serving=serving, unanswered=unanswered, listening=listening)
        return self._add_configuration_changes(survey, known_ports, leaf)

    def _add_configuration_changes(
        self, survey: PortSurvey, known_ports: Mapping[str, KnownPort], leaf: LeafCertificate
    ) -> PortSurvey:
        """Return the survey with the ports and sites whose TLS settings are gone from a web server's configuration."""
        unconfigured = set[str]()
        lost_sites = defaultdict[str, dict[str, str]](dict)
        for endpoint, known in known_ports.items():
            config = find_config_of_port(self._host, endpoint, known)
            if config is None or endpoint in survey.unanswered:
                continue
            if endpoint not in survey.listening:
                tls_ports = {address.port for site in config.sites for address in site.addresses}
                if tls_ports.intersection(parse_check_ports(endpoint.partition(CONTAINER_SEPARATOR)[0])):
                    continue
                unconfigured.add(endpoint)
            files = find_sites_without_tls(known, config)
            for name in files.keys() - select_served_names(files, self._probes.values()):
                if is_name_covered(leaf.names, name):
                    lost_sites[endpoint][name] = files[name]
        return replace(survey, unconfigured=unconfigured, lost_sites=lost_sites)

    def _add_known_services(self, installed: InstalledCertificateIndex, listening: Sequence[TcpListener]) -> None:
        """Count services as readers of the certificates that they have served, so that all their ports are probed."""
        for listener in listening:
            for identity, known_port in installed.known_ports[listener.endpoint].items():
                if known_port.program == listener.program:
                    self.file_reads[listener.service].setdefault(identity, 1)
                    self._protocols[listener.service, listener.endpoint] = listener.processes, known_port.protocol

    async def _add_configured_services(
        self, installed: InstalledCertificateIndex, listening: Sequence[TcpListener]
    ) -> None:
        """Count services as readers of the certificates that their settings refer to. Web ports need no hint."""
        if installed.folder is None or not installed.leaves:
            return
        by_service = {
            (listener.service, listener.program): listener
            for listener in listening
            if listener.port not in _NEVER_PROBED_PORTS and not _is_https_port(listener.port)
        }
        for (service, _), listener in by_service.items():
            search = partial(find_certificates_in_service_settings, listener, installed.folder, installed.leaves)
            for identity in await run_folder_io_in_thread("/etc", search, timeout=math.inf):
                self.file_reads[service].setdefault(identity, 1)

    async def _evaluate_responses(
        self, installed: InstalledCertificateIndex, judge: CertificateJudge
    ) -> Mapping[str, Sequence[ServedCertificateObservation]]:
        """Return the observations by identity, and record what was not verified."""
        observations = defaultdict(list)
        gaps = list(find_gaps_in_configurations(self._host, installed))
        pending_names = {}
        served = {identity for _, leaf in self._list_served_leaves() for identity in installed.find_identities(leaf)}
        for probes in self._probes.values():
            listener = probes.listener
            sites = self._host.ports[listener]
            answers = _collect_answers(probes, sites, installed, served, judge)
            observed = [observation async for observation in CooperativeIterator(answers.evaluate())]
            for observation in observed:
                observations[observation.identity].append(observation)
            if observed or sites.has_tls or _is_well_known_tls_port(listener.port):  # other ports may have no TLS
                gaps += find_unanswered_names(probes, sites, self.file_reads[listener.service], installed)
            gaps += find_unrequested_names(probes, sites, observed, installed)
            pending_names[listener] = {
                name for name, response in probes.find_missing_answers().items() if response.unanswered
            }
        gaps_by_identity = defaultdict(list)
        for gap in dict.fromkeys(gaps):
            gaps_by_identity[gap.identity].append(gap)
        self.gaps = gaps_by_identity
        self._pending_names = pending_names
        return dict(observations)

    def _list_served_leaves(self) -> Collection[tuple[TcpListener, LeafCertificate]]:
        return dict.fromkeys(
            (probes.listener, leaf)
            for probes in self._probes.values()
            for leaves in probes.leaves_by_name.values()
            for leaf in leaves
        )

    def _collect_unmanaged_certificates(
        self,
        installed: InstalledCertificateIndex,
        observations: Mapping[str, Sequence[ServedCertificateObservation]],
        expected: Collection[str],
    ) -> None:
        """Fill `unmanaged` and `discovered` with the certificates that are neither installed nor a predecessor."""
        predecessors = {
            observation.leaf.fingerprint
            for observed in observations.values()
            for observation in observed
            if observation.needs_reload
        }
        # During a reload, an old worker may answer only the probe without a name, which yields no observation.
        being_replaced = {
            (endpoint, serial)
            for endpoint, ports in installed.known_ports.items()
            for identity in ports.keys() & expected
            for serial in ports[identity].serials
        }
        served = [
            (listener, leaf)
            for listener, leaf in self._list_served_leaves()
            if leaf.fingerprint not in predecessors
            and (listener.endpoint, leaf.serial) not in being_replaced
            and not installed.is_installed(leaf)
        ]
        self.unmanaged = []
        self.discovered = []
        only_in_files = dict(installed.unmanaged)
        for listener, leaf in served:
            file = installed.find_unmanaged_file(leaf)
            only_in_files.pop(file, None)
            entry = UnmanagedCertificate(
                names=", ".join(sorted(leaf.names))[:MAX_NAMES_CHARACTERS],
                serial=leaf.serial,
                not_after=format_rfc3339(leaf.not_after),
                service=f"{listener}, port {listener.port}",
            )
            if len(self.unmanaged) < MAX_UNMANAGED_CERTIFICATES and entry not in self.unmanaged:
                self.unmanaged.append(entry)
                self.discovered.append(_build_discovery_entry(leaf, file, listener))
        self.discovered += [_build_discovery_entry(leaf, file) for file, leaf in only_in_files.items()][
            :MAX_UNMANAGED_CERTIFICATES
        ]

    async def _prepare_probes(
        self, installed: InstalledCertificateIndex, expected: Collection[str], listener: TcpListener
    ) -> PortProbes | None:
        """Return the names to request from a port, with the responses that still hold; None if it is not probed."""
        sites = self._host.ports[listener]
        protocol = "" if sites.has_tls else await self._detect_starttls_protocol(listener)
        if protocol is None:
            return None
        read_certificates = self.file_reads[listener.service]
        service_state = listener, read_certificates.total(), sites.config
        probes = self._probes.get((listener.service, listener.endpoint))
        if probes is None or probes.service_state != service_state:
            probes = PortProbes(
                listener=listener,
                target=replace(listener.place(protocol), proxy_protocol=sites.proxy_protocol),
                is_web_port=sites.has_tls or _is_https_port(listener.port),
                service_state=service_state,
            )
            if self.changed_identities is not None and not self._probes:
                changed = {*self.changed_identities, *expected}
                probes.add_stored_answers(find_stored_answers(listener, sites, installed, changed), installed)
        if probes.is_web_port:
            names = _select_names_for_web_port(listener, sites, installed)
        else:
            names = _select_names_for_other_port(listener.port, protocol, installed, read_certificates)
        probes.select_names(names, installed, expected)
        return probes

    async def _probe_ports(
        self, installed: InstalledCertificateIndex, judge: CertificateJudge, ports: Sequence[PortProbes]
    ) -> None:
        """Probe ports concurrently. Then retry, one at a time, those that timed out although their service answers.

        The other probes may have caused the timeout: Dovecot starts one process at a time, which accepts one connection
        from the first port that has any. On a busy host, the last port waits until the other ports are idle.
        """
        await map_concurrently(partial(self._probe_port, installed, judge), ports, max_concurrency=_MAX_CONCURRENCY)
        answering_services = {probes.listener.service for probes in ports if probes.leaves_by_name}
        for probes in ports:
            if probes.has_unconfirmed_timeout and probes.listener.service in answering_services:
                await self._probe_port(installed, judge, probes)

    async def _probe_port(
        self, installed: InstalledCertificateIndex, judge: CertificateJudge, probes: PortProbes
    ) -> None:
        listener = probes.listener
        await probes.update(installed, judge)
        if probes.responses and not _is_well_known_tls_port(listener.port):
            protocol = probes.target.protocol if probes.leaves_by_name else None  # None: the port has no TLS
            self._protocols[listener.service, listener.endpoint] = listener.processes, protocol

    async def _detect_starttls_protocol(self, listener: TcpListener) -> str | None:
        """Return the listener's STARTTLS protocol, "" for direct TLS, or None if it must not be probed."""
        port = listener.port
        key = listener.service, listener.endpoint
        if port in _NEVER_PROBED_PORTS:
            return None
        if _is_well_known_tls_port(port):
            return STARTTLS_PROTOCOL_BY_PORT.get(port, "")
        if not self.file_reads[listener.service]:
            return None
        processes, protocol = self._protocols.get(key, (None, None))
        if processes != listener.processes:
            greeting = b""
            try:
                with trio.move_on_after(_GREETING_WAIT_SECONDS):
                    async with await open_tcp_connection(listener.place()) as connection:
                        greeting = bytes(await connection.receive_some(4096)) or b"closed"
                protocol = next(
                    (name for prefix, name in _PROTOCOL_BY_GREETING.items() if greeting.startswith(prefix)), None
                )
            except (OSError, trio.BrokenResourceError):
                greeting = b"closed"
                protocol = None
            self._protocols[key] = listener.processes, protocol if greeting else ""
        return self._protocols[key][1]


def _collect_answers(
    probes: PortProbes,
    sites: PortSites,
    installed: InstalledCertificateIndex,
    served: Collection[str],
    judge: CertificateJudge,
) -> PortAnswers:
    """Return a port's answers with the names that the port must serve. Some port serves the certificates in `served`.

    Without known sites, these are the names that the port has served before, unless their certificate has moved.
    """
    leaves_by_name = probes.leaves_by_name
    required_names = sites.names or {
        name
        for identity, known_port in installed.known_ports[probes.listener.endpoint].items()
        if identity not in served
        for name in known_port.names & installed.leaves[identity].names
    }
    if probes.target.protocol in SINGLE_CERTIFICATE_PROTOCOLS and leaves_by_name:
        leaves_by_name = dict.fromkeys([NO_NAME, *sorted(required_names)], leaves_by_name[NO_NAME])
    required_names = required_names | _find_rejected_sni_names(leaves_by_name, sites, installed, judge)
    return PortAnswers(probes.listener, leaves_by_name, required_names, installed, judge, sites, probes.target.protocol)


def _find_rejected_sni_names(
    leaves_by_name: Mapping[str, Sequence[LeafCertificate]],
    sites: PortSites,
    installed: InstalledCertificateIndex,
    judge: CertificateJudge,
) -> set[str]:
    """Return the names for which a web server selects a certificate of their own that clients reject.

    HAProxy needs no rule for such a name. The default certificate doesn't count, because it may be a placeholder.
    """
    selectable = {leaf.fingerprint for leaf in sites.leaves if not installed.is_installed(leaf)}
    selectable -= {leaf.fingerprint for leaf in leaves_by_name.get(NO_NAME, ())}
    return {
        name
        for name, (leaf, *_) in leaves_by_name.items()
        if leaf.fingerprint in selectable and name in leaf.names and judge.judge(leaf, name).is_rejected
    }


def _build_discovery_entry(leaf: LeafCertificate, file: str, listener: TcpListener | None = None) -> dict[str, str]:
    listener_fields = (
        {} if listener is None else {"place": f"{get_reported_host_name()}:{listener.port}", "program": str(listener)}
    )
    file_fields = {"file": f"{get_reported_host_name()}:{file}"} if file else {}
    return {"certificate": leaf.pem, **listener_fields, **file_fields}


def _is_https_port(port: int) -> bool:
    return port % 1000 == _HTTPS_PORT


def _is_well_known_tls_port(port: int) -> bool:
    return port in STARTTLS_PROTOCOL_BY_PORT or port in IMPLICIT_TLS_PORTS or _is_https_port(port)


def _select_names_for_web_port(
    listener: TcpListener, sites: PortSites, installed: InstalledCertificateIndex
) -> Sequence[str]:
    """Return the configured names that concern an installed certificate, and the names in all certificates."""
    names = sites.names.union(*(leaf.names for leaf in sites.leaves))
    if sites.config:
        for known in installed.known_ports[listener.endpoint].values():
            names.update(find_sites_without_tls(known, sites.config))
    configured = list_hostnames_to_probe(names)
    return [
        NO_NAME,
        *(name for name in configured if installed.find_responsible_certificates(name, listener.endpoint)),
        *(name for hostnames in installed.hostnames.values() for name in hostnames),
        *list_hostnames_to_probe(_list_names_of_leftover_files(sites, installed)),
    ]


def _list_names_of_leftover_files(sites: PortSites, installed: InstalledCertificateIndex) -> set[str]:
    """Return the names in the sites' files in `certificate_dir` that the agent no longer renews.

    The search in /etc skips that folder, because the backup of a removed site still names such a file. A probe for
    these names discovers the certificate only while the certificate is served.
    """
    leaves_by_path = sites.config.leaves if sites.config else {}
    return {
        name
        for path, leaf in leaves_by_path.items()
        if not installed.is_installed(leaf) and leaf in sites.leaves and installed.folder in path.parents
        for name in leaf.names
    }


def _select_names_for_other_port(
    port: int, protocol: str, installed: InstalledCertificateIndex, read_certificates: Collection[str]
) -> Sequence[str]:
    """Return the names to request at a port whose service has opened the files of `read_certificates`."""
    if protocol in SINGLE_CERTIFICATE_PROTOCOLS:
        return [NO_NAME]
    read = [hostnames for key, hostnames in installed.hostnames.items() if key in read_certificates]
    names = _select_names_of_certificates(read, _MAX_NAMES_PER_OTHER_PORT)
    if _is_well_known_tls_port(port) and installed.has_few_certificates:  # the service may have a copy of any of them
        unread = [hostnames for key, hostnames in installed.hostnames.items() if key not in read_certificates]
        names += _select_names_of_certificates(unread, _MAX_NAMES_PER_OTHER_PORT - len(names))
    if protocol == "xmpp":  # a stream must be addressed to a domain (RFC 6120, 4.7.2)
        names = [name for name in names if name != NO_NAME]
    elif _is_well_known_tls_port(port) or any(name.startswith("*") for name in names):
        names.insert(0, NO_NAME)
    return list(dict.fromkeys(names))


def _select_names_of_certificates(hostname_lists: Sequence[Sequence[str]], max_names: int) -> list[str]:
    """Return the first name of every certificate, and further names while there are fewer than `max_names`."""
    names = [hostnames[0] if hostnames else NO_NAME for hostnames in hostname_lists]
    further_names = [name for hostnames in hostname_lists for name in hostnames[1:]]
    return names + further_names[: max(0, max_names - len(names))]
