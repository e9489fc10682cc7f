"""Selects the stored results that spare the agent run of a setup command one handshake for each unchanged site."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping

from acme_manager.agent.host.listeners import TcpListener
from acme_manager.agent.verification.evidence import KnownPort
from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.agent.verification.sites import PortSites
from acme_manager.common.tls_probe.leaf import LeafCertificate


def find_stored_answers(
    listener: TcpListener, sites: PortSites, installed: InstalledCertificateIndex, changed: Collection[str]
) -> Mapping[str, LeafCertificate]:
    """Return the installed certificate for each name on which the last verification and the configuration agree.

    Omits the names of the `changed` identities, and the names that several installed certificates cover.
    """
    if sites.config is None or listener.shared_by:
        return {}
    configured = defaultdict[str, set[bytes]](set)  # fingerprints, by name
    for site in sites.sites:
        fingerprints = {leaf.fingerprint for leaf in sites.config.list_leaves(site)}
        for name in site.names:
            configured[name] |= fingerprints
    answers = {}
    for identity, port in installed.known_ports[listener.endpoint].items():
        leaf = installed.leaves[identity]
        if identity in changed or port.server_id != sites.config.server_id or not _has_served_only(port, leaf):
            continue
        for name in port.names:
            if configured[name] == {leaf.fingerprint} and installed.find_certificates_covering(name) == [identity]:
                answers[name] = leaf
    return answers


def _has_served_only(port: KnownPort, leaf: LeafCertificate) -> bool:
    has_fault = port.is_faulty or port.silent_since or port.lost_sites
    return not has_fault and port.sends_installed_chain and port.serials == {leaf.serial}
