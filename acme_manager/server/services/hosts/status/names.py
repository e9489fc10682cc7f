"""Finds the names that visitors type to reach a host's certificates.

A certificate's own name is only the last resort, because its main name can belong to a site that is not affected.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from acme_manager.domain.hosts.sites import SiteStatus
from acme_manager.server.services.hosts.reports.verified_sites import parse_verified_sites
from acme_manager.server.services.hosts.status.evaluator import HostDeployment, HostStatus
from acme_manager.server.services.hosts.status.faults import FAILED_RELOAD_CODE, HostFault, HostFaultKind


def list_affected_names(faults: Iterable[HostFault]) -> list[str]:
    """Return the names whose visitors the faults affect, or will affect. Each name occurs once."""
    names = list[str]()
    site_names_by_host = dict[str, Mapping[str, Sequence[str]]]()
    for fault in faults:
        host = fault.host
        if fault.names:
            names += fault.names
            continue
        if host.alert_key not in site_names_by_host:
            site_names_by_host[host.alert_key] = _index_site_names(host)
        for deployment in _list_affected_deployments(fault):
            if deployment.is_leftover:
                continue
            names += site_names_by_host[host.alert_key].get(deployment.id.key) or _list_probed_names(deployment)
    return list(dict.fromkeys(names))


def _list_affected_deployments(fault: HostFault) -> Sequence[HostDeployment]:
    if fault.deployment is not None:
        return (fault.deployment,)
    if fault.kind is HostFaultKind.UNREPORTED:
        return fault.host.unreported
    if fault.kind is HostFaultKind.UNVERIFIABLE:
        return fault.host.unverifiable_certificates
    if fault.code == FAILED_RELOAD_CODE:
        return fault.host.deployments_with_failed_reload
    return fault.host.managed_deployments


def _index_site_names(host: HostStatus) -> Mapping[str, Sequence[str]]:
    """Return the names of the host's existing sites, by the key of their certificate.

    A name that `sync` has yet to add does not depend on that certificate.
    """
    names = defaultdict[str, list[str]](list)
    for site in host.sites or ():
        if site.certificate is not None and site.reported.status != SiteStatus.REMOVED:
            added_names = set(site.reported.added_names)
            names[site.certificate.id.key] += (name for name in site.reported.names if name not in added_names)
    return names


def _list_probed_names(deployment: HostDeployment) -> Sequence[str]:
    installed = deployment.installed
    return [site.host for site in parse_verified_sites(installed)] or [installed.domain or deployment.title]
