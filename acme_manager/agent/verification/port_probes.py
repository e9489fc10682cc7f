"""Requests names from one port, and decides which answers of earlier runs still hold."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.agent.host.listeners import TcpListener
from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.agent.verification.probe import NO_NAME
from acme_manager.common.tls_probe.handshake import is_unanswered_probe
from acme_manager.common.tls_probe.judge import CertificateJudge
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.sampling import Answer, sample_address
from acme_manager.common.tls_probe.starttls import ProbeInconclusive, TlsHandshakeRefused, TlsUnavailable
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.times import SECONDS_PER_DAY

_PROBE_TIMEOUT_SECONDS = 10.0
_SLOW_PROBE_SECONDS = 3.0  # after such a probe without an answer, the port's other names wait for the next update
_ROUTINE_PROBES_PER_WEB_PORT = 100  # in each run; other services limit the rate of connections, and get one probe
_SAMPLED_STORED_ANSWERS = 3  # that an update repeats; they show a fault of the whole port
_QUICK_RETRIES = 6  # runs in a row that repeat a probe without a certificate; after that, once an hour
_SLOW_RETRY_SECONDS = 3600.0


class PortResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The certificates that a port sent for one requested name, or else the `error`."""

    leaves: tuple[LeafCertificate, ...] = ()  # for an ordinary client, then those of other key types
    error: str = ""
    handshake_refused: bool = False  # another name may still be accepted
    unanswered: bool = False  # the port may serve any certificate
    timed_out: bool = False  # unanswered after a long wait
    at: float = -math.inf  # when the probe started, by Trio's clock
    versions: frozenset[bytes] = frozenset()  # fingerprints of the installed certificates that it concerned
    repeats: int = 1  # consecutive probes with this response
    is_stored: bool = False  # an earlier process has made the probe


_NOT_PROBED = PortResponse(error="the service answered too slowly", unanswered=True, repeats=0)


@attrs.define(eq=False, kw_only=True)
class PortProbes:
    """The latest response of a port for each name. Only responses that still hold are kept."""

    listener: TcpListener
    target: ProbeTarget
    is_web_port: bool
    service_state: object  # changes when the service may have read its files again
    responses: dict[str, PortResponse] = attrs.field(factory=dict)

    @property
    def leaves_by_name(self) -> Mapping[str, Sequence[LeafCertificate]]:
        """The certificates for each name that got any."""
        return {name: response.leaves for name, response in self.responses.items() if response.leaves}

    @property
    def has_unconfirmed_timeout(self) -> bool:
        """Whether a probe has timed out, and was not repeated yet."""
        return any(response.timed_out and response.repeats == 1 for response in self.responses.values())

    def add_stored_answers(
        self, leaves_by_name: Mapping[str, LeafCertificate], installed: InstalledCertificateIndex
    ) -> None:
        """Use the answers that an earlier process has got, so that `update` repeats only a sample of these probes."""
        for name, leaf in leaves_by_name.items():
            versions = installed.get_fingerprints(installed.find_identities(leaf))
            self.responses[name] = PortResponse(leaves=(leaf,), versions=versions, is_stored=True)

    def select_names(
        self, names: Sequence[str], installed: InstalledCertificateIndex, expected: Collection[str]
    ) -> None:
        """Set the names to request, and drop the responses that a new or `expected` certificate may change."""
        self.responses = {name: self.responses.get(name, _NOT_PROBED) for name in names}
        for name, response in self.responses.items():
            concerned = _find_concerned_certificates(response, name, installed)
            served = {identity for leaf in response.leaves for identity in installed.find_identities(leaf)}
            is_awaited = any(identity in expected for identity in concerned - served)
            if is_awaited or response.versions != installed.get_fingerprints(concerned):
                self.responses[name] = _NOT_PROBED

    async def update(self, installed: InstalledCertificateIndex, judge: CertificateJudge) -> None:
        """Request the names without a response, and repeat the oldest probes. If an answer differs, repeat all."""
        earlier = dict(self.responses)
        stored = [name for name, response in earlier.items() if response.is_stored]
        repeatable = [name for name, response in earlier.items() if self._may_repeat(response)]
        repeatable += stored[:_SAMPLED_STORED_ANSWERS]
        repeatable.sort(key=lambda name: (not earlier[name].unanswered, earlier[name].at))
        if not await self._request_missing_names(installed, judge):
            return
        for name in repeatable[: _ROUTINE_PROBES_PER_WEB_PORT if self.is_web_port else 1]:
            can_continue = await self._request_name(name, installed, judge)
            if self.responses[name].leaves != earlier[name].leaves:
                self.responses |= {other: _NOT_PROBED for other in earlier if self.responses[other] is earlier[other]}
                await self._request_missing_names(installed, judge)
                return
            if not can_continue:
                return

    def find_missing_answers(self) -> Mapping[str, PortResponse]:
        """Return the response for each name that got no certificate."""
        if self._is_useless_to_request_names():
            return dict.fromkeys(self.responses, self.responses[NO_NAME])
        return {name: response for name, response in self.responses.items() if not response.leaves}

    def _is_useless_to_request_names(self) -> bool:
        nameless = self.responses.get(NO_NAME, _NOT_PROBED)
        return not (nameless is _NOT_PROBED or nameless.leaves or nameless.handshake_refused or self.is_web_port)

    def _may_repeat(self, response: PortResponse) -> bool:
        if response is _NOT_PROBED or response.is_stored:
            return False
        age = trio.current_time() - response.at
        if self.target.protocol == "mysql":
            # MySQL logs each probe as a failed login, and counts each failed handshake towards blocking this host.
            interval = _SLOW_RETRY_SECONDS if response.versions else SECONDS_PER_DAY
            return age > interval and not response.handshake_refused
        return (
            bool(response.leaves or response.versions)
            or response.repeats <= _QUICK_RETRIES
            or age > _SLOW_RETRY_SECONDS
        )

    async def _request_missing_names(self, installed: InstalledCertificateIndex, judge: CertificateJudge) -> bool:
        """Return False if the port hangs."""
        for name in [name for name, response in self.responses.items() if response is _NOT_PROBED]:
            if self._is_useless_to_request_names():
                break
            if not await self._request_name(name, installed, judge):
                return False
        return True

    async def _request_name(self, name: str, installed: InstalledCertificateIndex, judge: CertificateJudge) -> bool:
        """Store a new response for a name. Return False if the port hangs."""
        started = trio.current_time()
        previous = self.responses[name]
        response = await self._probe(name, installed, judge)
        self.responses[name] = replace(
            response,
            timed_out=response.unanswered and trio.current_time() - started >= _SLOW_PROBE_SECONDS,
            at=started,
            versions=installed.get_fingerprints(_find_concerned_certificates(response, name, installed)),
            repeats=previous.repeats + 1 if previous.leaves == response.leaves else 1,
        )
        return not self.responses[name].timed_out

    async def _probe(self, name: str, installed: InstalledCertificateIndex, judge: CertificateJudge) -> PortResponse:
        """Return the worst response of the port's processes, with each key type that is installed for the name."""

        def select_key_types(default: LeafCertificate) -> Collection[str]:
            return installed.get_key_types_for_name(name) if is_name_covered(default.names, name) else ()

        def count_installed(answer: Answer) -> int:
            return sum(map(installed.is_installed, answer))

        def rank(answer: Answer) -> tuple[int, bool]:
            return count_installed(answer), not any(judge.judge(leaf).is_rejected for leaf in answer)

        try:
            sample = await sample_address(
                self.target,
                name,
                needs_series=lambda answer: bool(self.listener.shared_by and count_installed(answer)),
                select_key_types=select_key_types,
                known_servers=self.listener.socket_count,
                answer_timeout=_PROBE_TIMEOUT_SECONDS,
            )
        except (TlsUnavailable, ProbeInconclusive) as error:
            return _build_failed_response(error)
        if sample.interruption and len(sample.answers) == 1:  # one of the processes may hang
            return _build_failed_response(sample.interruption)
        return PortResponse(leaves=min(sample.answers, key=rank))


def _build_failed_response(error: TlsUnavailable | ProbeInconclusive) -> PortResponse:
    return PortResponse(
        error=str(error),
        handshake_refused=isinstance(error, TlsHandshakeRefused),
        unanswered=is_unanswered_probe(error),
    )


def _find_concerned_certificates(response: PortResponse, name: str, installed: InstalledCertificateIndex) -> set[str]:
    """Return the identities of the installed certificates whose renewal may change a response."""
    names = [name] if name else [served_name for leaf in response.leaves for served_name in leaf.names]
    return {
        *(identity for covered in names for identity in installed.find_certificates_covering(covered)),
        *(identity for leaf in response.leaves for identity in installed.find_identities(leaf)),
    }
