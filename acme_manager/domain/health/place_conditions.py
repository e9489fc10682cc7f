"""Expresses the state of a certificate's places as a condition code and a sentence, for the API and for filters."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from itertools import chain

from msgspec.structs import replace

from acme_manager.domain.alerts.advice import AdviceStep, Steps, build_text_steps, fill_arguments
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.endpoints.state import EndpointEvidence
from acme_manager.domain.health.condition import CertificateCondition, ConditionCode, ConditionRemedy
from acme_manager.domain.health.faults import FaultTotal, JudgedPlaces
from acme_manager.domain.health.places import CertificatePlaces, FaultCode
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import format_utc_time

_FAULT_SENTENCES = {
    FaultCode.OUTDATED: "An older or different certificate is served by {places}{for_names}.",
    FaultCode.REVOKED: "The certificate on {places} is revoked.",
    FaultCode.UNTRUSTED: "The certificate on {places} has no valid path to a trusted root.",
    FaultCode.LEAKED_KEY: "The key on {places} was reported as compromised.",
    FaultCode.SERVER_KEY: "The new key is from the server, so the agent on {places} needs your consent to install it.",
    FaultCode.NAME_REMOVED: "The certificate no longer covers {names}, so a site on {places} has a hostname mismatch.",
    FaultCode.NOT_SERVED: "The certificate is not served by {places}{for_names}.",
    FaultCode.MISSING_CHAIN: (
        "The certificate is served without its intermediate CA certificate by {places}{for_names}."
    ),
    FaultCode.UNCOVERED_NAMES: "The certificate does not cover {names}, so a site on {places} has a hostname mismatch.",
}
_ENDPOINT_GAPS = {
    EndpointEvidence.INSUFFICIENT: ("A monitored endpoint does not confirm the current version.", ""),
    EndpointEvidence.NOT_CHECKED: (
        "A monitored endpoint of the certificate has not been checked completely.",
        "Look at the last check of each endpoint that is not verified.",
    ),
    EndpointEvidence.NAMES_MISSING: (
        "Only some names of the certificate have a monitored endpoint.",
        "Monitor all names of the certificate, and at least one host below each wildcard.",
    ),
}
_VERIFY_DEPLOYMENT_ADVICE = (
    "To verify the deployment, run an agent on the host. If the certificate is served on another address, set 'check' "
    "in the agent's configuration to that address."
)


def describe_fault(fault: FaultTotal) -> str:
    """Return the sentence about one kind of fault."""
    names = format_truncated_name_list(fault.names)
    for_names = f" for {names}" if names and fault.place_count == 1 else ""  # other places can fail for other names
    return _FAULT_SENTENCES[fault.code].format(places=fault.place_list, names=names, for_names=for_names)


def describe_failed_deployments(judged: JudgedPlaces, now: datetime) -> CertificateCondition | None:
    """Return the condition that stands for the places without the current version; None if there are no such places."""
    faults = [fault for fault in judged.faults.values() if fault.is_failed_deployment]
    if not faults:
        return None
    if HostDeploymentStatus.OLD_SERVED in judged.overdue_statuses:
        code = ConditionCode.OLD_SERVED
    elif FaultCode.OUTDATED in judged.faults:
        code = ConditionCode.NOT_INSTALLED
    else:
        code = ConditionCode.NOT_SERVED
    worst_status = judged.overdue_statuses[0]
    runbook_key = worst_status.value
    arguments = {"HOST": judged.places.hosts[worst_status][0]}
    unaccepted_key = judged.faults.get(FaultCode.SERVER_KEY)
    if unaccepted_key is not None:
        runbook_key = "server key not accepted"
        arguments = {"NAME": unaccepted_key.names[0]}
    return CertificateCondition(
        code=code,
        severity=faults[0].severity,
        sentence=" ".join(sentence for fault in faults for sentence in _iter_sentences(fault, now)),
        remedy=ConditionRemedy.HOSTS,
        steps=fill_arguments(get_runbook_entry(runbook_key).steps, arguments),
        runbook_key=runbook_key,
    )


def _iter_sentences(fault: FaultTotal, now: datetime) -> Iterator[str]:
    yield describe_fault(fault)
    if fault.outage_at is not None and fault.outage_at <= now:
        yield f"The outdated certificate expired on {format_utc_time(fault.outage_at)}."


def describe_deployment_progress(
    valid: CertificateCondition, judged: JudgedPlaces, now: datetime, *, has_acme_client: bool
) -> CertificateCondition:
    """Return how far the deployment of a `valid` certificate has come, if no deployment has failed."""
    places = judged.places
    if places.hosts_with_removed_site and len(places.hosts_with_removed_site) >= places.host_count:
        hosts = format_truncated_name_list(places.hosts_with_removed_site, len(places.hosts_with_removed_site))
        return _build_unverified(
            f"The certificate is still installed on {hosts}, but its site was removed.",
            (AdviceStep("Retire the certificate on the host", command=SYNC_COMMAND),),
        )
    in_progress = _describe_deployment_in_progress(judged, now)
    if in_progress is not None:
        return in_progress
    if not places.is_verified:
        gap, advice = _explain_missing_verification(places, has_acme_client=has_acme_client)
        return _build_unverified(f"{gap} {valid.sentence}".lstrip(), build_text_steps(advice))
    deployment = "The certificate is deployed."
    if FaultCode.MISSING_CHAIN in judged.faults:
        deployment = "The certificate is deployed, but is served without a valid intermediate CA certificate."
    return replace(valid, sentence=f"{deployment} {valid.sentence}")


def _describe_deployment_in_progress(judged: JudgedPlaces, now: datetime) -> CertificateCondition | None:
    places = judged.places
    deadline = judged.rollout.deadline
    arriving = places.hosts.get(HostDeploymentStatus.ARRIVING)
    if arriving:
        destinations = format_truncated_name_list(arriving, len(arriving))
        return _build_arriving(f"The certificate was delivered to {destinations}, and should be applied there later.")
    if places.is_verified or deadline is None or judged.rollout.is_past_deadline(now):
        return None
    if not places.hosts:
        sentence = "The certificate is new, and no host reports having it."
        return CertificateCondition(code=ConditionCode.ISSUED, severity=Severity.QUIET, sentence=sentence)
    if set(places.hosts) == {HostDeploymentStatus.UNSEEN}:  # such as disconnected hosts, where nothing is in progress
        return None
    if places.is_seen_deployed:  # only the check of an endpoint is missing
        return None
    if set(places.hosts) == {HostDeploymentStatus.INSTALLED}:
        return _build_arriving("The certificate is installed on its hosts, but no agent has seen a service use it yet.")
    pending = [names for status, names in places.hosts.items() if status.needs_attention]
    hosts = format_truncated_name_list(chain.from_iterable(pending), sum(map(len, pending))) or "its hosts"
    return _build_arriving(
        f"The certificate is being deployed to {hosts}. This should finish by {format_utc_time(deadline)}."
    )


def _explain_missing_verification(places: CertificatePlaces, *, has_acme_client: bool) -> tuple[str, str]:
    """Return what is missing, and the advice. Either can be empty."""
    if places.endpoint_evidence in _ENDPOINT_GAPS:
        return _ENDPOINT_GAPS[places.endpoint_evidence]
    if has_acme_client:  # agents report only the certificates that they manage
        return "", ""
    if places.downloads and not places.is_observed:
        return (
            "The certificate was downloaded, and no handshake confirms that it is served.",
            "To verify the deployment, monitor the address that serves the certificate.",
        )
    return "No agent currently confirms that the certificate is being served.", _VERIFY_DEPLOYMENT_ADVICE


def _build_arriving(sentence: str) -> CertificateCondition:
    return CertificateCondition(code=ConditionCode.ARRIVING, severity=Severity.BUSY, sentence=sentence)


def _build_unverified(sentence: str, steps: Steps) -> CertificateCondition:
    return CertificateCondition(code=ConditionCode.UNSEEN, severity=Severity.QUIET, sentence=sentence, steps=steps)
