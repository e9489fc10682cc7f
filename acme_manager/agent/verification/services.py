"""Determines, without configuration, which certificate each service of this host serves for each managed name.

`listeners.py` shows where and when a probe is worthwhile. Only a TLS handshake proves which certificate is served.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.agent.server.report import get_reported_host_name
from acme_manager.agent.verification.evidence import KnownPort, PortSurvey
from acme_manager.agent.verification.installed import InstalledCertificateIndex, ServedCertificateMatch
from acme_manager.agent.verification.listeners import LocalServiceId, TcpListener, find_tcp_listeners
from acme_manager.agent.verification.service_config import (
    find_certificates_in_service_settings,
    find_server_names_in_service_settings,
)
from acme_manager.domain.hosts.host_report import MAX_NAMES_CHARACTERS, MAX_UNMANAGED_CERTIFICATES, UnmanagedCertificate
from acme_manager.domain.hosts.verification import ServedNameStatus, is_name_covered, shares_name
from acme_manager.domain.times import SECONDS_PER_DAY, format_rfc3339
from acme_manager.tls_probe.handshake import fetch_served_certificate, is_unanswered_probe, open_tcp_connection
from acme_manager.tls_probe.leaf import LeafCertificate
from acme_manager.tls_probe.starttls import (
    SINGLE_CERTIFICATE_PROTOCOLS,
    ProbeInconclusive,
    TlsHandshakeRefused,
    TlsUnavailable,
)
from acme_manager.util.concurrency import map_concurrently, run_folder_io_in_thread

_STARTTLS_PROTOCOL_BY_PORT = {
    21: "ftp",
    25: "smtp",
    110: "pop3",
    143: "imap",
    389: "ldap",
    587: "smtp",
    3306: "mysql",
    5222: "xmpp",
    5432: "postgres",
}
_IMPLICIT_TLS_PORTS = frozenset({465, 636, 853, 990, 993, 995, 5061, 5223, 5671, 6380, 6514, 6697, 8883})
_HTTPS_PORT = 443  # also 8443 and the like: such a service may have many certificates, for different names
# Services on these ports print the data that they receive, or treat a handshake as an attack.
_NEVER_PROBED_PORTS = frozenset(
    {22, 23, 53, 80, 111, 139, 445, 515, 631, 873, 1883, 2049, 6000, 6379, 8080, *range(9100, 9108), 11211}
)
_PROTOCOL_BY_GREETING = {b"220": "smtp", b"* OK": "imap", b"+OK": "pop3"}
_GREETING_WAIT_SECONDS = 1.0  # a service that sends a greeting doesn't begin with TLS
_NO_NAME = ""  # a handshake without a server name
_PROBE_TIMEOUT_SECONDS = 10.0
_SLOW_PROBE_SECONDS = 3.0  # after such a probe, the other names of that port wait for the next run
_MAX_CONCURRENCY = 4
_MAX_PROBES_PER_PORT = 200  # in one run; the next run continues
_MAX_NAMES_PER_OTHER_PORT = 10  # mail servers and the like limit the rate of connections
_HANDSHAKES_PER_SHARED_SOCKET = 10  # all handshakes miss one of two processes once in a million times
_MAX_HANDSHAKES_PER_SHARED_PORT = 100  # for one name
_MAX_READERS = 200
_QUICK_RETRIES = 6  # runs in a row that repeat a probe with an unchanged bad result; after that, once an hour
_PROBES_PER_LIFETIME = 10  # at least, for an unmanaged certificate
_HOUR_SECONDS = 3600.0

ServicePort = tuple[LocalServiceId, str]  # with `TcpListener.endpoint`


class ServedCertificateObservation(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate that a service serves for a managed name."""

    listener: TcpListener
    name: str
    leaf: LeafCertificate
    status: ServedNameStatus
    is_current: bool = False  # `leaf` is the installed certificate, even if that has expired
    conclusive: bool = True  # False: the service may use it on purpose, if another service has the installed one

    @property
    def needs_reload(self) -> bool:
        """Whether the service still serves a predecessor of the installed certificate."""
        return not self.is_current and self.status is not ServedNameStatus.FOREIGN


class _PortProbeResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The certificates that a port sent for one requested name."""

    listener: TcpListener
    leaves: tuple[LeafCertificate, ...] = ()  # the default certificate, then those of other key types
    handshake_refused: bool = False  # another name may still be accepted
    unanswered: bool = False  # the port may serve any certificate
    at: float = 0.0  # when the probe started, by Trio's clock
    service_state: object = None  # changes when the service may have read its files again
    versions: frozenset[bytes] = frozenset()  # fingerprints of the installed certificates that it concerned
    repeats: int = 1  # consecutive probes with this response
    last_valid_leaf: LeafCertificate | None = None  # set if the name now gets another site's certificate


@attrs.define(eq=False)
class LocalServiceProber:
    """Probes the services of this host as seldom as possible, and caches their responses."""

    file_reads: dict[LocalServiceId, Counter[str]] = attrs.field(factory=lambda: defaultdict(Counter))  # by identity
    # Each port's responses are keyed by name.
    _responses: dict[ServicePort, dict[str, _PortProbeResponse]] = attrs.field(factory=lambda: defaultdict(dict))
    _protocols: dict[ServicePort, tuple[object, str | None]] = attrs.field(factory=dict)
    _pending_names: dict[TcpListener, set[str]] = attrs.field(factory=dict)  # without an answer, for every listener
    # The names that a service is still configured for, each with the identity of the certificate that has dropped it.
    _dropped_names: dict[TcpListener, Mapping[str, str]] = attrs.field(factory=dict)
    # Served certificates that the agent did not install.
    unmanaged: list[UnmanagedCertificate] = attrs.field(factory=list)
    discovered: list[dict[str, str]] = attrs.field(factory=list)  # served or in files, for `POST /findings`
    outdated_identities: frozenset[str] = frozenset()  # certificates of which a service serves a predecessor

    def record_file_read(self, service: LocalServiceId, identity: str) -> bool:
        """Record that a service has opened a certificate. Return True if the services should be probed soon."""
        self.file_reads[service][identity] += 1
        return identity in self.outdated_identities

    async def probe_services(
        self, installed: InstalledCertificateIndex, expected: Collection[str] = (), verified: Collection[str] = ()
    ) -> Mapping[str, Sequence[ServedCertificateObservation]]:
        """Return the certificates that services serve for the names of each installed certificate, by identity.

        Certificates that are `expected` have just changed, and may appear at any moment. Certificates that are
        `verified` have passed their `check`.
        """
        listening = await run_folder_io_in_thread("/proc", find_tcp_listeners, timeout=math.inf)
        for port in self._responses.keys() - {(listener.service, listener.endpoint) for listener in listening}:
            del self._responses[port]
        if len(self.file_reads) > _MAX_READERS:  # each login that reads a certificate is a service of its own
            for service in self.file_reads.keys() - {listener.service for listener in listening}:
                del self.file_reads[service]
        self._add_known_services(installed, listening)
        await self._add_configured_services(installed, listening)
        self._pending_names = {listener: set() for listener in listening}
        self._dropped_names = {}
        await map_concurrently(
            partial(self._probe_port, installed, expected), listening, max_concurrency=_MAX_CONCURRENCY
        )
        observations = self._evaluate_cached_responses(installed, verified)
        self.outdated_identities = frozenset(
            identity
            for identity in observations
            if any(observation.needs_reload for observation in observations[identity])
        )
        self._collect_unmanaged_certificates(installed, observations)
        return observations

    def survey_ports(
        self, known_ports: Mapping[str, KnownPort], observations: Sequence[ServedCertificateObservation]
    ) -> PortSurvey:
        """Return what the last call of `probe_services` has shown about the ports of one certificate."""
        serving: dict[str, KnownPort] = {}
        for observation in observations:
            listener = observation.listener
            _, protocol = self._protocols.get((listener.service, listener.endpoint), (None, ""))
            port = serving.get(listener.endpoint, KnownPort(program=listener.program, protocol=protocol or ""))
            serving[listener.endpoint] = replace(
                port, names=port.names | {observation.name}, is_faulty=port.is_faulty or not observation.is_current
            )
        for listener, dropped_names in self._dropped_names.items():  # the mismatch begins only with the next reload
            known = known_ports.get(listener.endpoint)
            if known and not known.names.isdisjoint(dropped_names):
                port = serving.get(listener.endpoint, KnownPort(program=known.program, protocol=known.protocol))
                serving[listener.endpoint] = replace(port, names=port.names | known.names.intersection(dropped_names))
        listening = set[str]()
        unanswered = set[str]()
        for listener, pending_names in self._pending_names.items():
            endpoint = listener.endpoint
            listening.add(endpoint)
            known = known_ports.get(endpoint)
            if known and pending_names and (endpoint not in serving or known.names & pending_names):
                unanswered.add(endpoint)
        return PortSurvey(serving=serving, unanswered=unanswered, listening=listening)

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

    def _evaluate_cached_responses(
        self, installed: InstalledCertificateIndex, verified: Collection[str]
    ) -> Mapping[str, Sequence[ServedCertificateObservation]]:
        candidates: dict[str, list[ServedCertificateObservation]] = defaultdict(list)
        for responses in self._responses.values():
            probed_names = {name for name, response in responses.items() if response.leaves}
            for name, response in responses.items():
                for identity, observation in _extract_observations(response, name, installed, probed_names):
                    candidates[identity].append(observation)
        observations: dict[str, list[ServedCertificateObservation]] = {}
        for identity, observed in candidates.items():
            deployed = identity in verified or any(candidate.is_current for candidate in observed)
            relevant = [candidate for candidate in observed if candidate.conclusive or not deployed]
            if relevant:
                observations[identity] = relevant
        for responses in self._responses.values():
            for name, response in responses.items():
                _add_observation_for_lost_name(observations, response, name, installed)
        for identity, observation in self._iter_mismatches_of_dropped_names():
            observations.setdefault(identity, []).append(observation)
        return observations

    def _iter_mismatches_of_dropped_names(self) -> Iterator[tuple[str, ServedCertificateObservation]]:
        """Yield an identity and an observation for each dropped name that gets a certificate for other names."""
        for listener, dropped_names in self._dropped_names.items():
            for name, identity in dropped_names.items():
                response = self._responses[listener.service, listener.endpoint].get(name)
                if response and response.leaves and not is_name_covered(response.leaves[0].names, name):
                    observation = ServedCertificateObservation(
                        listener=listener, name=name, leaf=response.leaves[0], status=ServedNameStatus.FOREIGN
                    )
                    yield identity, observation

    def _collect_unmanaged_certificates(
        self, installed: InstalledCertificateIndex, observations: Mapping[str, Sequence[ServedCertificateObservation]]
    ) -> None:
        """Fill `unmanaged` and `discovered` with the certificates that are neither installed nor a predecessor."""
        predecessors = {
            observation.leaf.fingerprint
            for observed in observations.values()
            for observation in observed
            if observation.needs_reload
        }
        served = [
            (response.listener, leaf)
            for responses in self._responses.values()
            for response in responses.values()
            for leaf in response.leaves
            if leaf.fingerprint not in predecessors and not installed.is_installed(leaf)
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
                not_after=format_rfc3339(leaf.ends),
                service=f"{listener}, port {listener.port}",
            )
            if len(self.unmanaged) < MAX_UNMANAGED_CERTIFICATES and entry not in self.unmanaged:
                self.unmanaged.append(entry)
                self.discovered.append(_build_discovery_entry(leaf, file, listener))
        self.discovered += [_build_discovery_entry(leaf, file) for file, leaf in only_in_files.items()][
            :MAX_UNMANAGED_CERTIFICATES
        ]

    async def _probe_port(
        self, installed: InstalledCertificateIndex, expected: Collection[str], listener: TcpListener
    ) -> None:
        port = listener.service, listener.endpoint
        protocol = await self._detect_starttls_protocol(listener)
        if protocol is None:
            return
        names = _select_names_to_probe(listener.port, protocol, installed, self.file_reads[listener.service])
        self._dropped_names[listener] = await _find_dropped_names_in_use(listener, installed)
        names = list(dict.fromkeys([*names, *self._dropped_names[listener]]))
        await self._probe_names(installed, expected, listener, protocol, names)
        responses = self._responses[port]
        nameless = responses.get(_NO_NAME)
        if nameless is None or nameless.unanswered or not _shows_port_has_no_tls(nameless):
            self._pending_names[listener] = {
                name for name in names if name not in responses or responses[name].unanswered
            }
        speaks_tls = any(response.leaves for response in responses.values())
        if names and len(responses) == len(names) and not speaks_tls and not _is_well_known_tls_port(listener.port):
            self._protocols[port] = listener.processes, None

    async def _probe_names(
        self,
        installed: InstalledCertificateIndex,
        expected: Collection[str],
        listener: TcpListener,
        protocol: str,
        names: Sequence[str],
    ) -> None:
        """Update the cached responses of a port, as far as the limits of one run allow."""
        responses = self._responses[listener.service, listener.endpoint]
        service_state = listener.processes, self.file_reads[listener.service].total()
        known_leaves = {
            name: installed.leaves[identity]
            for identity, known_port in installed.known_ports[listener.endpoint].items()
            for name in known_port.names
        }
        for name in responses.keys() - set(names):
            del responses[name]
        probes = 0
        for name in names:
            if name != _NO_NAME and _shows_port_has_no_tls(responses.get(_NO_NAME)):
                return
            previous = responses.get(name)
            started = trio.current_time()
            if previous is not None and not _should_probe_again(previous, name, installed, expected, service_state):
                continue
            if previous is None and name in known_leaves:
                previous = _PortProbeResponse(listener=listener, last_valid_leaf=known_leaves[name], repeats=0)
            if probes == _MAX_PROBES_PER_PORT:
                return
            probes += 1
            response = await _probe_all_processes_for_name(listener, protocol, name, installed)
            versions = installed.get_fingerprints(_find_certificates_affecting_response(response, name, installed))
            response = replace(response, at=started, service_state=service_state, versions=versions)
            responses[name] = _merge_probe_history(response, previous, name)
            if trio.current_time() - started > _SLOW_PROBE_SECONDS:
                return

    async def _detect_starttls_protocol(self, listener: TcpListener) -> str | None:
        """Return the listener's STARTTLS protocol, "" for direct TLS, or None if it must not be probed."""
        port = listener.port
        key = listener.service, listener.endpoint
        if port in _NEVER_PROBED_PORTS:
            return None
        if _is_well_known_tls_port(port):
            return _STARTTLS_PROTOCOL_BY_PORT.get(port, "")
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


async def _find_dropped_names_in_use(listener: TcpListener, installed: InstalledCertificateIndex) -> Mapping[str, str]:
    """Return the dropped names that a service still has a site for, each with its certificate's identity.

    A handshake can't tell such a name from a retired name, because both get a certificate for other names.
    """
    dropped_names = installed.find_dropped_names(listener.endpoint)
    if not dropped_names:
        return {}
    configured = await run_folder_io_in_thread(
        "/etc", find_server_names_in_service_settings, listener, timeout=math.inf
    )
    return {name: identity for name, identity in sorted(dropped_names.items()) if name in configured}


def _build_discovery_entry(leaf: LeafCertificate, file: str, listener: TcpListener | None = None) -> dict[str, str]:
    listener_fields = (
        {} if listener is None else {"place": f"{get_reported_host_name()}:{listener.port}", "program": str(listener)}
    )
    file_fields = {"file": f"{get_reported_host_name()}:{file}"} if file else {}
    return {"certificate": leaf.pem, **listener_fields, **file_fields}


def _is_https_port(port: int) -> bool:
    return port % 1000 == _HTTPS_PORT


def _is_well_known_tls_port(port: int) -> bool:
    return port in _STARTTLS_PROTOCOL_BY_PORT or port in _IMPLICIT_TLS_PORTS or _is_https_port(port)


def _select_names_to_probe(
    port: int, protocol: str, installed: InstalledCertificateIndex, read_certificates: Collection[str]
) -> Sequence[str]:
    """Return the names to request at a port whose service has opened the files of `read_certificates`."""
    if protocol in SINGLE_CERTIFICATE_PROTOCOLS:
        return [_NO_NAME]
    if _is_https_port(port):
        names = [name for hostnames in installed.hostnames.values() for name in hostnames]
    else:
        request_all = _is_well_known_tls_port(port) and installed.has_few_certificates
        groups = [
            hostnames for key, hostnames in installed.hostnames.items() if request_all or key in read_certificates
        ]
        names = [hostnames[0] if hostnames else _NO_NAME for hostnames in groups]
        further_names = [name for hostnames in groups for name in hostnames[1:]]
        names += further_names[: max(0, _MAX_NAMES_PER_OTHER_PORT - len(names))]
    if protocol == "xmpp":  # a stream must be addressed to a domain (RFC 6120, 4.7.2)
        names = [name for name in names if name != _NO_NAME]
    elif _is_well_known_tls_port(port):
        names.insert(0, _NO_NAME)
    return list(dict.fromkeys(names))


def _shows_port_has_no_tls(nameless_response: _PortProbeResponse | None) -> bool:
    """Return True if the response to a handshake without a name shows that requesting names is useless."""
    if nameless_response is None or nameless_response.leaves:
        return False
    return not (nameless_response.handshake_refused or _is_https_port(nameless_response.listener.port))


async def _probe_all_processes_for_name(
    listener: TcpListener, protocol: str, name: str, installed: InstalledCertificateIndex
) -> _PortProbeResponse:
    """Return the worst response of the processes at an address. Only repeated handshakes reach all of them."""

    def count_installed(response: _PortProbeResponse) -> int:
        return sum(map(installed.is_installed, response.leaves))

    first = await _probe_listener_for_name(listener, protocol, name, installed)
    if listener.shared_by and count_installed(first):
        handshakes = min(_HANDSHAKES_PER_SHARED_SOCKET * listener.socket_count, _MAX_HANDSHAKES_PER_SHARED_PORT)
        for _ in range(handshakes - 1):
            response = await _probe_listener_for_name(listener, protocol, name, installed)
            if count_installed(response) < count_installed(first):
                return response
    return first


async def _probe_listener_for_name(
    listener: TcpListener, protocol: str, name: str, installed: InstalledCertificateIndex
) -> _PortProbeResponse:
    """Request a name as a client does, and again for each other key type that is installed for the name."""
    target = listener.place(protocol)
    with trio.move_on_after(_PROBE_TIMEOUT_SECONDS):
        try:
            default = await fetch_served_certificate(target, name)
            leaves = [default]
            if is_name_covered(default.names, name):
                for key_type in sorted(installed.get_key_types_for_name(name) - {"", default.key_type}):
                    with suppress(TlsHandshakeRefused):
                        leaves.append(await fetch_served_certificate(target, name, key_type))
        except (TlsUnavailable, ProbeInconclusive) as error:
            return _PortProbeResponse(
                listener=listener,
                handshake_refused=isinstance(error, TlsHandshakeRefused),
                unanswered=is_unanswered_probe(error),
            )
        return _PortProbeResponse(listener=listener, leaves=tuple(dict.fromkeys(leaves)))
    return _PortProbeResponse(listener=listener, unanswered=True)


def _merge_probe_history(
    response: _PortProbeResponse, previous: _PortProbeResponse | None, name: str
) -> _PortProbeResponse:
    """Return the response with its repeat count and last valid certificate, derived from the previous response."""
    if previous is None:
        return response
    if (previous.listener, previous.leaves) == (response.listener, response.leaves):
        response = replace(response, repeats=previous.repeats + 1)
    earlier = previous.last_valid_leaf or next(iter(previous.leaves), None)
    if earlier is None:
        return response
    earlier_names = [name] if name else earlier.names
    was_valid = any(is_name_covered(earlier.names, earlier_name) for earlier_name in earlier_names)
    is_valid = any(
        is_name_covered(leaf.names, earlier_name) for leaf in response.leaves for earlier_name in earlier_names
    )
    return replace(response, last_valid_leaf=earlier) if was_valid and not is_valid else response


def _match_response_to_installed(
    response: _PortProbeResponse, name: str, installed: InstalledCertificateIndex, probed_names: Collection[str] = ()
) -> list[ServedCertificateMatch]:
    matches = (installed.match_served_certificate(leaf, name, probed_names) for leaf in response.leaves)
    return [match for match in matches if match is not None]


def _find_certificates_affecting_response(
    response: _PortProbeResponse, name: str, installed: InstalledCertificateIndex
) -> set[str]:
    """Return the identities of the installed certificates whose renewal may change a response."""
    return {
        *installed.find_certificates_covering(name),
        *(match.identity for match in _match_response_to_installed(response, name, installed)),
    }


def _should_probe_again(
    response: _PortProbeResponse,
    name: str,
    installed: InstalledCertificateIndex,
    expected: Collection[str],
    service_state: object,
) -> bool:
    """Return True if a name should be requested again. A reload is no reason to request hundreds of good names."""
    matches = _match_response_to_installed(response, name, installed)
    concerned = _find_certificates_affecting_response(response, name, installed)
    current = {match.identity for match in matches if match.is_current}
    if not (concerned - current).isdisjoint(expected) or response.versions != installed.get_fingerprints(concerned):
        return True
    age = trio.current_time() - response.at
    service_changed = response.service_state != service_state
    if not response.leaves and _STARTTLS_PROTOCOL_BY_PORT.get(response.listener.port) == "mysql":
        # MySQL logs each probe as a failed login, and counts each failed handshake towards blocking this host.
        return service_changed or (age > SECONDS_PER_DAY and not response.handshake_refused)
    if matches and all(_is_served_correctly(match, name, installed) for match in matches):
        return age > SECONDS_PER_DAY or (service_changed and (installed.has_few_certificates or age > _HOUR_SECONDS))
    if not response.leaves or any(
        not match.is_current and match.status is not ServedNameStatus.FOREIGN for match in matches
    ):
        max_age = _HOUR_SECONDS if response.repeats > _QUICK_RETRIES else 0.0
    else:  # an unmanaged certificate can be renewed without a trace
        lifetime = response.leaves[0].ends - response.leaves[0].begins
        max_age = min(SECONDS_PER_DAY, lifetime.total_seconds() / _PROBES_PER_LIFETIME)
    return age > max_age or service_changed


def _is_served_correctly(match: ServedCertificateMatch, name: str, installed: InstalledCertificateIndex) -> bool:
    return (
        match.is_current
        and match.name == name
        and not installed.leaves[match.identity].describe_missing_chain(match.leaf, name, installed.now)
    )


def _extract_observations(
    response: _PortProbeResponse, name: str, installed: InstalledCertificateIndex, probed_names: Collection[str]
) -> Iterator[tuple[str, ServedCertificateObservation]]:
    """Yield the observations about installed certificates in a response, with the certificates' identities."""
    matches = _match_response_to_installed(response, name, installed, probed_names)
    current = {match.identity for match in matches if match.is_current}
    for match in matches:
        same_name = shares_name(match.leaf, installed.leaves[match.identity])
        conclusive = True
        if match.status is ServedNameStatus.OUTDATED:
            beside_installed = match.identity in current  # it serves clients that need the other key type
            conclusive = same_name and not beside_installed
        elif match.status is ServedNameStatus.FOREIGN:
            if not (same_name and _is_https_port(response.listener.port)):
                continue  # mail servers and databases often run with a self-signed certificate on purpose
            conclusive = False
        observation = ServedCertificateObservation(
            listener=response.listener,
            name=match.name,
            leaf=match.leaf,
            status=match.status,
            is_current=match.is_current,
            conclusive=conclusive,
        )
        yield match.identity, observation


def _add_observation_for_lost_name(
    observations: dict[str, list[ServedCertificateObservation]],
    response: _PortProbeResponse,
    name: str,
    installed: InstalledCertificateIndex,
) -> None:
    """Add an observation if a name that got a managed certificate now gets another site's, unless it has moved."""
    if response.last_valid_leaf is None or not response.leaves:
        return
    match = installed.match_served_certificate(response.last_valid_leaf, name)
    if match is None or match.status is ServedNameStatus.FOREIGN:
        return
    others = [
        existing for existing in observations.get(match.identity, ()) if existing.status is not ServedNameStatus.FOREIGN
    ]
    moved = any(other.listener.port != response.listener.port or other.name == match.name for other in others)
    if moved or (others and name == _NO_NAME):
        return
    observation = ServedCertificateObservation(
        listener=response.listener, name=match.name, leaf=response.leaves[0], status=ServedNameStatus.FOREIGN
    )
    observations.setdefault(match.identity, []).append(observation)
