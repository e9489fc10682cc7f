"""What verification has learned about each certificate, and the rules for when that knowledge stops counting.

A probe without an answer proves nothing. So a port that has served a certificate stays under verification, and a wrong
certificate counts until a probe shows that it is gone. Does no I/O.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping

import msgspec
from msgspec.structs import replace

from acme_manager.agent.host.listeners import CONTAINER_SEPARATOR
from acme_manager.agent.state.local_deployments import START_GRACE_SECONDS
from acme_manager.agent.verification.probe import TlsProbeResult, make_unverified_result, select_worst_probe_result
from acme_manager.agent.verification.web_servers import WEB_SERVER_PROGRAMS
from acme_manager.domain.dane import HTTPS_PORT, parse_check_ports
from acme_manager.domain.hosts.facts import ServiceFault, ServiceFaultCode
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import SECONDS_PER_DAY

_CLOSED_PORT_RETENTION_SECONDS = 30 * SECONDS_PER_DAY


class KnownPort(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A port on this host that has served a version of a certificate, or another certificate in its place."""

    program: str
    protocol: str = ""  # for STARTTLS
    names: frozenset[str] = frozenset()
    serials: frozenset[str] = frozenset()  # of the served versions, which may share no name with the next version
    is_faulty: bool = False  # the last answer was not the installed certificate
    sends_installed_chain: bool = False  # each of the last answers had exactly the installed CA certificates
    is_closed: bool = False  # nothing listens on the port
    silent_since: float = 0.0  # Unix time of the first verification without an answer; 0 while the port answers
    server_id: str = ""  # see `WebServerConfig.server_id`
    caught_names: frozenset[str] = frozenset()  # which have reached their site through a pattern or as the default
    lost_sites: dict[str, str] = {}  # the site's file for each name that is still configured, but no longer served

    def is_restarting(self, unix_now: float) -> bool:
        """Return True if the port has stopped answering only a moment ago."""
        return bool(self.silent_since) and abs(unix_now - self.silent_since) < START_GRACE_SECONDS

    @property
    def restart_deadline(self) -> float:
        """The Unix time at which a port without an answer no longer counts as restarting."""
        return self.silent_since + START_GRACE_SECONDS

    def is_closed_web_port(self, unix_now: float) -> bool:
        """Return True if a web server has closed this port for longer than a restart takes."""
        return self.program in WEB_SERVER_PROGRAMS and self.is_closed and not self.is_restarting(unix_now)


class PortSurvey(msgspec.Struct, frozen=True, kw_only=True):
    """The latest probes for one certificate. Ports are identified by `TcpListener.endpoint`."""

    serving: Mapping[str, KnownPort]
    unanswered: Collection[str]  # known ports that listen, but whose probes have failed or are still to come
    listening: Collection[str]
    unconfigured: Collection[str] = ()  # closed ports for which the running web server no longer has a TLS site
    lost_sites: Mapping[str, dict[str, str]] = {}  # for `KnownPort.lost_sites`


class ServiceEvidence(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The last result for one service."""

    status: str  # a `ServiceStatus`
    detail: str = ""
    boot_id: str = ""
    start_deadline: float | None = None  # Unix time from which the current silence is an outage; None: not silent


class RequiredHandshake(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A handshake that worked before the certificate's key type changed."""

    address: str  # as in `check`
    name: str
    version: str  # such as `TLS 1.2`
    proxy_protocol: bool = False
    is_refused: bool = False


class CertificateEvidence(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored knowledge about one certificate on this host."""

    ports: dict[str, KnownPort] = {}  # by `TcpListener.endpoint`
    host_failure: TlsProbeResult | None = None
    check_failures: dict[str, TlsProbeResult] = {}  # by address in `check`
    check_lacks_chain: bool = False  # an address in `check` has sent a chain that clients reject
    left_out_names: frozenset[str] = frozenset()  # which the install command has left for the user to configure
    misrouted_names: frozenset[str] = frozenset()  # left-out names that got the certificate from another site even then
    services: dict[str, ServiceEvidence] = {}  # by `LocalService.key`
    other_endpoints: frozenset[str] = frozenset()  # those of `ports` that don't belong to the entry's own service
    key_type: str = ""  # of the last verified version
    handshakes: tuple[RequiredHandshake, ...] = ()  # which have yet to succeed with that key type

    def with_check_results(self, results: Mapping[str, TlsProbeResult]) -> CertificateEvidence:
        """Return the evidence after a `check`. A wrong certificate at an address counts until the check succeeds."""
        failures = {}
        for address, result in results.items():
            if result.is_failure and result.serial:
                failures[address] = result
            elif not result.ok and address in self.check_failures:
                failures[address] = self.check_failures[address]
        lacks_chain = any(
            result.lacks_chain or (self.check_lacks_chain and not result.ok) for result in results.values()
        )
        return replace(self, check_failures=failures, check_lacks_chain=lacks_chain)

    def with_survey(self, survey: PortSurvey, unix_now: float) -> CertificateEvidence:
        """Return the evidence with updated ports.

        A port that answers without the certificate, or was removed from the configuration, is forgotten unless one of
        its sites is still configured.
        """
        ports = dict(survey.serving)
        for endpoint, known in self.ports.items():
            if endpoint in survey.unconfigured:
                continue
            silent_since = known.silent_since or unix_now
            if endpoint in survey.unanswered:
                is_faulty = known.is_faulty or ports.get(endpoint, known).is_faulty  # other names may have answered
                ports[endpoint] = replace(known, is_faulty=is_faulty, is_closed=False, silent_since=silent_since)
            elif endpoint not in survey.listening and unix_now - silent_since < _CLOSED_PORT_RETENTION_SECONDS:
                ports[endpoint] = replace(known, is_closed=True, silent_since=silent_since)
        if any(port.program in WEB_SERVER_PROGRAMS for port in survey.serving.values()):  # the sites have moved
            ports = {endpoint: port for endpoint, port in ports.items() if not port.is_closed_web_port(unix_now)}
        for endpoint, lost_sites in survey.lost_sites.items():
            known = self.ports[endpoint]
            is_closed = endpoint not in survey.listening
            port = ports.get(endpoint, KnownPort(program=known.program, server_id=known.server_id, is_closed=is_closed))
            caught_names = port.caught_names | known.caught_names.intersection(lost_sites)
            ports[endpoint] = replace(port, lost_sites=lost_sites, caught_names=caught_names)
        return replace(self, ports=ports)

    def list_addresses(self) -> list[str]:
        """Return the known `host:port` addresses outside containers: open ports first, then 443, then the lowest."""

        def rank(endpoint: str) -> tuple[bool, bool, int, str]:
            port = min(parse_check_ports(endpoint), default=0)
            return self.ports[endpoint].is_closed, port != HTTPS_PORT, port, endpoint

        return sorted((endpoint for endpoint in self.ports if CONTAINER_SEPARATOR not in endpoint), key=rank)

    def find_unconfirmed_ports(self, unix_now: float) -> Mapping[str, KnownPort]:
        """Return the ports that don't answer, but at which clients may get any version of the certificate."""
        return {
            endpoint: port
            for endpoint, port in self.ports.items()
            if port.is_restarting(unix_now) or (port.silent_since and not port.is_closed)
        }

    def conclude(self, observed: TlsProbeResult | None, unix_now: float) -> TlsProbeResult | None:
        """Return the result for this host, given the result of the ports that have answered. None: not seen."""
        for endpoint, port in self.ports.items():
            if port.serials and port.is_closed_web_port(unix_now):
                fix = f"run `sudo systemctl start {port.program}`"
                if CONTAINER_SEPARATOR in endpoint:
                    fix = f"start {port.program} in its container"
                message = f"{port.program} no longer listens on {endpoint}: {fix}"
                fault = ServiceFault(code=ServiceFaultCode.OTHER, service=port.program, message=message, has_fix=True)
                return TlsProbeResult(ok=False, message=message, faults=(fault,))
        lost = self._describe_lost_sites()
        if lost is not None:
            return select_worst_probe_result([lost, observed]) if observed else lost
        unconfirmed = self.find_unconfirmed_ports(unix_now)
        if not unconfirmed or (observed is not None and observed.is_failure):
            return observed
        if self.host_failure is not None and any(port.is_faulty for port in unconfirmed.values()):
            return self.host_failure
        if observed is not None and observed.lacks_chain:
            return observed
        for endpoint, port in unconfirmed.items():
            if not port.is_restarting(unix_now):
                return make_unverified_result(
                    f"{port.program} has served the certificate at {endpoint}, but no longer answers the agent's "
                    "probes: check the service's log"
                )
        return None

    def _describe_lost_sites(self) -> TlsProbeResult | None:
        """Return the failure for the sites that have lost their TLS settings; None if there are none."""
        names_by_site = defaultdict[tuple[str, str, str], set[str]](set)
        for endpoint, port in self.ports.items():
            fix = f"run `{SYNC_COMMAND}` on this host"
            if CONTAINER_SEPARATOR in endpoint:
                fix = f"restore the settings and reload {port.program}"
            for name in port.lost_sites.keys() - self.left_out_names:
                names_by_site[port.program, port.lost_sites[name], fix].add(name)
        faults = []
        for (program, file, fix), names in sorted(names_by_site.items()):
            message = (
                f"{program} no longer serves HTTPS for {format_truncated_name_list(sorted(names))}, because the site "
                f"in {file} has no TLS settings: {fix}"
            )
            has_open_port = any(names & port.lost_sites.keys() for port in self.ports.values() if not port.is_closed)
            code = ServiceFaultCode.WRONG_CERTIFICATE if has_open_port else ServiceFaultCode.OTHER
            sites = tuple(sorted(names))
            faults.append(ServiceFault(code=code, service=program, sites=sites, message=message, has_fix=True))
        return TlsProbeResult(ok=False, message=faults[0].message, faults=tuple(faults)) if faults else None


NO_EVIDENCE = CertificateEvidence()
EvidenceByIdentity = Mapping[str, CertificateEvidence]
