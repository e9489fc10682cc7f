"""Verifies that a new key type locks out no TLS version, as an ECDSA key does on a server with only RSA ciphers.

The versions are probed only around such a change, because some servers ban clients whose handshakes fail.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from acme_manager.agent.files.layout import EVIDENCE_FILE_PREFIX
from acme_manager.agent.verification.evidence import CertificateEvidence, RequiredHandshake
from acme_manager.agent.verification.probe import NO_NAME, TlsProbeResult, list_hostnames_to_probe
from acme_manager.agent.verification.sites import HostSites
from acme_manager.common.tls_probe.handshake import TLS_VERSIONS, inspect_handshake, is_unanswered_probe
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.starttls import (
    ProbeInconclusive,
    TlsHandshakeRefused,
    TlsUnavailable,
    close_session_gracefully,
)
from acme_manager.common.tls_probe.target import parse_probe_target
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.hosts.facts import ServiceFault, ServiceFaultCode

_MAX_NAMES_PER_WEB_PORT = 10
_MAX_CONCURRENT_HANDSHAKES = 4


async def find_working_handshakes(
    known: CertificateEvidence, checks: Sequence[str], leaf: LeafCertificate, sites: HostSites
) -> tuple[RequiredHandshake, ...]:
    """Return the handshakes that work before the services load `leaf`, and the handshakes that are still required."""
    handshakes = {(handshake.address, handshake.name, handshake.version): handshake for handshake in known.handshakes}

    async def probe_address(address: str) -> None:
        target = parse_probe_target(address)
        proxy_protocol = sites.get_sites_at(target).proxy_protocol
        for name in names_by_address[address][: 1 if target.application_protocol else _MAX_NAMES_PER_WEB_PORT]:
            for version in TLS_VERSIONS:
                handshake = RequiredHandshake(
                    address=address, name=name, version=version, proxy_protocol=proxy_protocol
                )
                try:
                    served = await _perform_handshake(handshake)
                except (TlsUnavailable, ProbeInconclusive) as error:
                    if is_unanswered_probe(error) and not isinstance(error, TlsHandshakeRefused):
                        return
                else:
                    if served.names & leaf.names:  # otherwise another site has answered
                        handshakes[address, name, version] = handshake

    names_by_address = _list_names_by_address(known, checks, leaf)
    await map_concurrently(probe_address, list(names_by_address), max_concurrency=_MAX_CONCURRENT_HANDSHAKES)
    return tuple(handshakes.values())


async def repeat_required_handshakes(
    known: CertificateEvidence, checks: Sequence[str], leaf: LeafCertificate
) -> tuple[RequiredHandshake, ...]:
    """Return the handshakes that have yet to succeed with the key type of `leaf`, each with its latest result."""

    async def repeat(handshake: RequiredHandshake) -> RequiredHandshake | None:
        try:
            served = await _perform_handshake(handshake)
        except (TlsUnavailable, ProbeInconclusive) as error:
            return handshake if is_unanswered_probe(error) else replace(handshake, is_refused=True)
        return None if served.key_type == leaf.key_type else replace(handshake, is_refused=False)

    names_by_address = _list_names_by_address(known, checks, leaf)
    in_use = [
        handshake for handshake in known.handshakes if handshake.name in names_by_address.get(handshake.address, ())
    ]
    return tuple(filter(None, await map_concurrently(repeat, in_use, max_concurrency=_MAX_CONCURRENT_HANDSHAKES)))


def describe_refused_handshakes(known: CertificateEvidence) -> Mapping[str, TlsProbeResult]:
    """Return a failure for each address that has lost a TLS version."""
    failures: dict[str, TlsProbeResult] = {}
    for handshake in known.handshakes:
        if not handshake.is_refused:
            continue
        target = parse_probe_target(handshake.address)
        message = (
            f"{target} refuses {handshake.version} for {handshake.name or 'its default site'} since the key type "
            f"changed to {known.key_type}: enable {known.key_type} cipher suites in the service, or change the key "
            f"type back. To accept the loss, delete {EVIDENCE_FILE_PREFIX}* in certificate_dir"
        )
        fault = ServiceFault(
            code=ServiceFaultCode.OTHER, service=target.host, ports=(target.port,), message=message, has_fix=True
        )
        failures.setdefault(handshake.address, TlsProbeResult(ok=False, message=message, faults=(fault,)))
    return failures


def _list_names_by_address(
    known: CertificateEvidence, checks: Sequence[str], leaf: LeafCertificate
) -> Mapping[str, Sequence[str]]:
    names_by_address = dict.fromkeys(checks, leaf.names)
    for endpoint in known.list_addresses():
        port = known.ports[endpoint]
        names_by_address[f"{endpoint}/{port.protocol}" if port.protocol else endpoint] = port.names
    return {
        address: list_hostnames_to_probe(names) or [NO_NAME]
        for address, names in names_by_address.items()
        if parse_probe_target(address).protocol != "mysql"  # MySQL blocks hosts whose handshakes fail
    }


async def _perform_handshake(handshake: RequiredHandshake) -> LeafCertificate:
    target = replace(parse_probe_target(handshake.address), proxy_protocol=handshake.proxy_protocol)
    close_session = partial(close_session_gracefully, protocol=target.application_protocol)
    served, _ = await inspect_handshake(target, handshake.name, TLS_VERSIONS[handshake.version], close_session)
    return served
