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

from acme_manager.agent.server.report import this_host
from acme_manager.agent.verification.installed import Installed, Match
from acme_manager.agent.verification.listeners import Listener, Service, listeners
from acme_manager.agent.verification.probe import Leaf, connect, look
from acme_manager.agent.verification.starttls import SINGLE_CERTIFICATE_PROTOCOLS, HandshakeRefused, NoTls, Unseen
from acme_manager.domain.host_report import LONGEST_NAMES, MOST_FOREIGN, Foreign
from acme_manager.domain.times import rfc3339
from acme_manager.domain.verification import NameStatus, covers, shares_name
from acme_manager.util.concurrency import in_folder, together

_STARTTLS = {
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
_TLS = frozenset({465, 636, 853, 990, 993, 995, 5061, 5223, 5671, 6380, 6514, 6697, 8883})
_WEB = 443  # also 8443 and the like: such a service may have many certificates, for different names
# Services on these ports print the data that they receive, or treat a handshake as an attack.
_NEVER = frozenset(
    {22, 23, 53, 80, 111, 139, 445, 515, 631, 873, 1883, 2049, 6000, 6379, 8080, *range(9100, 9108), 11211}
)
_GREETINGS = {b"220": "smtp", b"* OK": "imap", b"+OK": "pop3"}
_LISTEN = 1.0  # a service that sends a greeting doesn't begin with TLS
_NO_NAME = ""  # a handshake without a server name
_PROBE_TIMEOUT_SECONDS = 10.0
_SLOW_PROBE_SECONDS = 3.0  # after such a probe, the other names of that port wait for the next run
_MAX_CONCURRENCY = 4
_MAX_PROBES_PER_PORT = 200  # in one run; the next run continues
_MAX_NAMES_PER_OTHER_PORT = 10  # mail servers and the like limit the rate of connections
_MAX_READERS = 200
_QUICK_RETRIES = 6  # runs in a row that repeat a probe with an unchanged bad result; after that, once an hour
_PROBES_PER_LIFETIME = 10  # at least, for an unmanaged certificate
_HOUR = 3600.0
_DAY = 86400.0

Port = tuple[Service, int]


class Sight(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate that a service serves for a managed name."""

    listener: Listener
    name: str
    leaf: Leaf
    status: NameStatus
    current: bool = False  # `leaf` is the installed certificate, even if that has expired
    conclusive: bool = True  # False: the service may use it on purpose, if another service has the installed one

    @property
    def needs_reload(self) -> bool:
        """Whether the service still serves a predecessor of the installed certificate."""
        return not self.current and self.status is not NameStatus.FOREIGN


class _Answer(msgspec.Struct, frozen=True, kw_only=True):
    """The certificates that a port sent for one requested name."""

    listener: Listener
    leaves: tuple[Leaf, ...] = ()  # the default certificate, then those of other key types
    handshake_refused: bool = False  # another name may still be accepted
    at: float = 0.0  # when the probe started, by Trio's clock
    service_state: object = None  # changes when the service may have read its files again
    versions: frozenset[bytes] = frozenset()  # fingerprints of the installed certificates that it concerned
    repeats: int = 1  # consecutive probes with this response
    lost: Leaf | None = None  # set if the name now gets another site's certificate


@attrs.define(eq=False)
class Sights:
    """Probes the services of this host as seldom as possible, and caches their responses."""

    readings: dict[Service, Counter[str]] = attrs.field(factory=lambda: defaultdict(Counter))  # by identity
    _answers: dict[Port, dict[str, _Answer]] = attrs.field(factory=lambda: defaultdict(dict))  # by name
    _protocols: dict[Port, tuple[object, str | None]] = attrs.field(factory=dict)
    foreign: list[Foreign] = attrs.field(factory=list)  # served certificates that the agent did not install
    found: list[dict[str, str]] = attrs.field(factory=list)  # served or in files, for `POST /findings`
    old: frozenset[str] = frozenset()  # certificates of which a service serves a predecessor

    def note_reading(self, service: Service, identity: str) -> bool:
        """Record that a service has opened a certificate. Return True if the services should be probed soon."""
        self.readings[service][identity] += 1
        return identity in self.old

    async def look(
        self, installed: Installed, expected: Collection[str] = (), verified: Collection[str] = ()
    ) -> Mapping[str, Sequence[Sight]]:
        """Return the certificates that services serve for the names of each installed certificate, by identity.

        Certificates that are `expected` have just changed, and may appear at any moment. Certificates that are
        `verified` have passed their `check`.
        """
        listening = await in_folder("/proc", listeners, patience=math.inf)
        for port in self._answers.keys() - {(listener.service, listener.port) for listener in listening}:
            del self._answers[port]
        if len(self.readings) > _MAX_READERS:  # each login that reads a certificate is a service of its own
            for service in self.readings.keys() - {listener.service for listener in listening}:
                del self.readings[service]
        await together(partial(self._probe_port, installed, expected), listening, at_once=_MAX_CONCURRENCY)
        observations = self._judge(installed, verified)
        self.old = frozenset(
            identity
            for identity in observations
            if any(observation.needs_reload for observation in observations[identity])
        )
        self._list_unmanaged(installed, observations)
        return observations

    def _judge(self, installed: Installed, verified: Collection[str]) -> Mapping[str, Sequence[Sight]]:
        candidates: dict[str, list[Sight]] = defaultdict(list)
        for responses in self._answers.values():
            probed_names = {name for name, response in responses.items() if response.leaves}
            for name, response in responses.items():
                for identity, observation in _sights_in(response, name, installed, probed_names):
                    candidates[identity].append(observation)
        observations: dict[str, list[Sight]] = {}
        for identity, observed in candidates.items():
            deployed = identity in verified or any(candidate.current for candidate in observed)
            relevant = [candidate for candidate in observed if candidate.conclusive or not deployed]
            if relevant:
                observations[identity] = relevant
        for responses in self._answers.values():
            for name, response in responses.items():
                _add_lost_name(observations, response, name, installed)
        return observations

    def _list_unmanaged(self, installed: Installed, sights: Mapping[str, Sequence[Sight]]) -> None:
        """Fill `unmanaged` and `discovered` with the certificates that are neither installed nor a predecessor."""
        predecessors = {
            observation.leaf.fingerprint
            for observed in sights.values()
            for observation in observed
            if observation.needs_reload
        }
        served = [
            (response.listener, leaf)
            for responses in self._answers.values()
            for response in responses.values()
            for leaf in response.leaves
            if leaf.fingerprint not in predecessors and not installed.has(leaf)
        ]
        self.foreign = []
        self.found = []
        only_in_files = dict(installed.others)
        for listener, leaf in served:
            file = installed.file_of(leaf)
            only_in_files.pop(file, None)
            entry = Foreign(
                names=", ".join(sorted(leaf.names))[:LONGEST_NAMES],
                serial=leaf.serial,
                not_after=rfc3339(leaf.ends),
                service=f"{listener}, port {listener.port}",
            )
            if len(self.foreign) < MOST_FOREIGN and entry not in self.foreign:
                self.foreign.append(entry)
                self.found.append(_found(leaf, file, listener))
        self.found += [_found(leaf, file) for file, leaf in only_in_files.items()][:MOST_FOREIGN]

    async def _probe_port(self, installed: Installed, expected: Collection[str], listener: Listener) -> None:
        protocol = await self._protocol_of(listener)
        if protocol is None:
            return
        port = listener.service, listener.port
        responses = self._answers[port]
        file_reads = self.readings[listener.service]
        service_state = listener.processes, file_reads.total()
        names = _names_to_request(listener.port, protocol, installed, file_reads)
        for name in responses.keys() - set(names):
            del responses[name]
        probes = 0
        for name in names:
            if name != _NO_NAME and _offers_no_tls(responses.get(_NO_NAME)):
                return
            previous = responses.get(name)
            started = trio.current_time()
            if previous is not None and not _is_due(previous, name, installed, expected, service_state):
                continue
            if probes == _MAX_PROBES_PER_PORT:
                return
            probes += 1
            response = await _request(listener, protocol, name, installed)
            versions = installed.versions(_concerned(response, name, installed))
            response = replace(response, at=started, service_state=service_state, versions=versions)
            responses[name] = _with_history(response, previous, name)
            if trio.current_time() - started > _SLOW_PROBE_SECONDS:
                return
        speaks_tls = any(response.leaves for response in responses.values())
        if names and not speaks_tls and not _is_known(listener.port):
            self._protocols[port] = listener.processes, None

    async def _protocol_of(self, listener: Listener) -> str | None:
        """Return the listener's STARTTLS protocol, "" for direct TLS, or None if it must not be probed."""
        port = listener.port
        key = (listener.service, listener.port)
        if port in _NEVER:
            return None
        if _is_known(port):
            return _STARTTLS.get(port, "")
        if not self.readings[listener.service]:
            return None
        processes, protocol = self._protocols.get(key, (None, None))
        if processes != listener.processes:
            greeting = b""
            try:
                with trio.move_on_after(_LISTEN):
                    async with await connect(listener.place()) as connection:
                        greeting = bytes(await connection.receive_some(4096)) or b"closed"
                protocol = next((name for prefix, name in _GREETINGS.items() if greeting.startswith(prefix)), None)
            except (OSError, trio.BrokenResourceError):
                greeting = b"closed"
                protocol = None
            self._protocols[key] = listener.processes, protocol if greeting else ""
        return self._protocols[key][1]


def _found(leaf: Leaf, file: str, listener: Listener | None = None) -> dict[str, str]:
    listener_fields = {} if listener is None else {"place": f"{this_host()}:{listener.port}", "program": str(listener)}
    file_fields = {"file": f"{this_host()}:{file}"} if file else {}
    return {"certificate": leaf.pem, **listener_fields, **file_fields}


def _is_web(port: int) -> bool:
    return port % 1000 == _WEB


def _is_known(port: int) -> bool:
    return port in _STARTTLS or port in _TLS or _is_web(port)


def _names_to_request(port: int, protocol: str, installed: Installed, read: Collection[str]) -> Sequence[str]:
    """Return the names to request at a port whose service has opened the files of `read_certificates`."""
    if protocol in SINGLE_CERTIFICATE_PROTOCOLS:
        return [_NO_NAME]
    if _is_web(port):
        names = [name for hostnames in installed.hostnames.values() for name in hostnames]
    else:
        request_all = _is_known(port) and installed.few
        groups = [hostnames for key, hostnames in installed.hostnames.items() if request_all or key in read]
        names = [hostnames[0] if hostnames else _NO_NAME for hostnames in groups]
        further_names = [name for hostnames in groups for name in hostnames[1:]]
        names += further_names[: max(0, _MAX_NAMES_PER_OTHER_PORT - len(names))]
    if protocol == "xmpp":  # a stream must be addressed to a domain (RFC 6120, 4.7.2)
        names = [name for name in names if name != _NO_NAME]
    elif _is_known(port):
        names.insert(0, _NO_NAME)
    return list(dict.fromkeys(names))


def _offers_no_tls(nameless: _Answer | None) -> bool:
    """Return True if the response to a handshake without a name shows that requesting names is useless."""
    if nameless is None or nameless.leaves:
        return False
    return not (nameless.handshake_refused or _is_web(nameless.listener.port))


async def _request(listener: Listener, protocol: str, name: str, installed: Installed) -> _Answer:
    """Request a name as a client does, and again for each other key type that is installed for the name."""
    target = listener.place(protocol)
    with trio.move_on_after(_PROBE_TIMEOUT_SECONDS):
        try:
            default = await look(target, name)
            leaves = [default]
            if covers(default.names, name):
                for key_type in sorted(installed.key_types(name) - {"", default.key_type}):
                    with suppress(HandshakeRefused):
                        leaves.append(await look(target, name, key_type))
        except (NoTls, Unseen) as error:
            return _Answer(listener=listener, handshake_refused=isinstance(error, HandshakeRefused))
        return _Answer(listener=listener, leaves=tuple(dict.fromkeys(leaves)))
    return _Answer(listener=listener)


def _with_history(answer: _Answer, previous: _Answer | None, name: str) -> _Answer:
    """Return the response with its repeat count and last valid certificate, derived from the previous response."""
    if previous is None:
        return answer
    if (previous.listener, previous.leaves) == (answer.listener, answer.leaves):
        answer = replace(answer, repeats=previous.repeats + 1)
    earlier = previous.lost or next(iter(previous.leaves), None)
    if earlier is None:
        return answer
    earlier_names = [name] if name else earlier.names
    was_valid = any(covers(earlier.names, earlier_name) for earlier_name in earlier_names)
    is_valid = any(covers(leaf.names, earlier_name) for leaf in answer.leaves for earlier_name in earlier_names)
    return replace(answer, lost=earlier) if was_valid and not is_valid else answer


def _matches(answer: _Answer, name: str, installed: Installed, answered: Collection[str] = ()) -> list[Match]:
    matches = (installed.match(leaf, name, answered) for leaf in answer.leaves)
    return [match for match in matches if match is not None]


def _concerned(answer: _Answer, name: str, installed: Installed) -> set[str]:
    """Return the identities of the installed certificates whose renewal may change a response."""
    return {*installed.covering(name), *(match.identity for match in _matches(answer, name, installed))}


def _is_due(answer: _Answer, name: str, installed: Installed, expected: Collection[str], service_state: object) -> bool:
    """Return True if a name should be requested again. A reload is no reason to request hundreds of good names."""
    matches = _matches(answer, name, installed)
    concerned = _concerned(answer, name, installed)
    current = {match.identity for match in matches if match.current}
    if not (concerned - current).isdisjoint(expected) or answer.versions != installed.versions(concerned):
        return True
    age = trio.current_time() - answer.at
    service_changed = answer.service_state != service_state
    if not answer.leaves and _STARTTLS.get(answer.listener.port) == "mysql":
        # MySQL logs each probe as a failed login, and counts each failed handshake towards blocking this host.
        return service_changed or (age > _DAY and not answer.handshake_refused)
    if matches and all(_is_flawless(match, name, installed) for match in matches):
        return age > _DAY or (installed.few and service_changed)
    if not answer.leaves or any(not match.current and match.status is not NameStatus.FOREIGN for match in matches):
        max_age = _HOUR if answer.repeats > _QUICK_RETRIES else 0.0
    else:  # an unmanaged certificate can be renewed without a trace
        lifetime = answer.leaves[0].ends - answer.leaves[0].begins
        max_age = min(_DAY, lifetime.total_seconds() / _PROBES_PER_LIFETIME)
    return age > max_age or service_changed


def _is_flawless(match: Match, name: str, installed: Installed) -> bool:
    return match.current and match.name == name and not installed.leaves[match.identity].lacks(match.leaf, name)


def _sights_in(
    answer: _Answer, name: str, installed: Installed, answered: Collection[str]
) -> Iterator[tuple[str, Sight]]:
    """Yield the observations about installed certificates in a response, with the certificates' identities."""
    matches = _matches(answer, name, installed, answered)
    current = {match.identity for match in matches if match.current}
    for match in matches:
        same_name = shares_name(match.leaf, installed.leaves[match.identity])
        conclusive = True
        if match.status is NameStatus.OUTDATED:
            beside_installed = match.identity in current  # it serves clients that need the other key type
            conclusive = same_name and not beside_installed
        elif match.status is NameStatus.FOREIGN:
            if not (same_name and _is_web(answer.listener.port)):
                continue  # mail servers and databases often run with a self-signed certificate on purpose
            conclusive = False
        observation = Sight(
            listener=answer.listener,
            name=match.name,
            leaf=match.leaf,
            status=match.status,
            current=match.current,
            conclusive=conclusive,
        )
        yield match.identity, observation


def _add_lost_name(sights: dict[str, list[Sight]], answer: _Answer, name: str, installed: Installed) -> None:
    """Add an observation if a name that got a managed certificate now gets another site's, unless it has moved."""
    if answer.lost is None or not answer.leaves:
        return
    match = installed.match(answer.lost, name)
    if match is None or match.status is NameStatus.FOREIGN:
        return
    others = [existing for existing in sights.get(match.identity, ()) if existing.status is not NameStatus.FOREIGN]
    moved = any(other.listener.port != answer.listener.port or other.name == match.name for other in others)
    if moved or (others and name == _NO_NAME):
        return
    observation = Sight(listener=answer.listener, name=match.name, leaf=answer.leaves[0], status=NameStatus.FOREIGN)
    sights.setdefault(match.identity, []).append(observation)
