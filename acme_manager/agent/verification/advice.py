"""Turns the observations about a certificate into one result that names each faulty service and its fix."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from shlex import join, quote

import trio
from msgspec.structs import replace

from acme_manager.agent.host.listeners import TcpListener
from acme_manager.agent.verification.coverage import CoverageGap, GapKind
from acme_manager.agent.verification.observations import ServedCertificateObservation
from acme_manager.agent.verification.probe import (
    TlsProbeResult,
    format_verified_sites,
    get_fault_code,
    make_client_only_result,
    make_unverified_result,
    select_worst_probe_result,
)
from acme_manager.agent.verification.sites import SiteMatch
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.facts import ServiceFault, ServiceFaultCode
from acme_manager.domain.hosts.report_phrases import REMOVED_NAME_ERROR
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.hosts.verification import ServedNameStatus, shares_name
from acme_manager.domain.text.name_lists import MAX_LISTED_NAMES, format_truncated_name_list
from acme_manager.domain.times import format_utc_time

RELOAD_COMMAND = "systemctl reload"
_SYSTEMCTL_TIMEOUT_SECONDS = 10.0
_FIX_FAILED_RELOAD = "keep the service running, and correct the error that made post_cmd_run fail"
_APACHE_PROGRAMS = frozenset({"apache2", "httpd"})
_USE_FILES_IN = "configure it to use the files in"
_ADD_HOOK = "For renewals, post_cmd_run must reload this service too"
_FINISH_SETUP = "To finish an install command, run `acme-manager-client setup --retry`"


async def combine_observations_into_result(
    observations: Sequence[ServedCertificateObservation],
    installed: LeafCertificate,
    now: datetime,
    gaps: Sequence[CoverageGap] = (),
    *,
    reload_failed: bool = False,
) -> TlsProbeResult | None:
    """Combine the observations and gaps of one certificate. Return None if no service is known to use it."""
    messages = {kind: [gap.message for gap in gaps if gap.kind is kind] for kind in GapKind}
    faults = sorted((observation for observation in observations if not observation.is_current), key=_fault_sort_key)
    current = [observation for observation in observations if observation.is_current]
    results = []
    if messages[GapKind.REFUSED]:
        results.append(TlsProbeResult(ok=False, message="; ".join(messages[GapKind.REFUSED])))
    if faults:
        results.append(await _combine_faults(faults, current, installed, reload_failed=reload_failed))
    if current:
        results.append(await _combine_successes(current, installed, now))
    if messages[GapKind.UNVERIFIED]:
        results.append(make_unverified_result("; ".join(messages[GapKind.UNVERIFIED])))
    if not results:
        return None
    result = select_worst_probe_result(results)
    reported = messages[GapKind.UNVERIFIED] if result.unverified else []
    skipped = dict.fromkeys([*messages[GapKind.UNVERIFIED], *messages[GapKind.NOTE]])
    return replace(result, notes=tuple(message for message in skipped if message not in reported))


async def _combine_successes(
    observations: Sequence[ServedCertificateObservation], installed: LeafCertificate, now: datetime
) -> TlsProbeResult:
    if installed.client_only:
        return make_client_only_result(str(observations[0].listener), installed)
    by_answer = defaultdict(list)
    for observation in observations:
        by_answer[observation.leaf, str(observation.listener)].append(observation)
    faults = []
    for (leaf, service), group in by_answer.items():
        names = format_truncated_name_list(sorted({observation.name for observation in group}))
        fix = await _advise_on_missing_chain(group) if leaf.chain_fault else ""
        message = installed.describe_missing_chain(leaf, f"for {names}, {service}", now, fix=fix)
        if message:
            faults.append(_build_fault(ServiceFaultCode.MISSING_CHAIN, group, message))
    sites = {
        site
        for observation in observations
        if observation.site_match is not SiteMatch.OTHER_SITE
        for site in format_verified_sites(observation.name, observation.listener.port, observation.protocol)
    }
    return TlsProbeResult(
        ok=True,
        status=observations[0].status,
        message="; ".join(dict.fromkeys(fault.message for fault in faults)),
        serial=installed.serial,
        not_after=installed.not_after,
        faults=tuple(faults),
        verified_sites=tuple(sorted(sites)),
    )


async def _advise_on_missing_chain(group: Sequence[ServedCertificateObservation]) -> str:
    """Return the fix for the sites of one service that lack the chain, although the installed files have it."""
    first = group[0]
    names = sorted({member.name for member in group if member.sync_command and member.site_match is SiteMatch.LISTED})
    if names:
        command = f"{SYNC_COMMAND} {join(names[:MAX_LISTED_NAMES])}"
        return f"The site uses {first.other_file}. To switch to the agent's files, run `{command}` on this host"
    fix = f"Use the certificate file in {first.folder}, which includes the chain with `bundle: true`"
    if first.listener.program in _APACHE_PROGRAMS:
        fix += ", and remove any SSLCertificateChainFile"
    return f"{fix}. Then load the change: {await get_reload_instruction(first.listener)}"


def _build_fault(code: ServiceFaultCode, group: Sequence[ServedCertificateObservation], message: str) -> ServiceFault:
    return ServiceFault(
        code=code,
        service=str(group[0].listener),
        ports=tuple(sorted({observation.listener.port for observation in group})),
        sites=tuple(sorted({observation.name for observation in group})),
        message=message,
        has_fix=True,
    )


def _classify_fault(observation: ServedCertificateObservation, installed: LeafCertificate) -> ServiceFaultCode:
    if observation.hides_installed:
        return ServiceFaultCode.OTHER
    if observation.status is ServedNameStatus.FOREIGN and not is_name_covered(installed.names, observation.name):
        return ServiceFaultCode.NAME_REMOVED
    return get_fault_code(observation.status)


async def _combine_faults(
    faults: Sequence[ServedCertificateObservation],
    current: Sequence[ServedCertificateObservation],
    installed: LeafCertificate,
    *,
    reload_failed: bool,
) -> TlsProbeResult:
    """Return the worst fault, with the facts about each failing place. The address is named if another one works."""
    groups = defaultdict(list)
    for fault in faults:
        service = fault.listener.shared_by or str(fault.listener)
        code = _classify_fault(fault, installed)
        groups[service, code, fault.listener.program, fault.leaf.fingerprint, fault.other_file].append(fault)
    places = []
    messages = []
    described_services = set()
    for (service, code, *_), group in groups.items():
        fault = group[0]
        message = await _describe_wrong_served_certificate(group, installed, reload_failed=reload_failed)
        working = {other.listener for other in current if other.name == fault.name} - {fault.listener}
        if str(fault.listener) in map(str, working) and not fault.shadowing:
            message += f" (seen at {fault.listener.place()})"
        places.append(_build_fault(code, group, message))
        # `places` has all wrong sites of a service, so the message describes only the first.
        if fault.needs_reload or service not in described_services:
            messages.append(message)
        described_services.add(service)
    first = faults[0]
    return TlsProbeResult(
        ok=False,
        status=first.status,
        is_rejected=first.is_rejected,
        message="; ".join(messages),
        serial=first.leaf.serial,
        not_after=first.leaf.not_after,
        faults=tuple(places),
    )


def _fault_sort_key(observation: ServedCertificateObservation) -> tuple[bool, bool, bool, datetime]:
    """Sort outages first, then predecessors, each beginning with the earliest expiry."""
    is_expired = observation.status is ServedNameStatus.EXPIRED
    return not is_expired, not observation.is_rejected, not observation.needs_reload, observation.leaf.not_after


async def _describe_wrong_served_certificate(
    group: Sequence[ServedCertificateObservation], installed: LeafCertificate, *, reload_failed: bool
) -> str:
    observation = group[0]
    served = observation.leaf
    if observation.hides_installed:
        return (
            f"{observation.listener} has the certificate for {observation.name}, but most clients prefer the "
            f"{served.key_type} certificate of {format_truncated_name_list(sorted(served.names))} beside it (serial "
            f"{served.serial}): remove that certificate from the site, and reload the service"
        )
    if observation.status is ServedNameStatus.FOREIGN:
        return _describe_foreign_certificate(observation, installed)
    if observation.listener.shared_by:
        return (
            f"port {observation.listener.port} serves an {observation.status} certificate for {observation.name}, "
            f"valid until {format_utc_time(served.not_after)}. Several processes share the port's connections: "
            f"{format_truncated_name_list(observation.listener.shared_by)}. Stop any leftover process, and reload the "
            "others"
        )
    # A service that can't reload its configuration may not start again, so a restart could cause an outage.
    instruction = _FIX_FAILED_RELOAD if reload_failed else await get_reload_instruction(observation.listener)
    if observation.other_file and not reload_failed:  # a failed command may be the command that updates a copy
        instruction = _advise_switch_from_other_file(observation, installed, instruction)
    elif observation.status is ServedNameStatus.EXPIRED and not shares_name(served, installed):
        instruction = f"{_USE_FILES_IN} {observation.folder}, then {instruction}. {_get_final_step(observation)}"
    sites = format_truncated_name_list(dict.fromkeys(member.name for member in group))
    ports = sorted({member.listener.port for member in group})
    return (
        f"{observation.listener} serves an {observation.status} certificate for {sites} on "
        f"{'port' if len(ports) == 1 else 'ports'} {', '.join(map(str, ports))}, valid until "
        f"{format_utc_time(served.not_after)}. {_describe_stopped_renewal(observation)}To fix this: {instruction}"
    )


def _describe_stopped_renewal(observation: ServedCertificateObservation) -> str:
    """Return a sentence and a space if no ACME client renews the served certificate; otherwise an empty string."""
    if not observation.stopped_client:
        return ""
    return f"Nothing renews that certificate, because {observation.stopped_client}'s renewal is stopped. "


def _advise_switch_from_other_file(
    observation: ServedCertificateObservation, installed: LeafCertificate, reload_instruction: str
) -> str:
    """Return the fix for a service that is configured with another file. A restored site has also lost its route."""
    if observation.sync_command and observation.may_be_leftover:
        return (
            f"if the site is retired, delete {observation.other_file}, reload HAProxy, and run `{SYNC_COMMAND}`. To "
            f"keep the site, run only `{observation.sync_command}` on this host"
        )
    if observation.sync_command:
        return (
            f"run `{observation.sync_command}` on this host. That command switches the site from "
            f"{observation.other_file}. Copy its changes into any template of the site"
        )
    missing = sorted(name for name in observation.leaf.names if not is_name_covered(installed.names, name))
    if missing and shares_name(observation.leaf, installed):  # a report has no room for further sentences
        return (
            f"add {format_truncated_name_list(missing)} to the certificate, unless no longer needed. Then configure "
            f"the service to use the files in {observation.folder}, and {reload_instruction}"
        )
    return (
        f"{_USE_FILES_IN} {observation.folder} instead of {observation.other_file}, then {reload_instruction}. "
        f"{_get_final_step(observation)}"
    )


def _get_final_step(observation: ServedCertificateObservation) -> str:
    return _FINISH_SETUP if observation.has_export_hook else _ADD_HOOK


def _describe_foreign_certificate(observation: ServedCertificateObservation, installed: LeafCertificate) -> str:
    served = observation.leaf
    if not is_name_covered(installed.names, observation.name):
        restore = "Add the name to the certificate again"
        if observation.sync_command:
            restore = f"Run `{observation.sync_command}` on this host to add the name again"
        return (
            f"{observation.listener} still has a site for {observation.name}, but {REMOVED_NAME_ERROR}, "
            f"so clients get a hostname mismatch. {restore}, or give the "
            "site another certificate. If the name is retired, remove the name from the service's configuration"
        )
    if observation.shadowing:
        return (
            f"{observation.listener} answers for {observation.name} with another site's certificate on port "
            f"{observation.listener.port}, because {observation.shadowing}, and reload the service"
        )
    if observation.rejection and served.can_serve(observation.name):
        return (
            f"{observation.listener} serves an unmanaged certificate for {observation.name} that clients reject "
            f"({observation.rejection}): correct the site's certificate file, or use the files in "
            f"{observation.folder}, and reload the service"
        )
    advice = f"{_USE_FILES_IN} {observation.folder}, and reload the service. {_get_final_step(observation)}"
    if observation.sync_command and observation.site_match is SiteMatch.LISTED:
        # The site may have a purchased certificate for other names.
        advice = f"run `{SYNC_COMMAND} {quote(observation.name)}` on this host"
    if not is_name_covered(served.names, observation.name):
        description = f"the certificate of {format_truncated_name_list(sorted(served.names))}"
        if observation.listener.program == "haproxy":
            advice += ". If the name is only for HTTP, move its rules to a frontend without TLS"
    elif served.self_signed:
        description = "a self-signed certificate"
    else:
        description = f"an unmanaged certificate (serial {served.serial})"
    if observation.other_file:
        switch = _advise_switch_from_other_file(observation, installed, "reload the service")
        stopped_renewal = _describe_stopped_renewal(observation)
        advice = f"the service is configured with another file. {stopped_renewal}To fix this: {switch}"
    return f"{observation.listener} serves {description} for {observation.name}: {advice}"


async def get_reload_instruction(listener: TcpListener) -> str:
    """Return the command or instruction that makes a service read its certificate files again."""
    service = listener.service
    if service.container:
        return (
            f"restart container {service.container} (a reload is enough if the container mounts the directory instead "
            "of single files)"
        )
    if not service.unit:
        return f"reload or restart {listener.program}"
    can_reload = b""
    with trio.move_on_after(_SYSTEMCTL_TIMEOUT_SECONDS), suppress(OSError):
        command = ["systemctl", "show", "--property=CanReload", "--value", f"{service.unit}.service"]
        can_reload = (await trio.run_process(command, capture_stdout=True, check=False)).stdout.strip()
    verb = RELOAD_COMMAND if can_reload == b"yes" else "systemctl restart"
    return f"{verb} {quote(service.unit)}"
