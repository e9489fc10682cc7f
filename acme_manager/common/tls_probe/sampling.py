"""Probes an address for a name, for the agent's verification, `check`, destinations and monitored endpoints.

Several servers can share an address, and only a series of handshakes reaches all of them. A routine probe makes one
handshake. A series confirms a new certificate or the end of a fault, and covers an address that is known to be shared.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from contextlib import suppress

import attrs
import trio

from acme_manager.common.tls_probe.handshake import fetch_served_certificate
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.starttls import ProbeInconclusive, ProbeTimedOut, TlsHandshakeRefused, TlsUnavailable
from acme_manager.common.tls_probe.target import ProbeTarget

_HANDSHAKES_PER_SERVER = 10  # a series misses one of two servers once in a million times
_ASSUMED_SERVERS = 2
_MAX_SERIES_HANDSHAKES = 100
_SERIES_HANDSHAKES_IF_RATE_LIMITED = 2  # for mail servers, file servers and databases
_SERIES_TIMEOUT_SECONDS = 10.0

Answer = tuple[LeafCertificate, ...]
"""The certificate for an ordinary client, followed by the certificates of other key types."""


@attrs.frozen
class AddressSample:
    """The different answers of an address, in the order of their arrival, and the error that has ended a series."""

    answers: tuple[Answer, ...]
    interruption: TlsUnavailable | ProbeInconclusive | None = None


async def sample_address(
    target: ProbeTarget,
    name: str,
    *,
    needs_series: Callable[[Answer], bool],
    select_key_types: Callable[[LeafCertificate], Iterable[str]],
    known_servers: int = 0,
    answer_timeout: float = math.inf,
) -> AddressSample:
    """Request a name, and repeat the request if the first answer `needs_series`.

    `select_key_types` gets the default certificate, and returns the key types to request too. `answer_timeout` is in
    seconds, and applies beside the timeouts of each handshake.

    Raises TlsUnavailable or ProbeInconclusive if the first request fails. A later failure only ends the series, because
    the server may limit the rate of connections.
    """

    # A series omits the key types that the first answer lacks, because each refused request starts a process.
    missing_key_types: dict[LeafCertificate, set[str]] = {}  # by the default certificate

    async def fetch_answer() -> Answer:
        with trio.move_on_after(answer_timeout):
            default = await fetch_served_certificate(target, name)
            leaves = [default]
            omitted_key_types = {"", default.key_type, *missing_key_types.get(default, ())}
            for key_type in sorted(set(select_key_types(default)) - omitted_key_types):
                with suppress(TlsHandshakeRefused):  # the server has no certificate of this type
                    leaves.append(await fetch_served_certificate(target, name, key_type))
            return tuple(dict.fromkeys(leaves))
        raise ProbeTimedOut(f"no answer within {answer_timeout:.0f} s")

    answers = [await fetch_answer()]
    interruption = None
    if needs_series(answers[0]):
        first_default = answers[0][0]
        served_key_types = {leaf.key_type for leaf in answers[0]}
        missing_key_types[first_default] = set(select_key_types(first_default)) - served_key_types
        with trio.move_on_after(_SERIES_TIMEOUT_SECONDS):
            try:
                for _ in range(_count_series_handshakes(target, known_servers)):
                    answer = await fetch_answer()
                    if answer not in answers:
                        answers.append(answer)
            except (TlsUnavailable, ProbeInconclusive) as error:
                interruption = error
    return AddressSample(tuple(answers), interruption)


def _count_series_handshakes(target: ProbeTarget, known_servers: int) -> int:
    if target.application_protocol and not known_servers:
        return _SERIES_HANDSHAKES_IF_RATE_LIMITED
    return min(_HANDSHAKES_PER_SERVER * (known_servers or _ASSUMED_SERVERS), _MAX_SERIES_HANDSHAKES)
