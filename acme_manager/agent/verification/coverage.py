"""Lists the names, addresses and ports at which a certificate could not be verified. Does no I/O."""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import takewhile

import msgspec

from acme_manager.agent.host.listeners import TcpListener
from acme_manager.agent.verification.evidence import CertificateEvidence
from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.agent.verification.observations import ServedCertificateObservation
from acme_manager.agent.verification.port_probes import PortProbes
from acme_manager.agent.verification.probe import (
    describe_skipped_names,
    describe_unknown_sites,
    list_hostnames_to_probe,
)
from acme_manager.agent.verification.sites import HostSites, PortSites, SiteMatch
from acme_manager.agent.verification.web_servers import WebServerConfig
from acme_manager.agent.web_config.model import ANY_IPV4_ADDRESS, ANY_IPV6_ADDRESS, Site
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.starttls import SINGLE_CERTIFICATE_PROTOCOLS
from acme_manager.domain.certificates.wildcards import get_covering_wildcard, is_name_covered
from acme_manager.domain.text.name_lists import format_truncated_name_list

_ANY_ADDRESS_LABELS = {ANY_IPV4_ADDRESS: "0.0.0.0 (IPv4)", ANY_IPV6_ADDRESS: "[::] (IPv6)"}


class GapKind(enum.Enum):
    """What a gap means for the certificate's result."""

    REFUSED = enum.auto()  # clients get no valid certificate: a failure
    UNVERIFIED = enum.auto()  # a known use was not checked: the certificate is not verified
    NOTE = enum.auto()  # the agent can't know of any use there: the result only mentions the gap


class CoverageGap(msgspec.Struct, frozen=True):
    """A place at which the agent has seen no certificate for the installed certificate `identity`."""

    identity: str
    kind: GapKind
    message: str


def find_gaps_in_configurations(host: HostSites, installed: InstalledCertificateIndex) -> Iterator[CoverageGap]:
    """Yield the gaps for sites that can't be reached, or whose names can't be listed."""
    for unreachable in host.unreachable:
        kind = GapKind.NOTE if unreachable.is_probed_elsewhere else GapKind.UNVERIFIED
        identities = {
            identity for name in unreachable.names for identity in installed.find_responsible_certificates(name)
        }
        for identity in identities | _find_identities(unreachable.leaves, installed):
            yield CoverageGap(identity, kind, unreachable.reason)
    for config, listener in {sites.config: listener for listener, sites in host.ports.items() if sites.config}.items():
        if config.error:  # a site on any port may use any certificate
            message = _describe_unreadable_config(listener, config)
            yield from (CoverageGap(identity, GapKind.NOTE, message) for identity in installed.leaves)
        for site in config.sites:
            yield from _find_gaps_for_patterns(listener, site, config.list_leaves(site), installed)
    yield from _find_gaps_at_other_addresses(host, installed)


def _find_gaps_at_other_addresses(host: HostSites, installed: InstalledCertificateIndex) -> Iterator[CoverageGap]:
    """Yield the gaps for names that a web server has at only some of the TLS addresses of a port.

    Names that resolve to such an address are probed there (`name_lookup.py`). The others are only notes, unless their
    lookup has failed.
    """
    for listener, sites, missing_names in host.list_missing_names():
        names_by_gap = defaultdict(list)
        for name in sorted(missing_names):
            kind = GapKind.UNVERIFIED if name in sites.unresolved_names else GapKind.NOTE
            for identity in installed.find_responsible_certificates(name):
                names_by_gap[identity, kind].append(name)
        address = listener.bound_address if sites.other_addresses else listener.address
        for (identity, kind), names in names_by_gap.items():
            message = (
                f"{listener} was not verified for {format_truncated_name_list(names)} on port {listener.port} of "
                f"{_ANY_ADDRESS_LABELS.get(address, address)}, where only other sites are configured: if clients "
                "connect there, configure the site and its certificate there too"
            )
            if kind is GapKind.UNVERIFIED:
                message += ". The DNS lookup that shows where clients connect has failed: check this host's resolver"
            yield CoverageGap(identity, kind, message)


def _find_gaps_for_patterns(
    listener: TcpListener, site: Site, leaves: Sequence[LeafCertificate], installed: InstalledCertificateIndex
) -> Iterator[CoverageGap]:
    """Yield the gaps for a site's patterns. No name can be requested, so the site's certificate files are judged."""
    hostnames = list_hostnames_to_probe(site.names)
    patterns = sorted(name for name in site.names.difference(hostnames) if not set(name).isdisjoint("~*?$"))
    if not patterns:
        return
    subject = f"the names of {listener} that match {format_truncated_name_list(patterns)}"
    advice = f"configure the site in {site.block.path} to use the files in certificate_dir, and reload the service"
    wildcards = {wildcard for leaf in leaves for wildcard in leaf.wildcards}
    wildcards.update(filter(None, map(_find_wildcard_for_pattern, patterns)))
    for pattern in patterns:
        if pattern.endswith(".*") and not pattern.startswith("~"):
            wildcards |= _find_wildcards_for_prefix(pattern.removesuffix("*"), leaves, installed)
    for wildcard in sorted(wildcards):
        related = [leaf for leaf in leaves if wildcard in map(get_covering_wildcard, leaf.names)]
        is_probed = wildcard in map(get_covering_wildcard, hostnames)
        in_use = _find_identities(related, installed)
        for identity in in_use or installed.find_responsible_certificates(wildcard):
            if in_use or is_probed:
                yield CoverageGap(identity, GapKind.NOTE, f"{subject} were not verified")
            elif related and all(leaf.not_after <= installed.now for leaf in related):
                yield CoverageGap(identity, GapKind.REFUSED, f"{subject} have an expired certificate: {advice}")
            else:
                message = f"{subject} were not verified, and may get another certificate: {advice}"
                yield CoverageGap(identity, GapKind.UNVERIFIED, message)


def _find_wildcard_for_pattern(pattern: str) -> str:
    """Return the wildcard for the domain with which a pattern ends; empty if it ends with no literal domain."""
    labels = pattern.replace("[.]", ".").replace("\\", "").rstrip("$)").split(".")
    literal_labels = list(takewhile(lambda label: label.replace("-", "").isalnum(), reversed(labels)))
    return ".".join(["*", *reversed(literal_labels)]) if literal_labels else ""


def _find_wildcards_for_prefix(
    prefix: str, leaves: Sequence[LeafCertificate], installed: InstalledCertificateIndex
) -> set[str]:
    """Return the wildcards that concern a site such as `shop.*`: all, if its certificates fit no such name."""
    fitting = {name for leaf in leaves for name in leaf.names if name.startswith((prefix, "*."))}
    if fitting:
        return set(map(get_covering_wildcard, fitting))
    return {wildcard for leaf in installed.leaves.values() for wildcard in leaf.wildcards}


def find_unanswered_names(
    probes: PortProbes, sites: PortSites, read_certificates: Collection[str], installed: InstalledCertificateIndex
) -> Iterator[CoverageGap]:
    """Yield the gaps for the names that got no certificate, at a port whose service uses `read_certificates`."""
    listener = probes.listener
    in_use = _find_identities(sites.leaves, installed) if sites.has_tls else read_certificates
    has_answers = bool(probes.leaves_by_name)
    names_by_cause = defaultdict(list)
    for name, response in probes.find_missing_answers().items():
        if not name and response.unanswered and not has_answers:
            message = f"{listener} was not verified at {listener.place()} ({response.error}): check the service's log"
            yield from (CoverageGap(identity, GapKind.UNVERIFIED, message) for identity in in_use)
        for identity in installed.find_responsible_certificates(name, listener.endpoint):
            if name in sites.names or (response.unanswered and has_answers and identity in in_use):
                kind = GapKind.UNVERIFIED if response.unanswered else GapKind.REFUSED
                names_by_cause[identity, kind, response.error].append(name)
    for (identity, kind, error), names in names_by_cause.items():
        problem = "serves no certificate" if kind is GapKind.REFUSED else "was not verified"
        message = (
            f"{listener} {problem} for {format_truncated_name_list(names)} at {listener.place()} ({error}): check the "
            "service's configuration and log"
        )
        yield CoverageGap(identity, kind, message)


def find_unrequested_names(
    probes: PortProbes,
    sites: PortSites,
    observations: Sequence[ServedCertificateObservation],
    installed: InstalledCertificateIndex,
) -> Iterator[CoverageGap]:
    """Yield the gaps for the certificates that a port serves, and may serve for more names than were requested."""
    if probes.target.protocol in SINGLE_CERTIFICATE_PROTOCOLS:
        return
    listener = probes.listener
    names_by_identity = defaultdict(set)
    for observation in observations:
        names_by_identity[observation.identity].add(observation.name)
    served = {observation.identity for observation in observations if observation.is_current}
    for identity, names in names_by_identity.items():
        if sites.config and sites.config.error:
            yield CoverageGap(identity, GapKind.UNVERIFIED, _describe_unreadable_config(listener, sites.config))
            continue
        unknown_sites = describe_unknown_sites(listener, installed.leaves[identity], names, sites.names)
        if unknown_sites and probes.is_web_port and identity in served:
            yield CoverageGap(identity, GapKind.NOTE, unknown_sites)
        skipped = [name for name in installed.hostnames[identity] if name not in probes.responses]
        if skipped:
            yield CoverageGap(identity, GapKind.UNVERIFIED, describe_skipped_names(listener, skipped))


def select_unserved_names(
    evidence: CertificateEvidence, leaf: LeafCertificate, observations: Iterable[ServedCertificateObservation]
) -> frozenset[str]:
    """Return the left-out names that a certificate still covers, and whose sites serve no installed certificate."""
    names = evidence.left_out_names
    if not names:
        return frozenset()
    served = set()
    for observation in observations:
        is_caught = observation.site_match is SiteMatch.CAUGHT and observation.name not in evidence.misrouted_names
        if observation.is_current and (is_caught or observation.site_match is SiteMatch.LISTED):
            served.add(observation.name)
    served |= set(map(get_covering_wildcard, served))
    return frozenset(name for name in names if name not in served and is_name_covered(leaf.names, name))


def find_left_out_gaps(identity: str, names: Collection[str]) -> Iterator[CoverageGap]:
    """Yield the gap for the names that the install command has left out, if there are any."""
    if names:
        message = (
            f"no site serves the certificate for {format_truncated_name_list(sorted(names))} since the install command "
            "ran: configure the web server to use the files in certificate_dir. If this host needs no such site, run "
            "a new install command with --web-server=none"
        )
        yield CoverageGap(identity, GapKind.UNVERIFIED, message)


def _describe_unreadable_config(listener: TcpListener, config: WebServerConfig) -> str:
    return f"the sites of {listener} were not verified, because {config.error}"


def _find_identities(leaves: Iterable[LeafCertificate], installed: InstalledCertificateIndex) -> set[str]:
    return {identity for leaf in leaves for identity in installed.find_identities(leaf)}
