"""Turns what has become of the certificates of a host request into the results for the user and for the server."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import attrs

from acme_manager.agent.setup.apply.model import BindingResult, CertificateProgress, HostResult
from acme_manager.agent.setup.inventory.model import ClientCertificate
from acme_manager.agent.setup.journal.changes import PUBLIC_RELAY
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.setup.sites.name_results import list_name_results
from acme_manager.agent.setup.web_servers.redirects import describe_added_redirect
from acme_manager.domain.hosts.migration import SwitchOutcome, SwitchResult


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RequestResult:
    """The certificates that could not be obtained, and the result of deploying the others."""

    unobtained: Sequence[CertificateProgress] = ()
    deployed: HostResult = attrs.field(factory=HostResult)
    has_waiting_names: bool = False  # which have got their route, but no certificate

    @property
    def progress_by_key(self) -> Mapping[str, CertificateProgress]:
        """Each certificate that the command has tried to get or to deploy."""
        return {item.record.request_key: item for item in (*self.unobtained, *self.deployed.bindings)}

    def build_switch_results(self, request: HostRequest) -> Mapping[str, SwitchResult]:
        """Return what has become of each certificate, by key."""
        results = {key: _describe_failure(item) for key, item in self.progress_by_key.items() if item.failure}
        for item in self.deployed.bindings:
            if not item.failure:
                results[item.record.request_key] = _describe_deployment(
                    request, item, self.deployed.port_80_competitors
                )
        return results


def describe_port_80_conflict(competitors: Sequence[ClientCertificate]) -> str:
    """Return why a certificate that needs the relay on port 80 can't be renewed; empty without competitors."""
    if not competitors:
        return ""
    return (
        f"The certificate can't be renewed yet, because port 80 stays free for {', '.join(map(str, competitors))}. "
        "Migrate or stop those renewals."
    )


def _describe_failure(item: CertificateProgress) -> SwitchResult:
    outcome = SwitchOutcome.MANUAL_STEP if item.is_in_use else SwitchOutcome.NOT_MIGRATED
    return SwitchResult(key=item.record.request_key, outcome=outcome, detail=item.failure)


def _describe_deployment(
    request: HostRequest, item: BindingResult, competitors: Sequence[ClientCertificate]
) -> SwitchResult:
    """Return the result of a binding without a failure. The relay has left port 80 to the `competitors`."""
    if item.record.route_listener != PUBLIC_RELAY:
        competitors = ()
    if not item.is_complete:  # the user must know before the manual step what will remain after all manual steps
        replaced_files = {old.file for other in request.selections for old in request.candidates[other].renewals}
        competitors = [competitor for competitor in competitors if competitor.file not in replaced_files]
    lines = [
        describe_port_80_conflict(competitors),
        *_describe_sites(item),
        *(item.services.lines if item.services else ()),
    ]
    outcome = SwitchOutcome.MIGRATED if item.is_complete and not competitors else SwitchOutcome.MANUAL_STEP
    return SwitchResult(key=item.record.request_key, outcome=outcome, detail="\n".join(filter(None, lines)))


def _describe_sites(item: BindingResult) -> Iterator[str]:
    candidate = item.binding.candidate
    if item.confirmed is None or candidate is None or not item.plan.edits_sites:
        return
    missing_names = [str(name) for name in item.certificate.missing_identifiers] if item.certificate else []
    for switch in item.plan.switches:
        results = list_name_results(switch, item.confirmed)
        yield from (str(result).strip() for result in results if not (result.reason or result.name in missing_names))
        if switch.change.redirected_names:
            yield describe_added_redirect(switch.change.redirected_names)
        yield from switch.change.warnings
    for name in missing_names:
        yield f"{name}: missing from this version, because the CA has rejected the name. It returns automatically."
    for name in candidate.names:
        if name not in item.binding.enrollment.names:
            yield f"{name}: dropped from the certificate. You can remove the name from its site."
