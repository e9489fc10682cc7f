"""Chooses the one step for a fault of a host, and fills in its command, for alerts and for the host's page."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from acme_manager.domain.alerts.advice import AdviceStep, Steps, build_text_steps, fill_argument, fill_arguments
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.report_phrases import shorten_failed_reload
from acme_manager.domain.hosts.sharing import adapt_steps_to_host_keys
from acme_manager.domain.hosts.sites import SiteStatus
from acme_manager.domain.text.sentences import punctuate
from acme_manager.server.services.hosts.reports.verified_sites import list_site_names
from acme_manager.server.services.hosts.status.evaluator import HostDeployment, HostStatus
from acme_manager.server.services.hosts.status.faults import (
    AUTOMATIC_SYNC_CODES,
    FAILED_RELOAD_CODE,
    HostFault,
    HostFaultKind,
)
from acme_manager.server.services.hosts.status.sites import HostSite, are_uncovered_names_proposed
from acme_manager.server.services.hosts.status.summary import HostSummary

_EXPIRED_UNMANAGED_ADVICE = (
    "The host serves an expired certificate that its agent does not manage. Replace the certificate, or ignore it in "
    "discovery if no client depends on it."
)


def choose_next_steps(summary: HostSummary, *, may_name_token: bool) -> Steps:
    """Return the step for the host's worst fault; empty if there is no fault, or a certificate's page has the step.

    While an agent is stopped or refused, no other repair can be delivered or verified, so that fault comes first.
    """
    faults = summary.displayed_faults
    fault = next((fault for fault in faults if fault.is_agent_stopped), faults[0] if faults else None)
    if fault is None or fault.kind is HostFaultKind.INVALID_CERTIFICATE:
        return ()
    if fault.is_caused_by_revert:
        return get_runbook_entry(AUTOMATIC_SYNC_CODES[HostFaultKind.SYNC_REVERTED]).steps
    if fault.kind is HostFaultKind.UNMANAGED_EXPIRED:
        return build_text_steps(_EXPIRED_UNMANAGED_ADVICE)
    fixes = (reported.message for reported in fault.service_faults if reported.has_fix)
    fix = _find_failed_reload(fault) or next(fixes, "")
    return build_text_steps(punctuate(fix)) if fix else choose_steps(fault, may_name_token=may_name_token)


def _find_failed_reload(fault: HostFault) -> str:
    """Return the cause and the fix of the failed reload that is the fault or its cause; else empty."""
    reloads = fault.host.failed_reloads
    deployment = fault.deployment
    if fault.kind is HostFaultKind.OUTDATED and deployment and deployment.use is HostDeploymentStatus.OLD_SERVED:
        reloads = [step for step in reloads if step.certificate == deployment.installed.id_without_owner]
    elif fault.code != FAILED_RELOAD_CODE:
        return ""
    return shorten_failed_reload(reloads[0]) if reloads else ""


def choose_group_steps(faults: Sequence[HostFault], *, may_name_token: bool) -> Steps:
    """Return the step for the faults of one alert, given the first fault of each host, the most urgent host first."""
    first, *others = (choose_steps(fault, may_name_token=may_name_token) for fault in faults)
    if all(steps == first for steps in others):
        return first
    return (
        *first,
        AdviceStep(f"This step is for {faults[0].host.name}. The page of each other host has its own step."),
    )


def choose_steps(fault: HostFault, *, may_name_token: bool) -> Steps:
    """Return the runbook's step for a fault."""
    host = fault.host
    uncovered_sites = _list_uncovered_sites(fault)
    if are_uncovered_names_proposed(uncovered_sites):
        return fill_arguments(get_runbook_entry("proposal waiting").steps, {"ID": host.name})
    steps = get_runbook_entry(fault.code).with_case(_choose_case(fault)).steps
    if uncovered_sites:  # `sync` takes any name of a site
        sites = (site.reported.names for site in uncovered_sites)
        steps = fill_argument(steps, "SITE", shlex.join(names[0] for names in sites if names))
    if host.has_only_trust_targets:
        steps = fill_argument(steps, "CERTIFICATE", "--target TARGET --issuer ISSUER")
    if any(deployment.has_agent_key for deployment in host.managed_deployments):
        steps = adapt_steps_to_host_keys(steps, host.owner)
    arguments = {"HOST": host.name}
    deployment = fault.deployment or next(iter(host.managed_deployments), None)
    if deployment is not None:
        arguments["CERTIFICATE"] = deployment.id.key
        arguments["NAMES"] = ",".join(list_site_names(deployment.installed))
    if host.refusal and may_name_token:
        arguments["TOKEN"] = host.refusal.token_id
    return fill_arguments(steps, arguments)


def _choose_case(fault: HostFault) -> str:
    """Return the case of the runbook entry that the host's report shows; empty for the entry's own advice."""
    host = fault.host
    if fault.is_agent_stopped and host.delivering_host:
        return "destination"
    if fault.kind is HostFaultKind.UNCOVERED_NAMES:
        is_skipped = any(site.reported.is_skipped for site in _list_uncovered_sites(fault))
        skipped_case = "left out" if fault.deployment else "own certificate"
        return skipped_case if is_skipped else ""
    if fault.deployment is None:
        return ""
    sites = _list_sites(host, fault.deployment)
    if fault.kind is HostFaultKind.DELETED:
        return "" if sites or host.omitted_sites else "without sync"
    served = fault.deployment.installed.served
    is_files_only = host.automatic_sync is not None and host.automatic_sync.files_only
    servers_with_other_files = {
        site.reported.web_server for site in sites if site.reported.status == SiteStatus.OTHER_FILES
    }
    if "haproxy" in servers_with_other_files and not is_files_only:
        return "other files in haproxy"
    if any(site.automatic for site in sites if not set(fault.names).isdisjoint(site.reported.names)):
        return "automatic sync"
    if served is not None and served.lacks_name:
        return "removed name" if sites else "removed name without sync"
    if servers_with_other_files:
        return "files only" if is_files_only else "other files"
    return "wrong certificate" if served is not None and served.names_with_wrong_certificate else ""


def _list_uncovered_sites(fault: HostFault) -> list[HostSite]:
    """Return the sites of a hostname mismatch's alert: either those with managed certificates, or the others."""
    if fault.kind is not HostFaultKind.UNCOVERED_NAMES:
        return []
    sites = (site for site in fault.host.sites or () if site.uncovered_names)
    return [site for site in sites if (site.certificate is None) == (fault.deployment is None)]


def _list_sites(host: HostStatus, deployment: HostDeployment) -> list[HostSite]:
    return [site for site in host.sites or () if site.certificate and site.certificate.id == deployment.id]
